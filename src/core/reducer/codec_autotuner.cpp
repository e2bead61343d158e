#include "reducer/codec_autotuner.hpp"

#include <algorithm>
#include <array>
#include <utility>

#include "base/json.hpp"
#include "base/named_options.hpp"
#include "reducer/buckets.hpp"

namespace tutti::reducer {
namespace {

/// Assignments that are predicted to be this many times slower than the best do not compete. Uncompressed
/// buckets have a higher limit, since predictions may be wrong and they are the reference for all others.
constexpr double max_slowdown = 2.0;
constexpr double max_slowdown_dense = 3.0;
constexpr std::size_t max_assignments = 5;  ///< assignments that compete

/// Returns 1000 times `value` with three decimals, for example seconds as milliseconds.
double rounded(double value) {
  return std::round(value * 1e6) / 1e3;
}

}  // namespace

ErrorClass read_error_class(OptionParser& options) {
  constexpr std::array classes{ErrorClass::cast, ErrorClass::exact, ErrorClass::bounded,
                               ErrorClass::feedback};
  return classes[options.index("error", {"cast", "exact", "bounded", "feedback"})];
}

std::optional<ErrorClass> autotuning_error_class(std::string_view codec) {
  if (codec.empty()) return {};
  const auto [name, given] = base::split_spec(codec);
  if (name != "auto") {
    codecs::make_codec(codec);
    return {};
  }
  OptionParser options("auto", given);
  const ErrorClass error = read_error_class(options);
  options.finish();
  return error;
}

CodecAutotuner::CodecAutotuner(Communicator& communicator, ErrorClass error, Journal journal,
                               std::optional<Order> order)
    : communicator_(communicator),
      order_(collectives::state_of(communicator).order_for(order)),
      members_(compresses_in_levels(communicator, order)
                   ? collectives::state_of(communicator).topology().members()
                   : communicator.size()),
      journal_(std::move(journal)),
      candidates_(candidates_of(error)) {}

const std::vector<std::size_t>& CodecAutotuner::choice() const {
  return race_ ? assignments_[race_->current()].choice : no_choice_;
}

CodecAutotuner::Assignment CodecAutotuner::uniform(std::size_t candidate) const {
  Assignment assignment{.name = candidates_[candidate].spec};
  for (const auto& bucket : buckets_) {
    assignment.choice.push_back(bucket.empty() ? 0 : candidate);
    if (!bucket.empty()) assignment.predicted += predict(network_, candidates_[candidate], members_, bucket);
  }
  return assignment;
}

CodecAutotuner::Assignment CodecAutotuner::cheapest() const {
  Assignment assignment{.name = "cheapest of each bucket"};
  for (const auto& bucket : buckets_) {
    assignment.choice.push_back(0);
    if (bucket.empty()) continue;
    double best_seconds = 0;
    for (std::size_t c = 0; c < candidates_.size(); ++c) {
      const double seconds = predict(network_, candidates_[c], members_, bucket);
      if (c > 0 && seconds >= best_seconds) continue;
      best_seconds = seconds;
      assignment.choice.back() = c;
    }
    assignment.predicted += best_seconds;
  }
  return assignment;
}

int CodecAutotuner::error_of(const Assignment& assignment) const {
  int error = 0;
  for (const std::size_t c : assignment.choice) {
    if (candidates_[c].codec) error = std::max(error, static_cast<int>(candidates_[c].codec->error_class()));
  }
  return error;
}

void CodecAutotuner::shortlist_assignments() {
  const auto is_listed = [this](const Assignment& assignment) {
    return std::ranges::find(assignments_, assignment.choice, &Assignment::choice) != assignments_.end();
  };
  assignments_.clear();
  for (std::size_t c = 0; c < candidates_.size(); ++c) assignments_.push_back(uniform(c));
  const Assignment dense = assignments_.front();
  if (Assignment mixed = cheapest(); !is_listed(mixed)) assignments_.push_back(std::move(mixed));

  std::ranges::stable_sort(assignments_, {}, &Assignment::predicted);
  const double best_seconds = assignments_.front().predicted;
  std::erase_if(assignments_, [&](const Assignment& assignment) {
    const double limit = assignment.choice == dense.choice ? max_slowdown_dense : max_slowdown;
    return assignment.predicted > limit * best_seconds;
  });
  if (assignments_.size() <= max_assignments) return;

  // Truncating must not drop the uncompressed assignment, which is the baseline for all others.
  const bool keeps_dense = is_listed(dense);
  assignments_.resize(max_assignments);
  if (keeps_dense && !is_listed(dense)) assignments_.back() = dense;
}

void CodecAutotuner::start_race(std::string_view reason, std::uint64_t step) {
  // The new race inherits the incumbent and the backoff from the previous one.
  const std::vector<std::size_t> before = choice();
  const std::size_t patience = race_ ? race_->patience() : 2;
  const bool has_alternatives = communicator_.size() > 1 && candidates_.size() > 1;
  if (has_alternatives) {
    network_ = measure(communicator_, candidates_, order_);
    shortlist_assignments();
  } else {
    assignments_ = {uniform(0)};
  }
  std::optional<std::size_t> incumbent;
  const auto same = std::ranges::find(assignments_, before, &Assignment::choice);
  if (same != assignments_.end()) incumbent = static_cast<std::size_t>(same - assignments_.begin());
  std::vector<OnlineRace::Contender> contenders;
  for (const Assignment& assignment : assignments_) contenders.push_back({.error = error_of(assignment)});
  race_.emplace(std::move(contenders), incumbent, patience);
  log_measurements(reason, step);
  if (!race_->racing()) log_choice(step);
}

void CodecAutotuner::start(Buckets buckets, std::uint64_t step) {
  buckets_ = std::move(buckets);
  start_race("start", step);
}

bool CodecAutotuner::after_step(double seconds, std::uint64_t step) {
  const std::vector<std::size_t> before = choice();
  if (race_->record_step(seconds)) {
    const bool racing = race_->racing();
    OnlineRace::Decision decision;
    if (communicator_.rank() == 0) decision = race_->decide();
    std::array<std::uint64_t, 4> words{decision.trial_steps, decision.survivors, decision.remeasure,
                                       decision.window};
    communicator_.broadcast(words, 0, {.name = "choice of codecs"});
    decision = {.trial_steps = words[0], .survivors = words[1], .remeasure = words[2], .window = words[3]};
    race_->apply(decision);
    if (racing && !race_->racing()) log_choice(step);
    if (decision.remeasure != 0) start_race("step time changed", step);
  }
  return choice() != before;
}

void CodecAutotuner::log_measurements(std::string_view reason, std::uint64_t step) const {
  if (communicator_.rank() != 0 || !journal_) return;
  base::Json line{{"event", "codec_benchmark"}, {"step", step}, {"reason", reason}};
  line["network"] = {{"allreduce_latency_us", rounded(1e3 * network_.dense_latency)},
                     {"allreduce_ns_per_byte", rounded(1e6 * network_.dense_per_byte)},
                     {"message_latency_us", rounded(1e3 * network_.message_latency)},
                     {"message_ns_per_byte", rounded(1e6 * network_.message_per_byte)}};
  for (const CodecCandidate& candidate : candidates_) {
    if (!candidate.codec) continue;
    line["codecs"][candidate.spec] = {{"encode_ns_per_value", rounded(1e6 * candidate.encode)},
                                      {"decode_ns_per_value", rounded(1e6 * candidate.decode)},
                                      {"bytes_per_value", candidate.bytes}};
  }
  for (const Assignment& assignment : assignments_)
    line["plans"].push_back({{"name", assignment.name}, {"predicted_ms", rounded(assignment.predicted)}});
  journal_(line.dump());
}

void CodecAutotuner::log_choice(std::uint64_t step) const {
  if (communicator_.rank() != 0 || !journal_) return;
  const Assignment& chosen = assignments_[race_->current()];
  base::Json line{{"event", "codec_choice"}, {"step", step}, {"plan", chosen.name}};
  for (const std::size_t c : chosen.choice) line["bucket_codecs"].push_back(candidates_[c].spec);
  for (std::size_t i = 0; i < assignments_.size(); ++i) {
    const auto measured = race_->measured(i);
    line["plans"].push_back(
        {{"name", assignments_[i].name}, {"predicted_ms", rounded(assignments_[i].predicted)}});
    if (measured) line["plans"].back()["measured_step_ms"] = rounded(*measured);
  }
  const Assignment dense = uniform(0);
  line["predicted_gain_ms"] = rounded(dense.predicted - chosen.predicted);
  const auto raced = std::ranges::find(assignments_, dense.choice, &Assignment::choice);
  const auto chosen_seconds = race_->measured(race_->current());
  if (raced != assignments_.end() && chosen_seconds) {
    const auto dense_seconds = race_->measured(static_cast<std::size_t>(raced - assignments_.begin()));
    if (dense_seconds) line["realized_gain_ms"] = rounded(*dense_seconds - *chosen_seconds);
  }
  journal_(line.dump());
}

BucketCodecs::BucketCodecs(Communicator& communicator, const std::string& codec,
                           const CodecAutotuner::Journal& journal, std::optional<Order> order)
    : spec_(codec) {
  if (const auto error = autotuning_error_class(codec))
    autotuner_.emplace(communicator, *error, journal, order);
  else if (!codec.empty())
    common_ = codecs::make_codec(codec);
}

Codec* BucketCodecs::of(std::size_t bucket, std::uint64_t step) const {
  if (common_) return step < common_->uncompressed_steps() ? nullptr : common_.get();
  if (!autotuner_ || autotuner_->choice().empty()) return nullptr;
  return autotuner_->candidate(autotuner_->choice()[bucket]).codec.get();
}

std::string_view BucketCodecs::spec_of(std::size_t bucket) const {
  return autotuner_ ? autotuner_->candidate(autotuner_->choice()[bucket]).spec : spec_;
}

bool BucketCodecs::after_step(std::uint64_t step, const std::function<CodecAutotuner::Buckets()>& contents) {
  bool changed = common_ && step == common_->uncompressed_steps();
  if (autotuner_ && autotuner_->choice().empty()) {
    autotuner_->start(contents(), step);
    changed = true;
  } else if (autotuner_) {
    changed = autotuner_->after_step((clock_.now() - last_step_).count(), step);
  }
  last_step_ = clock_.now();
  return changed;
}

}  // namespace tutti::reducer
