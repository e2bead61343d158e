#include "collectives/p2p/backend.hpp"

#include <algorithm>
#include <memory>
#include <vector>

#include "support/catch.hpp"
#include "tutti/error.hpp"
#include "unit/core/collectives/endpoints.hpp"

using namespace tutti;
using namespace tutti::collectives;
using schedule::Collective;

namespace {

/// The task of one rank. The input of rank r is 100 · r + 1, 100 · r + 2 and so on.
struct ScheduledRank {
  ScheduledRank(Endpoints& ranks, Rank rank, Rank count_of_ranks, Call call, const char* algorithm,
                std::uint64_t segment_bytes)
      : input(call.input_count(rank, count_of_ranks)), output(call.output_count(rank, count_of_ranks), -1) {
    for (std::size_t i = 0; i < input.size(); ++i) input[i] = 100 * rank + static_cast<std::int32_t>(i) + 1;
    call.type = DType::i32;
    call.input = input.data();
    call.output = output.data();
    const schedule::GeneratedSchedule schedule(schedule::require_algorithm(call.collective, algorithm),
                                               count_of_ranks, call.root);
    const auto plan = std::make_shared<Plan>(schedule, call, rank, segment_bytes, 3);
    task = make_schedule_task(plan, *workspaces, call, ranks.detector(rank), ranks.add(rank, call));
  }

  std::vector<std::int32_t> input;
  std::vector<std::int32_t> output;
  std::unique_ptr<WorkspacePool> workspaces = std::make_unique<WorkspacePool>();
  std::unique_ptr<Task> task;
};

/// Executes a call on all ranks and returns their outputs. Before other ranks advance, each one continues
/// until it waits. `last_first` reverses their order.
std::vector<std::vector<std::int32_t>> outputs_of(Rank count_of_ranks, const Call& call,
                                                  const char* algorithm, Protocol protocol, bool last_first) {
  Endpoints ranks(count_of_ranks, protocol);
  std::vector<ScheduledRank> all;
  for (Rank rank = 0; rank < count_of_ranks; ++rank)
    all.emplace_back(ranks, rank, count_of_ranks, call, algorithm, 24);
  std::vector<ScheduledRank*> open;
  for (ScheduledRank& rank : all) open.push_back(&rank);
  if (last_first) std::ranges::reverse(open);
  for (bool moved = true; moved && !open.empty();) {
    moved = false;
    std::erase_if(open, [&](ScheduledRank* rank) {
      Status status = rank->task->advance();
      for (; status == Status::progressed; status = rank->task->advance()) moved = true;
      moved = moved || status == Status::complete;
      return status == Status::complete;
    });
  }
  CHECK(open.empty());
  std::vector<std::vector<std::int32_t>> outputs;
  for (const ScheduledRank& rank : all) outputs.push_back(rank.output);
  return outputs;
}

}  // namespace

TEST_CASE("tasks complete with right results in any order of ranks, with many segments") {
  for (const Protocol protocol : {Protocol::eager, Protocol::rendezvous}) {
    for (const bool last_first : {false, true}) {
      for (const std::size_t count : {0U, 1U, 5U, 50U}) {
        INFO(count << " elements");
        for (const char* algorithm : {"ring", "double_tree", "direct"}) {
          const auto sums = outputs_of(3, {.count = count}, algorithm, protocol, last_first);
          for (const auto& sum : sums) {
            for (std::size_t i = 0; i < count; ++i)
              CHECK(sum[i] == 300 + 3 * static_cast<std::int32_t>(i + 1));
          }
        }
        const auto gathered = outputs_of(3, {.collective = Collective::allgather, .count = count}, "ring",
                                         protocol, last_first);
        for (const auto& all : gathered) {
          for (std::size_t i = 0; i < all.size(); ++i)
            CHECK(all[i] == static_cast<std::int32_t>(100 * (i / count) + i % count + 1));
        }
        const Call reduce{.collective = Collective::reduce, .count = count, .op = Op::max, .root = 1};
        const auto reduced = outputs_of(3, reduce, "binomial", protocol, last_first);
        for (std::size_t i = 0; i < count; ++i) CHECK(reduced[1][i] == 201 + static_cast<std::int32_t>(i));
        CHECK(std::ranges::count(reduced[0], -1) == static_cast<std::ptrdiff_t>(count));
      }
    }
  }
}

TEST_CASE("a task names the rank that it waits for") {
  Endpoints ranks(2);
  ScheduledRank first(ranks, 0, 2, {.count = 4}, "ring", 24);
  while (first.task->advance() == Status::progressed) {
  }
  CHECK_THAT(first.task->waiting_for(), ContainsSubstring("rank 1"));
}
