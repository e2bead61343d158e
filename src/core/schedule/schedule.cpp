#include "schedule/schedule.hpp"

#include <fmt/ranges.h>

#include <array>
#include <string>
#include <utility>

#include "base/error.hpp"

namespace tutti::schedule {

Collective parse_collective(std::string_view name) {
  for (const Collective collective : backend_collectives) {
    if (name_of(collective) == name) return collective;
  }
  base::fail<InvalidArgument>("unknown collective '{}'; known are {}", name, collective_names());
}

std::string collective_names() {
  std::string names;
  for (const Collective collective : backend_collectives)
    names += fmt::format("{}{}", names.empty() ? "" : ", ", name_of(collective));
  return names;
}

void fail_without_backend(Collective collective) {
  base::fail<Error>("internal error: {} has reached a backend", name_of(collective));
}

bool has_input(Collective collective, Rank rank, Rank root, std::uint32_t block) {
  const CollectiveProperties& what = properties_of(collective);
  if (what.reduces || what.input_by_rank) return true;
  return what.rooted ? rank == root : std::cmp_equal(block, rank);
}

bool has_output(Collective collective, Rank rank, Rank root, std::uint32_t block) {
  const CollectiveProperties& what = properties_of(collective);
  if (!what.reduces || what.output_by_rank) return true;
  if (what.rooted) return rank == root;
  return !what.input_by_rank || std::cmp_equal(block, rank);
}

std::string_view name_of(StepKind kind) noexcept {
  constexpr std::array<std::string_view, 5> names{"send", "recv", "recv_reduce", "recv_apart",
                                                  "reduce_apart"};
  return names[static_cast<std::size_t>(kind)];
}

const Algorithm* find(Collective collective, std::string_view name) {
  for (const Algorithm& algorithm : algorithms()) {
    if (algorithm.collective == collective && algorithm.is_named(name)) return &algorithm;
  }
  return nullptr;
}

const Algorithm& require_algorithm(Collective collective, std::string_view name) {
  if (const Algorithm* found = find(collective, name)) return *found;
  std::vector<std::string> names;
  for (const Algorithm& algorithm : algorithms()) {
    if (algorithm.collective != collective) continue;
    names.emplace_back(algorithm.name);
    if (!algorithm.alias.empty()) names.back() += fmt::format(" (or {})", algorithm.alias);
  }
  base::fail<InvalidArgument>("unknown {} algorithm '{}'; known are {}", name_of(collective), name,
                              fmt::join(names, ", "));
}

// Shape::rank is set in each call of rounds() and emit(), since one object serves all ranks.
GeneratedSchedule::GeneratedSchedule(const Algorithm& algorithm, Rank ranks, Rank root, std::uint32_t radix)
    : algorithm_(algorithm), shape_{ranks, 0, radix, root} {
  base::require(ranks >= 1 && root >= 0 && root < ranks && radix >= 2,
                "{} algorithm '{}' does not support {} ranks, root {}, radix {}",
                name_of(algorithm.collective), algorithm.name, ranks, root, radix);
  blocks_ = algorithm.blocks(shape_);
  channels_ = algorithm.channels(shape_);
}

std::uint32_t GeneratedSchedule::rounds(Rank rank, std::uint32_t channel) const {
  Shape shape = shape_;
  shape.rank = rank;
  return algorithm_.rounds(shape, channel);
}

void GeneratedSchedule::emit(Rank rank, std::uint32_t channel, std::uint32_t round,
                             StepList& step_list) const {
  Shape shape = shape_;
  shape.rank = rank;
  step_list.begin(channel);
  algorithm_.emit(shape, channel, round, step_list);
}

CheckResult check(const Algorithm& algorithm, Rank ranks, Rank root, std::uint32_t radix) {
  return check(GeneratedSchedule(algorithm, ranks, root, radix));
}

}  // namespace tutti::schedule
