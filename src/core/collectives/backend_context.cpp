#include "collectives/backend_context.hpp"

#include "base/error.hpp"

namespace tutti::collectives {

using schedule::Collective;

void BackendContext::presume_progress(std::size_t bytes) {
  // An allreduce sends its bytes up to twice, and the link may have slowed to a quarter of its measured rate.
  constexpr double margin = 8;
  const Seconds per_byte(runtime_->slowest_link(topology_.sites).seconds_per_byte);
  monitor_->presume_progress(margin * static_cast<double>(bytes) * per_byte, base::SteadyClock().now());
}

std::vector<std::int32_t> BackendContext::allgather_int(std::int32_t value, std::string_view name) {
  std::vector<std::int32_t> all(static_cast<std::size_t>(size()));
  run({.collective = Collective::allgather,
       .input = &value,
       .output = all.data(),
       .count = 1,
       .type = DType::i32,
       .name = name});
  return all;
}

std::vector<std::string> BackendContext::allgather_strings(std::string_view input, std::string_view name) {
  base::require(std::in_range<std::int32_t>(input.size()),
                "allgather_strings: the string has {} bytes; expected less than 2 GiB", input.size());
  std::vector<std::size_t> counts;
  std::size_t total = 0;
  for (const std::int32_t length : allgather_int(static_cast<std::int32_t>(input.size()), name)) {
    counts.push_back(static_cast<std::size_t>(length));
    total += counts.back();
  }
  std::string all(total, '\0');
  run({.collective = Collective::allgather,
       .input = input.data(),
       .output = all.data(),
       .count = total,
       .type = DType::u8,
       .counts = counts,
       .name = name});
  std::vector<std::string> strings;
  std::size_t at = 0;
  for (const std::size_t length : counts) {
    strings.push_back(all.substr(at, length));
    at += length;
  }
  return strings;
}

std::string BackendContext::first_problem(const std::string& own) {
  Rank first = own.empty() ? size() : rank();
  run({.input = &first, .output = &first, .count = 1, .type = DType::i32, .op = Op::min, .name = "problems"});
  if (first == size()) return {};
  const auto problems = allgather_strings(rank() == first ? own : std::string(), "first problem");
  return fmt::format("{}: {}", transport_->describe(first), problems[static_cast<std::size_t>(first)]);
}

bool may_ignore_levels(const Call& call, const Topology& topology) {
  if (call.order != Order::levels || any_order_gives_equal_bits(call, topology.ranks())) return true;
  return topology.canonical && !topology.group_rounding(call.type, call.op, call.order);
}

}  // namespace tutti::collectives
