#include "synchronizer/checkpoint_tensors.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <exception>
#include <functional>
#include <initializer_list>
#include <iterator>
#include <sstream>
#include <utility>

#include "base/error.hpp"
#include "collectives/communicator/broadcast_state.hpp"
#include "collectives/communicator/common_errors.hpp"
#include "synchronizer/checks.hpp"

namespace tutti::synchronizer {
namespace {

constexpr const char* model_prefix = "model/";
constexpr const char* buffer_prefix = "buffer/";
constexpr const char* optimizer_prefix = "optimizer/";

/// A tensor of the program, and the name of its entry in a checkpoint.
struct NamedTensor {
  std::string name;
  const Tensors& group;
  const Tensors::Entry& entry;

  /// Returns the values as `type`. With `may_borrow`, the result refers to the tensor's own memory if
  /// possible.
  State::Array read(DType type, bool may_borrow) const {
    const Synchronizer::Values& values = entry.tensor.values;
    if (may_borrow && !entry.has_callbacks() && !entry.home->stream() && values.type == type)
      return {type, {values.count}, {std::shared_ptr<void>(), values.data}};
    const TensorValues copy{&group, entry.range(), type};
    copy.read();
    return {type, {entry.tensor.count}, copy.values};
  }
};

std::vector<NamedTensor> tensors_of(const Run& run) {
  std::vector<NamedTensor> all;
  for (const Tensors::Entry& entry : run.parameters.entries())
    all.push_back({model_prefix + entry.tensor.name, run.parameters, entry});
  // The names of the other tensors need not be unique.
  for (const auto& [prefix, group] :
       {std::pair(buffer_prefix, &run.buffers), std::pair(optimizer_prefix, &run.optimizer)}) {
    for (std::size_t i = 0; i < group->entries().size(); ++i)
      all.push_back({fmt::format("{}{}", prefix, i), *group, group->entries()[i]});
  }
  return all;
}

const State::Array& array_in(const State& found, const NamedTensor& tensor) {
  const auto entry = found.entries().find(tensor.name);
  const auto* const array =
      entry != found.entries().end() ? std::get_if<State::Array>(&entry->second) : nullptr;
  base::require(array != nullptr && array->count() == tensor.entry.tensor.count &&
                    (array->type == DType::f32 || is_half(array->type)),
                "the checkpoint has no array '{}' of {} floating-point values", tensor.name,
                tensor.entry.tensor.count);
  return *array;
}

/// Returns a hash of each tensor of these groups.
std::vector<std::uint64_t> hashes_of(std::initializer_list<const Tensors*> groups) {
  std::vector<std::uint64_t> all;
  for (const Tensors* const group : groups) std::ranges::copy(group->hashes(), std::back_inserter(all));
  return all;
}

/// A tensor whose values arrive in a stream of bytes.
struct StreamedTensor {
  const NamedTensor* tensor;
  DType type;
  bool is_wanted;
  std::size_t done = 0;  ///< elements

  bool is_complete() const { return done == tensor->entry.tensor.count; }

  /// Writes the beginning of `bytes` to the tensor, and returns the rest.
  std::span<const std::byte> take(std::span<const std::byte> bytes) {
    const std::size_t count = std::min(bytes.size() / size_of(type), tensor->entry.tensor.count - done);
    const std::size_t first = tensor->entry.first + std::exchange(done, done + count);
    if (is_wanted) tensor->group.write_as({first, first + count}, {bytes.data(), type}, workspace::host());
    return bytes.subspan(count * size_of(type));
  }
};

}  // namespace

std::string describe_tensors(const Run& run) {
  std::string text;
  for (const NamedTensor& each : tensors_of(run)) {
    const Synchronizer::Tensor& tensor = each.entry.tensor;
    const bool is_parameter = tensor.role == Synchronizer::Role::parameter;
    text += fmt::format("a {} {}of {} elements\n", stored_role(tensor.role).name,
                        is_parameter ? fmt::format("'{}' ", tensor.name) : "", tensor.count);
  }
  return text;
}

void require_same_tensors(const State& found, const Run& run) {
  std::istringstream saved(found.text("tensors"));
  std::istringstream own(describe_tensors(run));
  const auto next_line = [](std::istringstream& lines) {
    std::string line;
    return std::getline(lines, line) ? line : "no further tensor";
  };
  while (saved || own) {
    const std::string theirs = next_line(saved);
    const std::string ours = next_line(own);
    base::require(theirs == ours,
                  "{} belongs to another model: it has {} where this Synchronizer has {}; pass the same "
                  "tensors, or choose another directory",
                  found.origin(), theirs, ours);
  }
}

std::vector<float> flat_parameters_in(const State& found, const Run& run) {
  std::vector<float> values(run.parameters.size());
  for (const NamedTensor& each : tensors_of(run)) {
    if (&each.group != &run.parameters) break;
    const State::Array& array = array_in(found, each);
    float* const to = values.data() + each.entry.first;
    if (array.type == DType::f32)
      std::ranges::copy(found.array<float>(each.name), to);
    else
      workspace::host().convert({to}, {array.data.get(), array.type}, array.count());
  }
  return values;
}

State collect_tensors(const CheckpointJob& job, State& own) {
  const std::vector<NamedTensor> tensors = tensors_of(job.run);
  const bool is_writer = job.ranks.rank() == 0;
  const std::vector<std::uint64_t> own_hashes =
      hashes_of({&job.run.parameters, &job.run.buffers, &job.run.optimizer});
  if (!job.run.elastic) job.sync.use_averaged_model();
  std::vector<std::uint64_t> common_hashes = own_hashes;
  if (is_writer && !job.run.elastic)  // the averaging leaves the optimizer as it is
    std::ranges::copy(hashes_of({&job.run.parameters, &job.run.buffers}), common_hashes.begin());
  job.ranks.broadcast(common_hashes, 0, {.name = "hashes of tensors"});
  State common;
  // Rethrown on all ranks below, after they have switched back to their own replicas.
  std::exception_ptr read_error;
  try {
    for (std::size_t i = 0; is_writer && i < tensors.size(); ++i)
      common.set(tensors[i].name,
                 tensors[i].read(tensors[i].entry.type(), common_hashes[i] == own_hashes[i]));
  } catch (const std::exception&) {
    read_error = std::current_exception();
  }
  if (!job.run.elastic) job.sync.use_own_model();
  collectives::agreed(job.ranks, [&] {
    if (read_error) std::rethrow_exception(read_error);
    for (std::size_t i = 0; i < tensors.size(); ++i) {
      if (own_hashes[i] != common_hashes[i]) own.set(tensors[i].name, tensors[i].read(DType::f32, true));
    }
  });
  return common;
}

State without_tensors(State checkpoint) {
  for (const char* const prefix : {model_prefix, buffer_prefix, optimizer_prefix}) checkpoint.erase(prefix);
  return checkpoint;
}

void load_tensors(const CheckpointJob& job, const State& checkpoint, Rank source, const State& own) {
  const std::vector<NamedTensor> tensors = tensors_of(job.run);
  std::vector<DType> types(tensors.size());
  collectives::agreed(job.ranks, [&] {
    for (std::size_t i = 0; i < tensors.size(); ++i) {
      if (job.ranks.rank() == source) types[i] = array_in(checkpoint, tensors[i]).type;
      if (own.contains(tensors[i].name)) array_in(own, tensors[i]);
    }
  });
  job.ranks.broadcast({types.data(), std::span(types).size_bytes(), DType::u8}, source,
                      {.name = "types of tensors"});
  std::vector<StreamedTensor> streamed;
  std::uint64_t bytes = 0;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    streamed.push_back({&tensors[i], types[i], !own.contains(tensors[i].name)});
    bytes += tensors[i].entry.tensor.count * size_of(types[i]);
  }
  // With the wider types first, all elements are aligned, and none spans two chunks.
  std::ranges::stable_sort(streamed, std::greater(),
                           [](const StreamedTensor& each) { return size_of(each.type); });
  const auto read = [&](const base::ByteWriter& write) {
    for (const StreamedTensor& each : streamed) write(array_in(checkpoint, *each.tensor).bytes());
  };
  std::exception_ptr write_error;  // a rank whose callback has failed must still take part in the broadcast
  auto next = streamed.begin();
  collectives::broadcast_bytes(job.ranks, source, bytes, read, [&](std::span<const std::byte> chunk) {
    try {
      while (!write_error && !chunk.empty()) {
        chunk = next->take(chunk);
        if (next->is_complete()) ++next;
      }
    } catch (const std::exception&) {
      write_error = std::current_exception();
    }
  });
  collectives::agreed(job.ranks, [&] {
    if (write_error) std::rethrow_exception(write_error);
    for (const NamedTensor& each : tensors) {
      if (!own.contains(each.name)) continue;
      const State::Array& array = array_in(own, each);
      each.group.write_as(each.entry.range(), {array.data.get(), array.type}, workspace::host());
    }
  });
}

}  // namespace tutti::synchronizer
