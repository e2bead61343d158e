#include "collectives/call.hpp"

#include <fmt/format.h>

#include <functional>
#include <numeric>

#include "base/error.hpp"

namespace tutti::collectives {
namespace {

/// Whether the own block of an alltoallv is already where it belongs, and is all of the input or output.
bool is_own_block_in_place(const Call& call, std::size_t rank) {
  const auto sum = [](std::span<const std::size_t> counts) {
    return std::reduce(counts.begin(), counts.end());
  };
  const std::size_t own = call.sent_counts[rank];
  return (sum(call.sent_counts) == own || sum(call.expected_counts) == own) &&
         static_cast<const char*>(call.input) + sum(call.sent_counts.first(rank)) * call.element_bytes() ==
             static_cast<const char*>(call.output) +
                 sum(call.expected_counts.first(rank)) * call.element_bytes();
}

}  // namespace

std::size_t Call::block_start(Rank rank) const {
  if (counts.empty()) return count * static_cast<std::size_t>(rank);
  return std::accumulate(counts.begin(), counts.begin() + rank, std::size_t{0});
}

bool Call::in_place(Rank rank) const {
  const schedule::CollectiveProperties& what = schedule::properties_of(collective);
  if (!sent_counts.empty()) return is_own_block_in_place(*this, static_cast<std::size_t>(rank));
  if (what.input_by_rank && what.output_by_rank) return false;
  const std::size_t offset = block_start(rank) * element_bytes();
  if (what.input_by_rank) return output == static_cast<const char*>(input) + offset;
  if (what.output_by_rank) return input == static_cast<const char*>(output) + offset;
  return input == output;
}

std::size_t Call::input_count(Rank rank, Rank ranks) const {
  if (!sent_counts.empty()) return std::reduce(sent_counts.begin(), sent_counts.end());
  if (!schedule::properties_of(collective).input_by_rank) return block_count(rank);
  return counts.empty() ? count * static_cast<std::size_t>(ranks) : count;
}

std::size_t Call::output_count(Rank rank, Rank ranks) const {
  if (!expected_counts.empty()) return std::reduce(expected_counts.begin(), expected_counts.end());
  if (!schedule::properties_of(collective).output_by_rank) return block_count(rank);
  return counts.empty() ? count * static_cast<std::size_t>(ranks) : count;
}

std::size_t sum_of_counts(std::string_view call, std::span<const std::size_t> counts) {
  std::size_t sum = 0;
  for (std::size_t rank = 0; rank < counts.size(); ++rank) {
    base::require(counts[rank] <= max_elements - sum,
                  "{}: the count for rank {} is {}, which does not fit in memory", call, rank, counts[rank]);
    sum += counts[rank];
  }
  return sum;
}

bool overlap(std::span<const std::byte> a, std::span<const std::byte> b) {
  // Unlike operator<, std::less is defined for pointers into different arrays.
  const std::less<const std::byte*> less;
  return !a.empty() && !b.empty() && less(a.data(), b.data() + b.size()) &&
         less(b.data(), a.data() + a.size());
}

std::string buffer_problem(const Call& call, Rank rank, Rank ranks) {
  const std::size_t in = call.has_input(rank) ? call.input_count(rank, ranks) : 0;
  const std::size_t out = call.has_output(rank) ? call.output_count(rank, ranks) : 0;
  if (in != 0 && call.input == nullptr)
    return fmt::format("the input is a null pointer, but {} elements are expected", in);
  if (out != 0 && call.output == nullptr)
    return fmt::format("the output is a null pointer, but {} elements are expected", out);
  if (in == 0 || out == 0) return {};
  if (!overlap({static_cast<const std::byte*>(call.input), in * call.element_bytes()},
               {static_cast<const std::byte*>(call.output), out * call.element_bytes()}) ||
      call.in_place(rank))
    return {};
  if (call.collective == schedule::Collective::alltoall)
    return fmt::format("input and output ({} elements each) overlap; alltoall needs separate buffers", in);
  if (!schedule::properties_of(call.collective).has_schedule)
    return "input and output overlap; in an in-place call, they may share only this rank's own block";
  return fmt::format(
      "input ({} elements) and output ({} elements) overlap in part; use separate buffers, or the same one "
      "for both",
      in, out);
}

bool any_order_gives_equal_bits(const Call& call, Rank ranks) {
  if (!schedule::is_reduction(call.collective)) return true;
  return !is_floating(call.type) || call.op == Op::min || call.op == Op::max || ranks <= 2;
}

}  // namespace tutti::collectives
