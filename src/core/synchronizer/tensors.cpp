#include "synchronizer/tensors.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <utility>

#include "base/finite.hpp"
#include "base/random.hpp"
#include "codecs/loops/select.hpp"
#include "simd/simd.hpp"

namespace tutti::synchronizer {
namespace {

/// Elements that are staged at once for SyncOptions::read and write: few enough to stay in the cache, and
/// enough to hide the cost of a call into Python.
constexpr std::size_t staged_elements = std::size_t{1} << 18U;
/// Elements in one collective of the functions below, which bounds their memory.
constexpr std::size_t sent_elements = std::size_t{1} << 24U;

/// Calls visit(chunk) for the part of the ranges that each collective sends.
template <class Visit>
void for_each_chunk(std::span<const base::Range> ranges, const Visit& visit) {
  for (const base::Range& range : ranges) {
    for (std::size_t at = range.first; at < range.last; at += sent_elements)
      visit(base::Range{at, std::min(at + sent_elements, range.last)});
  }
}

/// Runs a collective in place on the ranges, in chunks.
template <class Collective>
void exchange_ranges(const Tensors& tensors, std::span<const base::Range> ranges,
                     const Collective& collective) {
  std::vector<float> chunk;
  for_each_chunk(ranges, [&](base::Range range) {
    chunk.resize(range.size());
    tensors.read(range.first, chunk);
    collective(std::span(chunk));
    tensors.write(range.first, chunk);
  });
}

}  // namespace

Tensors::Tensors(std::span<const Synchronizer::Tensor> all, std::initializer_list<Role> roles,
                 const SyncOptions& options)
    : options_(options) {
  for (std::size_t index = 0; index < all.size(); ++index) {
    if (std::ranges::count(roles, all[index].role) == 0) continue;
    Entry entry{.tensor = all[index], .index = index, .first = size_};
    if (!entry.tensor.values.empty()) entry.tensor.count = entry.tensor.values.size();
    size_ += entry.tensor.count;
    entries_.push_back(std::move(entry));
  }
}

std::size_t Tensors::entry_at(std::size_t element) const {
  const auto found =
      std::ranges::partition_point(entries_, [&](const Entry& each) { return each.range().last <= element; });
  return static_cast<std::size_t>(found - entries_.begin());
}

/// Calls visit(entry, offset in the tensor, count) for each tensor that has elements in the range.
template <class Visit>
void Tensors::for_each_part(base::Range range, const Visit& visit) const {
  auto entry = entries_.begin() + static_cast<std::ptrdiff_t>(entry_at(range.first));
  for (; entry != entries_.end() && entry->first < range.last; ++entry) {
    const std::size_t first = std::max(range.first, entry->first);
    const std::size_t last = std::min(range.last, entry->range().last);
    if (first < last) visit(*entry, first - entry->first, last - first);
  }
}

void Tensors::read(std::size_t first, std::span<float> to) const {
  for_each_part({first, first + to.size()}, [&](const Entry& entry, std::size_t offset, std::size_t count) {
    const std::span<float> part = to.subspan(entry.first + offset - first, count);
    if (entry.tensor.values.empty())
      options_.read(entry.index, offset, part);
    else
      std::ranges::copy(entry.tensor.values.subspan(offset, count), part.begin());
  });
}

std::vector<float> Tensors::read_all() const {
  std::vector<float> values(size_);
  read(0, values);
  return values;
}

void Tensors::write(std::size_t first, std::span<const float> from) const {
  for_each_part({first, first + from.size()}, [&](const Entry& entry, std::size_t offset, std::size_t count) {
    const std::span<const float> part = from.subspan(entry.first + offset - first, count);
    if (entry.tensor.values.empty())
      options_.write(entry.index, offset, part);
    else
      std::ranges::copy(part, entry.tensor.values.subspan(offset).begin());
  });
}

void Tensors::visit_chunks(base::Range range, const Visitor& visit, bool stores) const {
  std::vector<float> staged;
  for_each_part(range, [&](const Entry& entry, std::size_t offset, std::size_t count) {
    if (!entry.tensor.values.empty())
      return visit(entry.first + offset, entry.tensor.values.subspan(offset, count));
    for (std::size_t at = offset; at < offset + count; at += staged_elements) {
      staged.resize(std::min(staged_elements, offset + count - at));
      options_.read(entry.index, at, staged);
      visit(entry.first + at, staged);
      if (stores) options_.write(entry.index, at, staged);
    }
  });
}

void Tensors::inspect(base::Range range, const Visitor& visit) const {
  visit_chunks(range, visit, false);
}

void Tensors::update(base::Range range, const Visitor& visit) const {
  visit_chunks(range, visit, true);
}

std::vector<std::uint64_t> Tensors::hashes() const {
  std::vector<std::uint64_t> hashes;
  for (const Entry& entry : entries_) {
    std::uint64_t hash = 0;
    inspect(entry.range(), [&](std::size_t, std::span<float> values) { hash = hash_values(values, hash); });
    hashes.push_back(hash);
  }
  return hashes;
}

std::vector<base::Range> differing_ranges(Communicator& world, const Tensors& tensors) {
  // The maxima of the hashes and of their complements give the largest and the smallest hash in one call.
  std::vector<std::uint64_t> extremes = tensors.hashes();
  const std::size_t count = extremes.size();
  for (std::size_t i = 0; i < count; ++i) extremes.push_back(~extremes[i]);
  world.allreduce(extremes, Op::max, {.name = "hashes of tensors"});
  std::vector<base::Range> ranges;
  for (std::size_t i = 0; i < count; ++i) {
    if (extremes[i] == ~extremes[count + i]) continue;
    const base::Range range = tensors.entries()[i].range();
    if (!ranges.empty() && ranges.back().last == range.first)
      ranges.back().last = range.last;
    else
      ranges.push_back(range);
  }
  return ranges;
}

void average(Communicator& world, const Tensors& tensors, std::span<const base::Range> ranges,
             const CallOptions& options) {
  exchange_ranges(tensors, ranges,
                  [&](std::span<float> chunk) { world.allreduce(chunk, Op::average, options); });
}

void average_of_some(Communicator& world, const Tensors& tensors, std::span<const base::Range> ranges,
                     const CallOptions& options, bool is_included, Rank count) {
  exchange_ranges(tensors, ranges, [&](std::span<float> chunk) {
    if (!is_included) std::ranges::fill(chunk, 0.0F);
    world.allreduce(chunk, Op::sum, options);
    simd::divide(chunk, static_cast<std::uint64_t>(count));
  });
}

void broadcast(Communicator& world, const Tensors& tensors, std::span<const base::Range> ranges,
               std::string_view name, Rank root) {
  exchange_ranges(tensors, ranges,
                  [&](std::span<float> chunk) { world.broadcast(chunk, root, {.name = name}); });
}

void broadcast_to_copies(Communicator& world, const Tensors& tensors, std::span<const base::Range> ranges,
                         std::vector<TensorValues>& received, Rank root) {
  for_each_chunk(ranges, [&](base::Range range) {
    TensorValues chunk{&tensors, range.first, std::vector<float>(range.size())};
    if (world.rank() == root) tensors.read(range.first, chunk.values);
    world.broadcast(chunk.values, root, {.name = "state: tensors"});
    if (world.rank() != root) received.push_back(std::move(chunk));
  });
}

bool is_finite(const Tensors& tensors) {
  bool finite = true;
  tensors.inspect(tensors.all(),
                  [&](std::size_t, std::span<float> values) { finite = finite && base::all_finite(values); });
  return finite;
}

void divide(std::span<float> values, double divisor) {
  for (float& value : values) value /= static_cast<float>(divisor);
}

double norm_of(std::span<const float> values) {
  return std::sqrt(codecs::loops::sum_of_squares(values.data(), values.size()));
}

double distance(const Tensors& tensors, std::size_t first, std::span<const float> reference) {
  constexpr std::size_t block = 4096;  // stays in the cache
  std::array<float, block> differences;
  double sum = 0;
  tensors.inspect({first, first + reference.size()}, [&](std::size_t at, std::span<float> values) {
    for (std::size_t begin = 0; begin < values.size(); begin += block) {
      const std::size_t count = std::min(block, values.size() - begin);
      for (std::size_t i = 0; i < count; ++i)
        differences[i] = values[begin + i] - reference[at - first + begin + i];
      sum += codecs::loops::sum_of_squares(differences.data(), count);
    }
  });
  return std::sqrt(sum);
}

double relative_distance(const Tensors& tensors, std::size_t first, std::span<const float> reference) {
  const double norm = norm_of(reference);
  return norm > 0 ? distance(tensors, first, reference) / norm : 0;
}

std::uint64_t hash_values(std::span<const float> values, std::uint64_t hash) {
  for (const float value : values) hash = base::mix(hash ^ std::bit_cast<std::uint32_t>(value));
  return hash;
}

}  // namespace tutti::synchronizer
