// Tests the decision of a roll call, which is a function of what a process has seen.
#include "membership/roll_call.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <span>

#include "base/random.hpp"
#include "net/handshake.hpp"
#include "support/amount.hpp"
#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::membership;

namespace {

Entry entry(std::string name, std::uint64_t step, bool reaches_first = true) {
  return {.name = std::move(name), .step = step, .roll_call = Seconds(10), .reaches_first = reaches_first};
}

Decision generation_of(std::string_view letters) {
  Decision decision{.kind = Decision::Kind::generation};
  for (const char letter : letters) decision.ranks.push_back(entry(std::string(1, letter), 0));
  return decision;
}

/// Returns the names of the ranks, "-" if there are too few, and "wait" if the roll call goes on.
std::string outcome(const RollCall& call, const Rules& rules = {}) {
  if (!call.is_over(rules)) return "wait";
  const auto decision = call.decide(rules);
  if (!decision) return "-";
  std::string names;
  for (const Entry& each : decision->ranks) names += each.name;
  for (const Entry& each : decision->spares) names += "+" + each.name;
  return names;
}

}  // namespace

TEST_CASE(
    "a roll call waits for the ranks of the last generation, unless they have ended or its time is up") {
  RollCall call{.previous = generation_of("abc"),
                .entries = {entry("x", 0), entry("b", 7), entry("c", 8)},
                .since_first_rank = Seconds(9)};
  CHECK(outcome(call) == "wait");
  call.ended = {"a"};
  CHECK(outcome(call) == "cbx");
  CHECK(outcome(call, {.max_ranks = 2}) == "cb+x");
  CHECK(outcome(call, {.min_ranks = 4}) == "-");
  call.ended = {"c"};
  call.since_first_rank = Seconds(10);
  CHECK(outcome(call) == "bx");
  call.entries[1].roll_call = Seconds(60);
  CHECK(outcome(call) == "wait");
}

TEST_CASE("a rank that can be reached has the rest of the timeout of collectives to answer") {
  RollCall call{.previous = generation_of("ab"), .entries = {entry("a", 7)}, .since_first_rank = Seconds(99)};
  call.entries[0].grace = Seconds(100);
  CHECK(outcome(call) == "wait");
  SECTION("but no more") {
    call.since_first_rank = Seconds(100);
  }
  SECTION("one that cannot be reached has not") {
    call.unreachable = {"b"};
  }
  SECTION("nor has a spare") {
    call.previous = generation_of("a");
    call.previous.spares = {entry("b", 0)};
  }
  CHECK(outcome(call) == "a");
}

TEST_CASE("a busy rank that misses a probe keeps its grace for the time of a roll call") {
  RollCall call{.previous = generation_of("ab"),
                .entries = {entry("a", 7)},
                .unreachable = {"b"},
                .waited = Seconds(60),
                .since_first_rank = Seconds(60),
                .last_sign_of_life = {{"b", Seconds(51)}}};
  call.entries[0].grace = Seconds(300);
  CHECK(outcome(call) == "wait");
  call.last_sign_of_life["b"] = Seconds(50);
  CHECK(outcome(call) == "a");
}

TEST_CASE("of two processes that cannot reach each other, one is left out") {
  RollCall call{.previous = generation_of("abcd"),
                .entries = {entry("a", 6), entry("b", 5), entry("c", 5), entry("d", 5), entry("x", 9)}};
  call.entries[4].cannot_reach = {"b"};
  CHECK(outcome(call) == "abcd");
  CHECK(outcome(call, {.min_ranks = 5}) == "xabcd");  // the link may have been repaired
  call.entries[1].cannot_reach = {"c"};
  CHECK(outcome(call) == "abd");
  call.entries[3].cannot_reach = {"b"};
  CHECK(outcome(call) == "acd");
  call.entries = {entry("a", 5), entry("b", 5)};
  call.entries[1].cannot_reach = {"a"};  // as if that were behind NAT
  call.ended = {"c", "d"};
  CHECK(outcome(call) == "b");
}

TEST_CASE("after newcomers have failed to complete a step, the next generation has none") {
  RollCall call{.previous = generation_of("ab"), .entries = {entry("a", 5), entry("b", 5), entry("x", 0)}};
  call.previous = call.decide({}).value();
  call.entries = {entry("a", 5), entry("b", 5), entry("x", 5), entry("y", 0)};
  CHECK(outcome(call) == "ab");
  CHECK(outcome(call, {.min_ranks = 3}) == "abxy");
  SECTION("a step admits them") {
    call.entries[0].step = 6;
    CHECK(outcome(call) == "abxy");
  }
  SECTION("so does the end of another rank") {
    call.ended = {"a"};
    CHECK(outcome(call) == "bxy");
    call.ended = {"a", "b"};
    CHECK(outcome(call) == "xy");
  }
  SECTION("it takes only one generation") {
    call.previous = call.decide({}).value();
    CHECK(outcome(call) == "abxy");
  }
}

TEST_CASE("a majority does not wait for a rank whose host has been silent and is still unreachable") {
  RollCall call{.previous = generation_of("abcd"),
                .entries = {entry("a", 5), entry("b", 5), entry("c", 5)},
                .unreachable = {"d"},
                .silent = {"d"},
                .since_first_rank = Seconds(1)};
  CHECK(outcome(call) == "abc");
  SECTION("a host that is back is waited for") {
    call.unreachable.clear();
  }
  SECTION("so is one that has only missed a probe") {
    call.silent.clear();
  }
  SECTION("so is a slow rank beside the silent one") {
    call.previous = generation_of("abcde");
  }
  SECTION("half of the ranks wait for the other half, even with a newcomer") {
    call.entries.back() = entry("x", 0);
    call.unreachable = call.silent = {"c", "d"};
  }
  SECTION("answers from two sides are no majority") {
    call.entries.back().reaches_first = false;
  }
  CHECK(outcome(call) == "wait");
}

TEST_CASE("newcomers begin alone only if the last generation has ended, or is silent for five minutes") {
  RollCall call{
      .previous = generation_of("ab"), .entries = {entry("x", 0)}, .ended = {"a"}, .waited = Seconds(299)};
  CHECK(outcome(call) == "wait");
  call.waited = Seconds(300);
  CHECK(outcome(call) == "x");
  call.last_sign_of_life["b"] = Seconds(1);
  CHECK(outcome(call) == "wait");
  call.waited = Seconds(1);
  call.ended.insert("b");
  CHECK(outcome(call) == "x");
  CHECK(outcome(call, {.expected_ranks = 2}) == "wait");
  call.waited = Seconds(10);
  CHECK(outcome(call, {.expected_ranks = 2}) == "x");
}

TEST_CASE("after a partition the larger side goes on, if it has a rank of the last generation") {
  RollCall call{.previous = generation_of("abcd"),
                .entries = {entry("a", 6), entry("b", 5, false), entry("c", 5, false), entry("d", 5, false)}};
  CHECK(outcome(call) == "bcd");
  call.entries[1].reaches_first = true;
  CHECK(outcome(call) == "ab");
  CHECK(outcome(call, {.min_ranks = 3}) == "-");
  call.reaches_all = true;  // it has healed
  CHECK(outcome(call, {.min_ranks = 3}) == "abcd");
  CHECK(outcome({.previous = generation_of("a"),
                 .entries = {entry("x", 5), entry("y", 5), entry("a", 5, false)}}) == "a");
  CHECK(outcome({.previous = generation_of("a"), .entries = {entry("x", 5), entry("a", 5)}}) == "ax");
}

TEST_CASE("whatever a process has seen, it proposes a valid generation") {
  base::Random random(1);
  std::size_t decided = 0;
  for (int trial = 0; trial < amount(5'000, 100'000); ++trial) {
    const Rules rules{.min_ranks = static_cast<Rank>(1 + random.below(2)),
                      .max_ranks = static_cast<Rank>(2 * random.below(3))};
    RollCall call{.previous = generation_of(std::string_view("abcde").substr(0, 1 + random.below(5)))};
    for (Entry& rank : std::span(call.previous.ranks).subspan(1)) rank.is_newcomer = random.below(3) == 0;
    std::string names = "abcdexyz";
    for (std::size_t i = names.size(); i-- > 1;) std::swap(names[i], names[random.below(i + 1)]);
    // Events come in a random order, and the process looks after each.
    for (const char letter : names) {
      const std::string name(1, letter);
      if (random.below(4) > 0) call.entries.push_back(entry(name, random.below(3), random.below(3) > 0));
      if (!call.entries.empty() && random.below(4) == 0) {
        const std::string& other = call.previous.ranks[random.below(call.previous.ranks.size())].name;
        if (other != call.entries.back().name) call.entries.back().cannot_reach.push_back(other);
      }
      if (random.below(4) == 0) call.ended.insert(name);
      if (random.below(2) == 0) call.silent.insert(name);
      if (random.below(2) == 0) call.unreachable.insert(name);
      const Seconds passed(random.below(3) == 0 ? static_cast<double>(random.below(200)) : 0);
      call.waited += passed;
      if (call.since_first_rank) *call.since_first_rank += passed;
      if (!call.since_first_rank && !call.entries.empty() && call.previous.rank_of(call.entries.back().name))
        call.since_first_rank = Seconds(0);
      const auto decision = call.is_over(rules) ? call.decide(rules) : std::nullopt;
      if (!decision) continue;
      ++decided;
      const std::vector<Entry>& ranks = decision->ranks;
      const auto is_old = [&](const Entry& each) { return call.previous.rank_of(each.name).has_value(); };
      const auto has_ended = [&](const Entry& each) { return call.ended.contains(each.name); };
      const bool old_one_cannot_go_on = std::ranges::any_of(ranks, is_old) ||
                                        std::ranges::any_of(decision->spares, is_old) ||
                                        std::ranges::all_of(call.previous.ranks, has_ended);
      const bool is_valid = (old_one_cannot_go_on || call.waited >= rules.max_wait) &&
                            std::ranges::none_of(ranks, has_ended) && std::ssize(ranks) >= rules.min_ranks &&
                            (rules.max_ranks == 0 || std::ssize(ranks) <= rules.max_ranks) &&
                            ranks.front().step == std::ranges::max(ranks, {}, &Entry::step).step;
      if (!is_valid) FAIL(fmt::format("trial {}: {}", trial, decision->encode()));
    }
  }
  CHECK(decided > 5'000);
}

TEST_CASE("a live run keeps its state, and otherwise the newest state gives the run its ID") {
  const auto with_run = [](const char* name, std::uint64_t step, std::uint64_t run_id) {
    Entry made = entry(name, step);
    made.run_id = run_id;
    return made;
  };
  const auto steps_and_run = [](const RollCall& call) {
    const Decision decision = call.decide({}).value();
    std::string text;
    for (const Entry& each : decision.ranks) text += fmt::format("{}{} ", each.name, each.step);
    return text + std::to_string(decision.run_id);
  };
  RollCall call{
      .previous = generation_of("a"),
      .entries = {with_run("a", 5, 7), with_run("x", 90, 8), with_run("y", 80, 0), with_run("z", 0, 8)}};
  call.previous.run_id = 7;
  CHECK(steps_and_run(call) == "a5 y0 z0 7");
  call.entries.push_back(with_run("w", 6, 7));
  CHECK(steps_and_run(call) == "w6 a5 y0 z0 7");
  call.ended = {"a"};
  CHECK(steps_and_run(call) == "w6 y0 z0 7");
  call.ended = {"a", "w"};
  CHECK(steps_and_run(call) == "x90 y0 z0 8");
  call.ended = {"a", "w", "x"};
  CHECK(steps_and_run(call) == "y80 z0 7");
  call.previous.kind = Decision::Kind::complete;
  CHECK(steps_and_run(call) == "y80 z0 0");
}

TEST_CASE("a newcomer hands on the lineage only after a step with the other ranks") {
  const std::uint64_t step = GENERATE(0U, 1U);
  RollCall call{.previous = generation_of("ax"), .entries = {entry("x", step)}};
  call.previous.lineage = 5;
  CHECK(call.decide({})->lineage == 5);
  call.previous.ranks[1].is_newcomer = true;
  CHECK(call.decide({})->lineage == (step > 0 ? 5 : 0));
}

TEST_CASE("entries and decisions survive their encoding") {
  const Entry first{.name = net::make_token(),
                    .control = {1, 2},
                    .group = {3, 4},
                    .is_open = false,
                    .step = 5,
                    .run_id = ~0ULL};
  const Decision decision{.kind = Decision::Kind::generation,
                          .token = net::make_token(),
                          .run_id = 6,
                          .lineage = 7,
                          .ancestors = {8, 9},
                          .ranks = {first}};
  const Decision decoded = Decision::decode(decision.encode());
  CHECK(decoded.encode() == decision.encode());
  CHECK((decoded.ranks.front().group.loopback == 4 && decoded.ranks.front().run_id == ~0ULL));
}

TEST_CASE("a decision follows only those that it descends from, also within a lineage") {
  const auto after = [](const Decision& earlier) {
    return Decision{.token = net::make_token(), .lineage = 7, .ancestors = earlier.ancestors_of_next()};
  };
  const Decision first = after({});
  const Decision second = after(first);
  CHECK(after(after(second)).may_follow(second));
  CHECK_FALSE(after(after(first)).may_follow(second));
}

TEST_CASE("values of other programs or versions are refused") {
  for (const char* const value :
       {"", "x", "{}", R"({"kind":1,"token":"GET /","run":1,"identity":"","ranks":[],"spares":[]})"}) {
    CHECK_THROWS_AS(Entry::decode(value), InvalidArgument);
    CHECK_THROWS_AS(Decision::decode(value), InvalidArgument);
  }
}
