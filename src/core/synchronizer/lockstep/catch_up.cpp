#include "synchronizer/lockstep/catch_up.hpp"

#include <algorithm>
#include <bit>
#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "base/state.hpp"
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

/// Returns an entry that is only read, and only while `values` exist.
State::Array lent_view(std::span<const float> values, const Workspace& where) {
  return lent({std::shared_ptr<void>(), const_cast<float*>(values.data())}, DType::f32, values.size(), where);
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

methods::GlobalModel::Options options_in(const State& record) {
  const std::span<const float> numbers = record.array<float>("options");
  base::require(numbers.size() == 4, "a record has invalid options");
  return {numbers[0], numbers[1], numbers[2] != 0, numbers[3], record.integer("automatic_period")};
}

/// Returns the elements of the model that a record changes.
base::Range range_in(const State& record, std::size_t parameters) {
  const std::uint64_t first = record.integer("first");
  const std::uint64_t count = record.integer("count");
  base::require(count <= parameters && first <= parameters - count, "a record exceeds the model");
  return {first, first + count};
}

/// Returns the sum in a decoded record. Without a codec, that is the record's own memory.
Array<float> sum_in(const State& record) {
  const std::size_t count = record.integer("count");
  if (record.contains("sum")) {
    array_of_size<float>(record, "sum", count);
    return take<float>(lend_all(record), "sum", workspace::host(), nullptr);
  }
  Array<float> sum;
  sum.assign_zeros(count);
  if (record.contains("codec"))
    decode_pieces(*codecs::make_codec(record.text("codec")), record.array<std::uint64_t>("pieces"),
                  std::as_bytes(record.array<std::uint8_t>("encoded")), sum.span());
  apply_correction(record.array<std::uint32_t>("correction"), sum.span());
  return sum;
}

/// Applies the record of a sum to a global model, from its element `first` on. It consumes the record.
void apply_record(const State& record, methods::GlobalModel& global_model, std::size_t first) {
  const Array<float> sum = sum_in(record);
  const std::span<float> values = sum.span();
  workspace::host().divide(values, record.real("divisor"));
  Workspace& where = global_model.workspace();
  const Array<float> mean(where, take_memory(lent(sum), where, nullptr), values.size());
  global_model.move_by(first, mean.span(),
                       {.replicas = record.real("replicas"), .step = record.integer("step")});
}

}  // namespace

void upload_snapshot(const Run& run, const State& method) {
  const State snapshot = global_model_in(method);
  const auto read_parameters = [&](const base::ByteWriter& write) {
    run.parameters.inspect(run.parameters.all(),
                           [&](std::size_t, std::span<float> values) { write(std::as_bytes(values)); });
  };
  const base::StreamedArrays parameters{{{std::string(methods::global_model_name), run.parameters.size()}},
                                        read_parameters};
  run.uploads()->begin(
      snapshot.empty() ? base::StateEncoder({}, parameters).text() : encode_lent(snapshot, run.gpu.get()),
      max_backlog_in_models * run.parameters.size() * sizeof(float));
}

void upload_first_global_model(const Run& run, const State& method) {
  if (run.uploads() != nullptr && run.uploads()->has_readers())
    run.uploads()->append(encode_lent(global_model_in(method), run.gpu.get()));
}

void upload_mean(const Run& run, const methods::GlobalModel& global_model, std::span<const float> mean) {
  if (!is_followed(run, global_model)) return;
  State record = record_for(global_model, 0, mean.size());
  record.set("mean", lent_view(mean, global_model.workspace()));
  run.uploads()->append(encode_lent(record, run.gpu.get()));
}

void upload_deltas(Run& run, const methods::GlobalModel& global_model, const FragmentSum& fragment,
                   std::span<const float> sum, double divisor,
                   const methods::GlobalModel::Exchange& exchange) {
  // Of two ranks, no pair survives a failure. Without a codec, a record is no smaller than the fragment.
  const bool is_kept = run.elastic && run.world.size() > 2 && !run.codec.empty() && is_worth_downloading(run);
  if (!is_kept && !is_followed(run, global_model)) return;
  State merged = record_for(global_model, fragment.range().first, sum.size());
  merged.set_real("divisor", divisor);
  merged.set_real("replicas", exchange.replicas);
  merged.set_integer("step", exchange.step);
  std::vector<std::uint64_t> bounds;
  for (const base::Range& piece : fragment.owned_pieces())
    bounds.insert(bounds.end(), {piece.first, piece.last});
  if (!bounds.empty()) {
    merged.set("codec", run.codec);
    merged.set_array("pieces", std::move(bounds));
  }
  Workspace& where = global_model.workspace();
  merged.set("sum", lent_view(sum, where));
  if (is_followed(run, global_model))
    run.uploads()->append(run.codec.empty() ? encode_lent(merged, run.gpu.get())
                                            : record_of_sum(merged, run.gpu.get()));
  if (!is_kept) return;
  // A record costs as much as the exchange, and is rarely needed. So only the sum is kept, where it is.
  Array<float>& kept = run.elastic->last_sum;
  run.elastic->last_merge = {};
  if (&kept.workspace() != &where) kept = Array<float>(where);
  where.copy(kept.resize(sum.size()), sum);
  merged.set("sum", lent(kept));
  run.elastic->last_merge = {run.version, std::move(merged)};
}

std::string record_of_sum(const State& sum, Workspace* gpu) {
  const Array<float> values = take<float>(sum, "sum", workspace::host(), gpu);
  State record = sum;
  record.erase("sum");
  Array<float> decoded;
  decoded.assign_zeros(values.span().size());
  if (record.contains("codec")) {
    const std::unique_ptr<Codec> codec = codecs::make_codec(record.text("codec"));
    const std::span<const std::uint64_t> bounds = record.array<std::uint64_t>("pieces");
    std::vector<std::uint8_t> encoded;
    for (std::size_t i = 0; i < bounds.size(); i += 2) {
      const std::span<const float> piece = values.span().subspan(bounds[i], bounds[i + 1] - bounds[i]);
      const std::size_t bytes = codec->max_bytes(piece.size());
      encoded.resize(encoded.size() + bytes);
      CodecState state(piece.size());
      codec->encode({.size = piece.size()}, piece, state,
                    std::as_writable_bytes(std::span(encoded).last(bytes)));
    }
    decode_pieces(*codec, bounds, std::as_bytes(std::span(encoded)), decoded.span());
    record.set_array("encoded", std::move(encoded));
  }
  record.set_array("correction", correction_of(decoded.span(), values.span()));
  return record.encode();
}

std::uint64_t hash_of_global_model(const State& arrays, Workspace* gpu, std::size_t first) {
  std::uint64_t hash = 0;
  for (const auto& [name, value] : arrays.entries()) {
    const auto& array = std::get<State::Array>(value);
    // Each array has positions of its own.
    hash += home_of(value, gpu)
                .hash({array.data.get(), array.type}, array.count(), base::hash_string(name, 0) + first);
  }
  return hash;
}

MissedMerge::MissedMerge(const Run& run, std::string record, const State& global_model) {
  const State merged = State::decode(std::move(record), "the record of the last exchange");
  const base::Range range = range_in(merged, run.parameters.size());
  Workspace* const gpu = run.gpu.get();
  Workspace& where = home_of(global_model, methods::global_model_name, gpu);
  whole_ = take_global_model(global_model, run.parameters.size(), where, gpu);
  first_ = range.first;
  const auto copy_of = [&]<class T>(const Array<T>& whole) {
    Array<T> copy(where);
    if (!whole.empty())
      where.copy_bytes(copy.resize(range.size()).data(), whole.span().data() + first_,
                       range.size() * sizeof(T));
    return copy;
  };
  fragment_ = methods::GlobalModel(options_in(merged));
  fragment_.resume({copy_of(whole_.values), copy_of(whole_.velocity), copy_of(whole_.automatic_velocity)});
  const std::uint64_t before = hash_of_global_model(lend_global_model(fragment_), gpu, first_);
  apply_record(merged, fragment_, 0);
  change_of_hash_ = hash_of_global_model(lend_global_model(fragment_), gpu, first_) - before;
}

void MissedMerge::commit() const {
  const auto write = [this](const auto& whole, const auto& part) {
    if (!whole.empty())
      whole.workspace().copy_bytes(whole.span().data() + first_, part.span().data(),
                                   part.span().size_bytes());
  };
  write(whole_.values, fragment_.memory().values);
  write(whole_.velocity, fragment_.memory().velocity);
  write(whole_.automatic_velocity, fragment_.memory().automatic_velocity);
}

void CatchUp::receive(std::string message) {
  const State record = State::decode(std::move(message), "the download of the global model");
  if (record.contains(methods::global_model_name)) {
    const State snapshot = lend_all(global_model_in(record));
    take_global_model(snapshot, parameters_, workspace::host(), nullptr);  // checks types and sizes
    global_model_ = snapshot;
    return;
  }
  const base::Range range = range_in(record, parameters_);
  base::require(!global_model_.empty(), "a record has arrived before the snapshot");
  // The method `auto` changes the options with its plan.
  methods::GlobalModel global_model(options_in(record));
  global_model.resume(take_global_model(global_model_, parameters_, workspace::host(), nullptr));
  global_model_ = lend_global_model(global_model);
  if (record.contains("mean"))
    global_model.merge({}, array_of_size<float>(record, "mean", range.size()), range.first);
  else
    apply_record(record, global_model, range.first);
}

}  // namespace tutti::synchronizer
