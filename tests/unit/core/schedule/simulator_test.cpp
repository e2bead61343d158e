#include "schedule/simulator.hpp"

#include <cstdint>
#include <string_view>
#include <vector>

#include "support/amount.hpp"
#include "support/catch.hpp"
#include "tutti/error.hpp"
#include "unit/core/schedule/stored.hpp"

using namespace tutti;
using namespace tutti::schedule;

namespace {

constexpr LinkCost ethernet{.latency_s = 25e-6, .seconds_per_byte = 8e-10, .reduce_seconds_per_byte = 5e-11};
constexpr LinkCost one_second_per_byte{.seconds_per_byte = 1};
constexpr std::uint64_t all_messages = ~std::uint64_t{0};

GeneratedSchedule allreduce_named(const char* name, Rank ranks) {
  return {require_algorithm(Collective::allreduce, name), ranks};
}

double executed(const char* name, Rank ranks, const NetworkModel& network, const Segments& segments) {
  return Simulator(allreduce_named(name, ranks)).seconds(network, segments, all_messages);
}

}  // namespace

TEST_CASE("executed schedules take the times of the textbook") {
  const double n = 1 << 20;
  const double alpha = ethernet.latency_s;
  const double beta = ethernet.seconds_per_byte;
  const double gamma = ethernet.reduce_seconds_per_byte;
  const double bytes = 7.0 / 8 * n * (2 * beta + gamma);
  CHECK(executed("ring", 8, {ethernet}, {n}) == Approx(14 * alpha + bytes));
  CHECK(executed("halving_doubling", 8, {ethernet}, {n}) == Approx(6 * alpha + bytes));
  CHECK(executed("direct", 8, {ethernet}, {n}) == Approx(2 * alpha * (1 + 6 * 0.3) + bytes));
  CHECK(executed("recursive_doubling", 8, {ethernet}, {n}) == Approx(3 * (alpha + n * (beta + gamma))));
  CHECK(executed("ring", 1, {ethernet}, {n}) == 0);
  // The deepest leaves of 8 ranks are 3 messages below the root, although no rank has more than 5 rounds.
  CHECK(executed("double_tree", 8, {{.latency_s = 1, .further_message = 0}}, {n}) == Approx(6));
}

TEST_CASE("messages wait for the links of their sender and their receiver") {
  const Simulator to_root(GeneratedSchedule(require_algorithm(Collective::reduce, "direct"), 5));
  CHECK(to_root.seconds({one_second_per_byte}, {1}) == Approx(4));
  // The four ranks of a node all send their buffer in the last round. Of a ring, only one sends to the next.
  const NetworkModel two_nodes{.link = one_second_per_byte, .ranks_per_node = 4};
  CHECK(executed("recursive_doubling", 8, two_nodes, {1}) == Approx(4));
  CHECK(executed("ring", 8, two_nodes, {8}) == Approx(14));
}

TEST_CASE("only the segments in flight overlap") {
  const NetworkModel far{{.latency_s = 1, .further_message = 0}};
  CHECK(executed("ring", 4, far, {.bytes = 1, .count = 6, .in_flight = 1}) == Approx(36));
  CHECK(executed("ring", 4, far, {.bytes = 1, .count = 6, .in_flight = 3}) == Approx(12));
}

TEST_CASE("halving-doubling needs each link for about twice the buffer, for any rank count") {
  for (const Rank ranks : {3, 6, 7, 25}) {
    const Segments segments{.bytes = 1.0 / 64, .count = 64, .in_flight = 8};
    CHECK(executed("halving_doubling", ranks, {one_second_per_byte}, segments) < 2.15);
  }
}

TEST_CASE("the formula agrees with the execution of schedules with a quadratic number of messages") {
  for (const char* name : {"ring", "direct", "one_shot"}) {
    for (const Rank ranks : amount(std::vector{3, 16, 129}, std::vector{2, 3, 64, 129, 256, 1000, 1024})) {
      const GeneratedSchedule schedule = allreduce_named(name, ranks);
      const Simulator simulator(schedule);
      const double full = 245'760.0 * schedule.blocks();
      const auto check = [&](const NetworkModel& network, const Segments& segments, double tolerance) {
        CAPTURE(name, ranks, network.ranks_per_node, segments.bytes, segments.count);
        CHECK(predict(schedule, network, segments) ==
              Approx(simulator.seconds(network, segments, all_messages)).epsilon(tolerance));
      };
      for (const double bytes : {4.0, 1e6, full}) check({ethernet}, {bytes}, 1e-6);
      check({ethernet}, {.bytes = full, .count = 3, .in_flight = 8}, 0.1);
      if (ranks >= 16) check({ethernet, {2e-6, 1.5e-10}, 4}, {full}, 0.2);
    }
  }
}

TEST_CASE("segments that are not executed add about the time that they would take") {
  for (const char* name : {"recursive_doubling", "halving_doubling", "double_tree", "ring"}) {
    const Simulator simulator(allreduce_named(name, amount(25, 200)));
    const Segments segments{.bytes = 480 << 10, .count = 100, .in_flight = 8};
    const double all = simulator.seconds({ethernet}, segments, all_messages);
    // The segments of a deep tree also hold each other up on links that are not the busiest.
    const double tolerance = std::string_view(name) == "double_tree" ? 0.25 : 0.15;
    for (const std::uint64_t count : {1U, 20U}) {
      CAPTURE(name, count);
      CHECK(simulator.seconds({ethernet}, segments, count * simulator.messages()) ==
            Approx(all).epsilon(tolerance));
    }
  }
}

TEST_CASE("a schedule that cannot be executed is refused") {
  Stored unmatched(allreduce_named("ring", 3));
  unmatched.programs[0][0].pop_back();
  CHECK_THROWS_WITH(Simulator(unmatched), ContainsSubstring("do not match"));
  // Each of two ranks first waits for the message of the other.
  Stored stuck(allreduce_named("recursive_doubling", 2));
  for (Stored::Program& program : stuck.programs) program[0] = {{program[0][0][1]}, {program[0][0][0]}};
  CHECK_THROWS_WITH(Simulator(stuck).seconds({ethernet}, {4}), ContainsSubstring("does not end"));
}
