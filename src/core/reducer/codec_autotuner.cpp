#include "reducer/codec_autotuner.hpp"

#include <algorithm>
#include <array>
#include <utility>

#include "base/error.hpp"
#include "base/json.hpp"

namespace tutti::reducer {
namespace {

/// Plans that are predicted to be this many times slower than the best do not compete. Uncompressed buckets
/// have a higher limit, since predictions may be wrong and they are the reference for all others.
constexpr double max_slowdown = 2.0;
constexpr double max_slowdown_dense = 3.0;
constexpr std::size_t max_plans = 5;  ///< plans that compete

/// Returns 1000 times `value` with three decimals, for example seconds as milliseconds.
double rounded(double value) {
  return std::round(value * 1e6) / 1e3;
}

}  // namespace

std::optional<codecs::ErrorClass> autotuning_error_class(std::string_view codec) {
  if (codec.empty()) return {};
  const std::size_t colon = std::min(codec.find(':'), codec.size());
  if (codec.substr(0, colon) != "auto") {
    codecs::make_codec(codec);
    return {};
  }
  codecs::OptionParser options("auto", codec.substr(std::min(colon + 1, codec.size())));
  const std::string error = options.choice("error", {"cast", "exact", "bounded", "feedback"});
  options.finish();
  if (error == "exact") return codecs::ErrorClass::exact;
  if (error == "bounded") return codecs::ErrorClass::bounded;
  return error == "feedback" ? codecs::ErrorClass::feedback : codecs::ErrorClass::cast;
}

CodecAutotuner::CodecAutotuner(Communicator& communicator, codecs::ErrorClass error, Journal journal)
    : communicator_(communicator), journal_(std::move(journal)), candidates_(candidates_of(error)) {}

const std::vector<std::size_t>& CodecAutotuner::choice() const {
  return race_ ? plans_[race_->current()].choice : no_choice_;
}

CodecAutotuner::Plan CodecAutotuner::uniform(std::size_t candidate) const {
  Plan plan{.name = candidates_[candidate].text};
  for (const auto& bucket : buckets_) {
    plan.choice.push_back(bucket.empty() ? 0 : candidate);
    if (!bucket.empty())
      plan.predicted += predict(network_, candidates_[candidate], communicator_.size(), bucket);
  }
  return plan;
}

CodecAutotuner::Plan CodecAutotuner::cheapest() const {
  Plan plan{.name = "cheapest of each bucket"};
  for (const auto& bucket : buckets_) {
    plan.choice.push_back(0);
    if (bucket.empty()) continue;
    double least = 0;
    for (std::size_t c = 0; c < candidates_.size(); ++c) {
      const double seconds = predict(network_, candidates_[c], communicator_.size(), bucket);
      if (c > 0 && seconds >= least) continue;
      least = seconds;
      plan.choice.back() = c;
    }
    plan.predicted += least;
  }
  return plan;
}

int CodecAutotuner::error_of(const Plan& plan) const {
  int error = 0;
  for (const std::size_t c : plan.choice) {
    if (candidates_[c].codec) error = std::max(error, static_cast<int>(candidates_[c].codec->error_class()));
  }
  return error;
}

void CodecAutotuner::plan(std::string_view reason, std::uint64_t step) {
  // The plan in use must be beaten, and the number of earlier confirmations is kept.
  const std::vector<std::size_t> before = choice();
  const std::size_t patience = race_ ? race_->patience() : 2;
  const bool choice_to_make = communicator_.size() > 1 && candidates_.size() > 1;
  if (choice_to_make) network_ = measure(communicator_, candidates_);
  plans_.clear();
  for (std::size_t c = 0; choice_to_make && c < candidates_.size(); ++c) plans_.push_back(uniform(c));
  if (plans_.empty()) plans_.push_back(uniform(0));
  const Plan dense = plans_.front();
  Plan mixed = cheapest();
  if (std::ranges::find(plans_, mixed.choice, &Plan::choice) == plans_.end() && plans_.size() > 1)
    plans_.push_back(std::move(mixed));
  std::ranges::stable_sort(plans_, {}, &Plan::predicted);
  const double least = plans_.front().predicted;
  std::erase_if(plans_, [&](const Plan& plan) {
    return plan.predicted > (plan.choice == dense.choice ? max_slowdown_dense : max_slowdown) * least;
  });
  if (plans_.size() > max_plans) {
    // Keep the uncompressed plan, which is the reference for all others.
    const bool keeps_dense = std::ranges::find(plans_, dense.choice, &Plan::choice) != plans_.end();
    plans_.resize(max_plans);
    if (keeps_dense && std::ranges::find(plans_, dense.choice, &Plan::choice) == plans_.end())
      plans_.back() = dense;
  }
  std::optional<std::size_t> incumbent;
  const auto same = std::ranges::find(plans_, before, &Plan::choice);
  if (same != plans_.end()) incumbent = static_cast<std::size_t>(same - plans_.begin());
  std::vector<OnlineRace::Plan> to_choose;
  for (const Plan& plan : plans_) to_choose.push_back({.error = error_of(plan)});
  race_.emplace(std::move(to_choose), incumbent, patience);
  log_measurements(reason, step);
  if (!race_->racing()) log_choice(step);
}

void CodecAutotuner::start(Buckets buckets, std::uint64_t step) {
  buckets_ = std::move(buckets);
  plan("start", step);
}

bool CodecAutotuner::after_step(double seconds, std::uint64_t step) {
  const std::vector<std::size_t> before = choice();
  if (race_->record_step(seconds)) {
    const bool racing = race_->racing();
    OnlineRace::Decision decision;
    if (communicator_.rank() == 0) decision = race_->decide();
    std::array<std::uint64_t, 4> words{decision.turn, decision.keep, decision.again, decision.window};
    communicator_.broadcast(words, 0, {.name = "choice of codecs"});
    decision = {.turn = words[0], .keep = words[1], .again = words[2], .window = words[3]};
    race_->apply(decision);
    if (racing && !race_->racing()) log_choice(step);
    if (decision.again != 0) plan("step time changed", step);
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
    line["codecs"][candidate.text] = {{"encode_ns_per_value", rounded(1e6 * candidate.encode)},
                                      {"decode_ns_per_value", rounded(1e6 * candidate.decode)},
                                      {"bytes_per_value", candidate.bytes}};
  }
  for (const Plan& plan : plans_)
    line["plans"].push_back({{"name", plan.name}, {"predicted_ms", rounded(plan.predicted)}});
  journal_(line.dump());
}

void CodecAutotuner::log_choice(std::uint64_t step) const {
  if (communicator_.rank() != 0 || !journal_) return;
  const Plan& chosen = plans_[race_->current()];
  base::Json line{{"event", "codec_choice"}, {"step", step}, {"plan", chosen.name}};
  for (const std::size_t c : chosen.choice) line["bucket_codecs"].push_back(candidates_[c].text);
  for (std::size_t i = 0; i < plans_.size(); ++i) {
    const auto measured = race_->measured(i);
    line["plans"].push_back({{"name", plans_[i].name}, {"predicted_ms", rounded(plans_[i].predicted)}});
    if (measured) line["plans"].back()["measured_step_ms"] = rounded(*measured);
  }
  const Plan dense = uniform(0);
  line["predicted_gain_ms"] = rounded(dense.predicted - chosen.predicted);
  const auto raced = std::ranges::find(plans_, dense.choice, &Plan::choice);
  const auto of_chosen = race_->measured(race_->current());
  if (raced != plans_.end() && of_chosen) {
    const auto of_dense = race_->measured(static_cast<std::size_t>(raced - plans_.begin()));
    if (of_dense) line["realized_gain_ms"] = rounded(*of_dense - *of_chosen);
  }
  journal_(line.dump());
}

BucketCodecs::BucketCodecs(Communicator& communicator, const std::string& codec,
                           const CodecAutotuner::Journal& journal)
    : text_(codec) {
  if (const auto error = autotuning_error_class(codec))
    autotuner_.emplace(communicator, *error, journal);
  else if (!codec.empty())
    common_ = codecs::make_codec(codec);
}

codecs::Codec* BucketCodecs::of(std::size_t bucket, std::uint64_t step) const {
  if (common_) return step < common_->uncompressed_steps() ? nullptr : common_.get();
  if (!autotuner_ || autotuner_->choice().empty()) return nullptr;
  return autotuner_->candidate(autotuner_->choice()[bucket]).codec.get();
}

std::string_view BucketCodecs::text_of(std::size_t bucket) const {
  return autotuner_ ? autotuner_->candidate(autotuner_->choice()[bucket]).text : text_;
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
