#include "synchronizer/lockstep/catch_up.hpp"

#include <algorithm>
#include <bit>
#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "codecs/codec.hpp"
#include "membership/download.hpp"
#include "synchronizer/lockstep/fragment_sum.hpp"
#include "synchronizer/saved_state.hpp"

namespace tutti::synchronizer {
namespace {

/// A newcomer that is this many fp32 models behind will not catch up, and must not fill the source's memory.
constexpr std::uint64_t max_backlog_in_models = 4;

/// A correction is a list of runs. Each is a word with the number of values that are right in its upper half,
/// and the number of wrong ones that follow in its lower half; then come the right bits for those.
constexpr std::size_t max_run = 0xFFFF;

std::vector<std::uint32_t> correction_of(std::span<const float> decoded, std::span<const float> values) {
  const auto bits = [](float value) { return std::bit_cast<std::uint32_t>(value); };
  std::vector<std::uint32_t> runs;
  for (std::size_t i = 0; i < values.size();) {
    const std::size_t first = i;
    while (i < values.size() && i - first < max_run && bits(decoded[i]) == bits(values[i])) ++i;
    const std::size_t first_wrong = i;
    while (i < values.size() && i - first_wrong < max_run && bits(decoded[i]) != bits(values[i])) ++i;
    runs.push_back(static_cast<std::uint32_t>((first_wrong - first) << 16U | (i - first_wrong)));
    for (const float value : values.subspan(first_wrong, i - first_wrong)) runs.push_back(bits(value));
  }
  return runs;
}

void apply_correction(std::span<const std::uint32_t> runs, std::span<float> values) {
  while (!runs.empty()) {
    const std::size_t right = runs.front() >> 16U;
    const std::size_t wrong = runs.front() & max_run;
    base::require(right + wrong <= values.size() && wrong < runs.size(),
                  "a record has an invalid correction");
    std::ranges::transform(runs.subspan(1, wrong), values.subspan(right).begin(),
                           [](std::uint32_t bits) { return std::bit_cast<float>(bits); });
    values = values.subspan(right + wrong);
    runs = runs.subspan(1 + wrong);
  }
}

/// Decodes the pieces of a record into `values`, whose other elements stay as they are.
void decode_pieces(const Codec& codec, std::span<const std::uint64_t> bounds,
                   std::span<const std::byte> encoded, std::span<float> values) {
  for (std::size_t i = 0; i + 1 < bounds.size(); i += 2) {
    base::require(bounds[i] <= bounds[i + 1] && bounds[i + 1] <= values.size(),
                  "a record has an invalid piece");
    const std::size_t count = bounds[i + 1] - bounds[i];
    const std::size_t bytes = codec.max_bytes(count);
    base::require(bytes <= encoded.size(), "a record is too short");
    codec.decode({.size = count}, encoded.first(bytes), values.subspan(bounds[i], count));
    encoded = encoded.subspan(bytes);
  }
}

bool is_followed(const Run& run, const methods::GlobalModel& global_model) {
  return run.uploads() != nullptr && run.uploads()->has_readers() && !global_model.values().empty();
}

State record_for(const methods::GlobalModel& global_model, std::size_t first, std::size_t count) {
  const methods::GlobalModel::Options& options = global_model.options();
  State record;
  record.set_array("options",
                   std::vector{options.rate, options.momentum, options.nesterov ? 1.0F : 0.0F, options.pull});
  record.set_integer("automatic_period", options.automatic_period);
  record.set_integer("first", first);
  record.set_integer("count", count);
  return record;
}

/// Completes and encodes the record of a sum. `pieces` are the parts that owners have encoded with `spec`.
std::string record_of_sum(State record, std::span<const float> sum, std::span<const base::Range> pieces,
                          const std::string& spec) {
  std::vector<float> decoded(sum.size());
  if (!pieces.empty()) {
    const std::unique_ptr<Codec> codec = codecs::make_codec(spec);
    std::vector<std::uint64_t> bounds;
    std::vector<std::uint8_t> encoded;
    for (const base::Range& piece : pieces) {
      bounds.insert(bounds.end(), {piece.first, piece.last});
      const std::size_t bytes = codec->max_bytes(piece.size());
      encoded.resize(encoded.size() + bytes);
      CodecState state(piece.size());
      codec->encode({.size = piece.size()}, sum.subspan(piece.first, piece.size()), state,
                    std::as_writable_bytes(std::span(encoded).last(bytes)));
    }
    decode_pieces(*codec, bounds, std::as_bytes(std::span(encoded)), decoded);
    record.set("codec", spec);
    record.set_array("pieces", std::move(bounds));
    record.set_array("encoded", std::move(encoded));
  }
  record.set_array("correction", correction_of(decoded, sum));
  return record.encode();
}

methods::GlobalModel::Options options_in(const State& record) {
  const std::span<const float> numbers = record.array<float>("options");
  base::require(numbers.size() == 4, "a record has invalid options");
  return {numbers[0], numbers[1], numbers[2] != 0, numbers[3], record.integer("automatic_period")};
}

}  // namespace

void upload_snapshot(const Run& run, const State& method) {
  State snapshot = global_model_in(method);
  if (snapshot.empty())
    snapshot.set_array(std::string(methods::global_model_name), run.parameters.read_all());
  run.uploads()->begin(snapshot.encode(), max_backlog_in_models * run.parameters.size() * sizeof(float));
}

void upload_first_global_model(const Run& run, const State& method) {
  if (run.uploads() != nullptr && run.uploads()->has_readers())
    run.uploads()->append(global_model_in(method).encode());
}

void upload_mean(const Run& run, const methods::GlobalModel& global_model, std::span<const float> mean) {
  if (!is_followed(run, global_model)) return;
  State record = record_for(global_model, 0, mean.size());
  record.set_array("mean", global_model.workspace().download(mean));
  run.uploads()->append(record.encode());
}

void upload_deltas(Run& run, const methods::GlobalModel& global_model, const FragmentSum& fragment,
                   std::span<const float> sum, double divisor,
                   const methods::GlobalModel::Exchange& exchange) {
  // Of two ranks, no pair survives a failure. Without a codec, a record is no smaller than the fragment.
  const bool is_kept = run.elastic && run.world.size() > 2 && !run.codec.empty() && is_worth_downloading(run);
  if (!is_kept && !is_followed(run, global_model)) return;
  State header = record_for(global_model, fragment.range().first, sum.size());
  header.set_real("divisor", divisor);
  header.set_real("replicas", exchange.replicas);
  header.set_integer("step", exchange.step);
  const auto record_of = [header, pieces = fragment.owned_pieces(),
                          codec = run.codec](std::span<const float> values) {
    return record_of_sum(header, values, pieces, codec);
  };
  Workspace& where = global_model.workspace();
  if (where.stream() && !is_followed(run, global_model)) {
    // Most records are never needed, so the sum stays on the GPU until one is.
    where.copy(run.elastic->last_sum.resize(sum.size()), sum);
    run.elastic->last_merge = {run.version, [record_of, kept = run.elastic->last_sum.span(), &where] {
                                 return record_of(where.download(kept));
                               }};
    return;
  }
  std::string message = where.stream() ? record_of(where.download(sum)) : record_of(sum);
  if (is_followed(run, global_model)) run.uploads()->append(message);
  if (is_kept) run.elastic->last_merge = {run.version, [bytes = std::move(message)] { return bytes; }};
}

State global_model_after(std::string record, const State& global_model, std::size_t parameters) {
  CatchUp catch_up(parameters, global_model);
  catch_up.receive(std::move(record));
  return catch_up.take_global_model();
}

void CatchUp::receive(std::string message) {
  const State record = State::decode(std::move(message), "the download of the global model");
  if (record.contains(methods::global_model_name)) {
    global_model_.reset();
    snapshot_ = record;
    return;
  }
  const std::uint64_t first = record.integer("first");
  const std::uint64_t count = record.integer("count");
  base::require(count <= parameters_ && first <= parameters_ - count, "a record exceeds the model");
  methods::GlobalModel& global_model = global_model_with(options_in(record));
  std::vector<float> values(count);
  if (record.contains("mean")) {
    load_array<float>(record, "mean", values);
    return global_model.merge({}, values, first);
  }
  if (record.contains("codec"))
    decode_pieces(*codecs::make_codec(record.text("codec")), record.array<std::uint64_t>("pieces"),
                  std::as_bytes(record.array<std::uint8_t>("encoded")), values);
  apply_correction(record.array<std::uint32_t>("correction"), values);
  workspace::host().divide(values, record.real("divisor"));
  global_model.move_by(first, values, {.replicas = record.real("replicas"), .step = record.integer("step")});
}

methods::GlobalModel& CatchUp::global_model_with(const methods::GlobalModel::Options& options) {
  if (global_model_ && global_model_->options() == options) return *global_model_;
  const State arrays = take_global_model();
  const std::span<const float> values = arrays.array<float>(methods::global_model_name);
  base::require(values.size() == parameters_, "the downloaded global model has {} values; expected {}",
                values.size(), parameters_);
  global_model_.emplace(options).start(values.size(), true);
  load_global_model(arrays, *global_model_);
  return *global_model_;
}

State CatchUp::take_global_model() {
  State arrays = std::exchange(snapshot_, {});
  if (global_model_) save_global_model(arrays, *global_model_);
  global_model_.reset();
  return arrays;
}

}  // namespace tutti::synchronizer
