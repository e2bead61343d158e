#include "collectives/p2p/plan.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <string>
#include <tuple>
#include <vector>

#include "support/catch.hpp"
#include "tutti/error.hpp"
#include "unit/core/schedule/stored.hpp"

using namespace tutti;
using namespace tutti::collectives;
using schedule::Collective;
using schedule::StepKind;

namespace {

/// Returns the plans of all ranks for a schedule.
std::vector<std::unique_ptr<Plan>> plans_of(const schedule::Schedule& schedule, const Call& call,
                                            std::uint64_t segment_bytes = 1 << 20) {
  std::vector<std::unique_ptr<Plan>> plans;
  for (Rank rank = 0; rank < schedule.ranks(); ++rank)
    plans.push_back(std::make_unique<Plan>(schedule, call, rank, segment_bytes, 2));
  return plans;
}

std::vector<std::unique_ptr<Plan>> plans_of(const Call& call, std::string_view algorithm, Rank ranks) {
  return plans_of(
      schedule::GeneratedSchedule(schedule::require_algorithm(call.collective, algorithm), ranks, call.root),
      call);
}

/// Returns the types and element counts of all messages in a segment, in order, for each sender, receiver and
/// channel. `sent` selects what senders say about them, otherwise what receivers say.
using Messages = std::map<std::tuple<Rank, Rank, std::size_t>, std::string>;

Messages messages_of(const std::vector<std::unique_ptr<Plan>>& plans, std::uint64_t segment, bool sent) {
  Messages messages;
  for (const auto& plan : plans) {
    for (std::size_t channel = 0; channel < plan->channels().size(); ++channel) {
      for (const Round& round : plan->channels()[channel].rounds) {
        for (const PlanStep& step : plan->steps(round)) {
          if (step.kind == StepKind::reduce_apart || (step.kind == StepKind::send) != sent) continue;
          std::size_t elements = 0;
          for (const BlockRun& run : plan->runs(step))
            elements += plan->geometry().in_segment(segment, run.blocks).count;
          if (plan->runs(step).empty()) elements = plan->geometry().in_segment(segment, step.blocks).count;
          const Rank from = sent ? plan->rank() : step.peer;
          const Rank to = sent ? step.peer : plan->rank();
          messages[{from, to, channel}] += fmt::format("{} {}, ", elements, name_of(step.message_type));
        }
      }
    }
  }
  return messages;
}

}  // namespace

TEST_CASE("sender and receiver of every message agree on its type and size") {
  for (const schedule::Algorithm& algorithm : schedule::algorithms()) {
    for (const Rank ranks : {2, 3, 4, 5, 8}) {
      const schedule::GeneratedSchedule schedule(algorithm, ranks);
      for (const auto& [type, op] : {std::pair{DType::bf16, Op::sum}, {DType::i8, Op::average}}) {
        for (const double prescale : {1.0, 0.5}) {
          if (prescale != 1.0 && (!is_floating(type) || !schedule::is_reduction(algorithm.collective)))
            continue;
          std::byte output{};  // its address only has to differ from that of the input
          const Call call{.collective = algorithm.collective,
                          .output = &output,
                          .count = 37,
                          .type = type,
                          .op = op,
                          .prescale = prescale};
          const auto plans = plans_of(schedule, call, 30 * size_of(type));
          INFO(schedule::name_of(algorithm.collective)
               << " " << algorithm.name << " on " << ranks << " ranks");
          for (std::uint64_t segment = 0; segment < plans[0]->geometry().segments(); ++segment) {
            const Messages sent = messages_of(plans, segment, true);
            CHECK(sent.size() >= static_cast<std::size_t>(ranks - 1));
            CHECK(sent == messages_of(plans, segment, false));
          }
        }
      }
    }
  }
}

TEST_CASE("contributions are sent in their own type, and partial sums in the accumulator type") {
  // Each rank of four sends its input to one rank, and then the sum of two inputs to another.
  const auto types = [](Call call) {
    call.count = 8;
    std::vector<DType> sent;
    const auto plans = plans_of(call, "recursive_doubling", 4);
    for (const Round& round : plans[1]->channels()[0].rounds) {
      for (const PlanStep& step : plans[1]->steps(round)) {
        if (step.kind == StepKind::send) sent.push_back(step.message_type);
      }
    }
    return sent;
  };
  CHECK(types({.type = DType::f16}) == std::vector{DType::f16, DType::f32});
  CHECK(types({.type = DType::f16, .prescale = 2}) == std::vector{DType::f32, DType::f32});
  CHECK(types({.type = DType::f16, .partial_input = true}) == std::vector{DType::f32, DType::f32});
  CHECK(types({.type = DType::f16, .op = Op::max}) == std::vector{DType::f16, DType::f16});
  CHECK(types({.type = DType::i32, .op = Op::average}) == std::vector{DType::i32, DType::i64});
}

TEST_CASE("an average is divided by the number of ranks or by the given number of contributors") {
  CHECK(plans_of({.count = 1, .op = Op::average}, "ring", 3)[0]->divisor() == 3);
  CHECK(plans_of({.count = 1, .op = Op::average, .contributors = 12}, "ring", 3)[0]->divisor() == 12);
  CHECK(plans_of({.count = 1, .op = Op::sum, .contributors = 12}, "ring", 3)[0]->divisor() == 0);
}

TEST_CASE("a single rank only copies its input") {
  const auto plans = plans_of({.count = 9}, "direct", 1);
  CHECK(messages_of(plans, 0, true).empty());
  std::size_t written = plans[0]->copied_blocks().size();
  for (const Round& round : plans[0]->channels()[0].rounds) written += plans[0]->steps(round).size();
  CHECK(written == 1);
}

TEST_CASE("plans of similar sizes use the same memory, one after the other") {
  WorkspacePool pool;
  const auto take = [&](std::size_t count) {
    return plans_of({.count = count, .type = DType::bf16}, "recursive_doubling", 4)[0]->take_workspace(pool);
  };
  auto first = take(100);
  const std::byte* const memory = first->memory.data();
  CHECK(take(100)->memory.data() != memory);
  pool.give_back(std::move(first));
  CHECK(take(1)->memory.data() != memory);
  CHECK(take(103)->memory.data() == memory);
}

TEST_CASE("a schedule that breaks the rules is refused, with rank, channel and blocks") {
  const auto& ring = schedule::require_algorithm(Collective::allreduce, "ring");
  schedule::Stored schedule{schedule::GeneratedSchedule(ring, 3)};
  // Rank 1 would add to a block that it already has as a final result.
  auto& rounds = schedule.programs[1][0];
  schedule::Step again = rounds[0][0];
  for (const schedule::Step& step : rounds[0]) {
    if (step.kind == StepKind::recv_reduce) again = step;
  }
  for (const schedule::Step& step : rounds.back()) {
    if (step.kind == StepKind::recv) again.blocks = step.blocks;
  }
  rounds.push_back({again});
  CHECK_THROWS_WITH(Plan(schedule, {.count = 30}, 1, 1 << 20, 1),
                    ContainsSubstring("invalid schedule for 3 ranks: rank 1 channel 0") &&
                        ContainsSubstring("adds to a block without a contribution"));
}
