#include "schedule/schedule.hpp"

#include <algorithm>
#include <string>
#include <vector>

#include "base/random.hpp"
#include "support/catch.hpp"
#include "tutti/error.hpp"
#include "unit/core/schedule/stored.hpp"

using namespace tutti;
using namespace tutti::schedule;

namespace {

const Algorithm& algorithm_of(Collective collective, std::string_view name) {
  const Algorithm* found = find(collective, name);
  REQUIRE(found != nullptr);
  return *found;
}

std::string defect_after(Collective collective, std::string_view name, Rank ranks,
                         const std::function<void(Stored&)>& change) {
  Stored stored(GeneratedSchedule(algorithm_of(collective, name), ranks));
  change(stored);
  const CheckResult verdict = check(stored);
  CHECK_FALSE(verdict.correct);
  return verdict.first_error;
}

}  // namespace

TEST_CASE("all algorithms are correct on up to 40 ranks, and all but ring and double_tree are canonical") {
  for (const Algorithm& algorithm : algorithms()) {
    const bool any_order = algorithm.name == "double_tree" ||
                           (algorithm.name == "ring" && algorithm.collective != Collective::allgather);
    for (Rank ranks = 1; ranks <= 40; ++ranks) {
      for (const Rank root : {Rank{0}, ranks - 1}) {
        const CheckResult verdict = check(algorithm, ranks, root, algorithm.radices.back());
        INFO(name_of(algorithm.collective)
             << " " << algorithm.name << " " << ranks << ": " << verdict.first_error);
        CHECK(verdict.correct);
        CHECK(verdict.equal_bits);
        CHECK(verdict.canonical ==
              (!any_order || ranks <= 2 || (algorithm.name == "double_tree" && ranks <= 2)));
      }
    }
  }
}

TEST_CASE("a message may carry blocks that were added in different orders") {
  // The first block is (0 + 1) + 2 and the rest (0 + 2) + 1. No step of rank 2 tells them apart.
  Stored schedule(GeneratedSchedule(algorithm_of(Collective::allreduce, "direct"), 3));
  const Block first{0, 1};
  const Block rest{1, 3};
  const Block all{0, 3};
  const auto send = [](Rank to, Block blocks) { return Step{StepKind::send, 0, false, to, blocks}; };
  const auto take = [](Rank from, Block blocks) { return Step{StepKind::recv, 0, false, from, blocks}; };
  const auto add = [](Rank from, Block blocks) {
    return Step{StepKind::recv_reduce, 0, false, from, blocks};
  };
  schedule.programs[0][0] = {{add(1, first)}, {add(2, all)}, {add(1, rest)}, {send(1, all), send(2, all)}};
  schedule.programs[1][0] = {{send(0, first)}, {send(0, rest)}, {take(0, all)}};
  schedule.programs[2][0] = {{send(0, all)}, {take(0, all)}};
  const CheckResult verdict = check(schedule);
  CHECK(verdict.first_error.empty());
  CHECK(verdict.equal_bits);
  CHECK_FALSE(verdict.canonical);
}

TEST_CASE("rounds can be generated in any order and repeatedly") {
  base::Random random(4);
  for (const Algorithm& algorithm : algorithms()) {
    for (const Rank ranks : {2, 7, 12}) {
      const GeneratedSchedule schedule(algorithm, ranks, 1);
      const Stored in_order(schedule);
      StepList step_list;
      for (int i = 0; i < 300; ++i) {
        const auto rank = static_cast<Rank>(random.below(static_cast<std::uint64_t>(ranks)));
        const auto channel = static_cast<std::uint32_t>(random.below(schedule.channels()));
        const std::uint32_t rounds = schedule.rounds(rank, channel);
        if (rounds == 0) continue;
        const auto round = static_cast<std::uint32_t>(random.below(rounds));
        schedule.emit(rank, channel, round, step_list);
        const auto& expected = in_order.programs[static_cast<std::size_t>(rank)][channel][round];
        CHECK(
            std::equal(step_list.steps().begin(), step_list.steps().end(), expected.begin(), expected.end()));
      }
    }
  }
}

TEST_CASE("every algorithm names its source and can be found by name") {
  for (const Algorithm& algorithm : algorithms()) {
    CHECK(algorithm.source.size() > 20);
    CHECK(find(algorithm.collective, algorithm.name)->emit == algorithm.emit);
    CHECK_FALSE(algorithm.radices.empty());
  }
  CHECK(find(Collective::allreduce, "nothing") == nullptr);
  CHECK_THROWS_AS(GeneratedSchedule(algorithms().front(), 4, 4), InvalidArgument);
  CHECK_THROWS_AS(GeneratedSchedule(algorithms().front(), 0), InvalidArgument);
}

TEST_CASE("errors name the rank, the round and the blocks") {
  CHECK_THAT(defect_after(Collective::allreduce, "ring", 4,
                          [](Stored& s) { s.programs[2][0].back().erase(s.programs[2][0].back().begin()); }),
             ContainsSubstring("never ends"));
  CHECK_THAT(defect_after(Collective::allreduce, "ring", 4,
                          [](Stored& s) { s.programs[1][0][0][1].kind = StepKind::recv; }),
             ContainsSubstring("as final to rank 1, but its sum is not complete"));
  CHECK_THAT(
      defect_after(Collective::allreduce, "direct", 3, [](Stored& s) { s.programs[0][0][0][0].peer = 0; }),
      ContainsSubstring("has peer 0"));
  CHECK_THAT(defect_after(Collective::allgather, "ring", 3,
                          [](Stored& s) {
                            s.programs[1][0][0][0].blocks = {2, 3};
                          }),
             ContainsSubstring("sends block 2 to rank 2 before it holds anything"));
  CHECK_THAT(defect_after(Collective::allreduce, "recursive_doubling", 4,
                          [](Stored& s) {
                            for (auto& program : s.programs) program[0].push_back(program[0].back());
                          }),
             ContainsSubstring("for the second time"));
  CHECK_THAT(defect_after(Collective::reduce, "direct", 3,
                          [](Stored& s) {
                            s.programs[0][0][0].erase(s.programs[0][0][0].begin());
                            s.programs[1][0][0].clear();
                          }),
             ContainsSubstring("without the contribution of rank 1"));
  CHECK_THAT(defect_after(Collective::allreduce, "double_tree", 4,
                          [](Stored& s) {
                            s.programs[0][0][0][0].blocks = {1, 2};
                          }),
             ContainsSubstring("is also used by channel"));
  CHECK_THAT(defect_after(Collective::allreduce, "halving_doubling", 4,
                          [](Stored& s) { s.programs[3][0][0][0].blocks.last += 5; }),
             ContainsSubstring("rank 3 channel 0 round 0"));
}

TEST_CASE("the checker finds a deadlock if both trees of double_tree share one channel") {
  // Sends of both trees are in the same round, as if one program executed both in lockstep.
  Stored zipped(GeneratedSchedule(algorithm_of(Collective::allreduce, "double_tree"), 6));
  for (auto& program : zipped.programs) {
    for (std::size_t round = 0; round < program[0].size(); ++round) {
      auto& target = program[0][round];
      target.insert(target.end(), program[1][round].begin(), program[1][round].end());
      program[1][round].clear();
    }
  }
  const CheckResult verdict = check(zipped);
  CHECK_FALSE(verdict.correct);
}
