#include "methods/policies/policy.hpp"

#include <algorithm>
#include <cmath>
#include <set>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/methods.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::methods;

namespace {

std::vector<Phase> make(std::string_view text, Rank ranks = 4, std::uint64_t steps = 100) {
  return make_phases(text, 0, ranks, steps, 1);
}

/// Returns the policy of the only phase.
template <class P>
P policy(std::string_view text, Rank ranks = 4) {
  std::vector<Phase> phases = make(text, ranks);
  REQUIRE(phases.size() == 1);
  return std::get<P>(phases.front().policy);
}

/// Returns the payload of each of the first steps: - for none, g for gradients, p for parameters.
std::string payloads(std::string_view text, std::uint64_t steps) {
  std::vector<Phase> phases = make(text);
  std::string found;
  for (std::uint64_t step = 0; step < steps; ++step) {
    const auto& lockstep = std::get<LockstepPolicy>(phase_at(phases, step).policy);
    found += lockstep.exchanges_in(step) ? "gp"[static_cast<int>(lockstep.payload)] : '-';
  }
  return found;
}

Rank quorum(std::string_view text, std::uint64_t step, Rank ranks = 4) {
  return policy<QuorumPolicy>(text, ranks).rule({.step = step}, {}).quorum;
}

}  // namespace

TEST_CASE("every option of a method has a meaning, which the listings and docstrings show") {
  for (const Method& method : all_methods()) {
    for (const OptionParser::Option& option : base::all_options(options_reader(method))) {
      CAPTURE(method.name, option.name);
      CHECK(!option.meaning.empty());
    }
  }
}

TEST_CASE("every method can be created by its name, and names are unique") {
  std::set<std::string_view> names;
  for (const Method& method : all_methods()) {
    CHECK(names.insert(method.name).second);
    CHECK_FALSE(method.source.empty());
    for (const Rank ranks : {1, 2, 8}) {
      for (const std::string& spec : specs_of(method)) CHECK_NOTHROW(make(spec, ranks));
    }
  }
}

TEST_CASE("errors name what is wrong with a method's name or options") {
  CHECK_THROWS_WITH(make("bps"), ContainsSubstring("did you mean 'bsp'?") && ContainsSubstring("selsync"));
  CHECK_THROWS_WITH(make("local:perod=3"),
                    ContainsSubstring("no option 'perod'") && ContainsSubstring("did you mean 'period'?"));
  CHECK_THROWS_WITH(make("local:period=0"), ContainsSubstring("from 1 to"));
  CHECK_THROWS_WITH(make("backup:backup=4"), ContainsSubstring("from 0 to 3"));
  CHECK_THROWS_WITH(make("backup:deadline=-1"), ContainsSubstring("deadline='-1'"));
  CHECK_THROWS_WITH(make("async:quorum=5"), ContainsSubstring("from 1 to 4"));
  CHECK_THROWS_WITH(make("easgd:alpha=0"), ContainsSubstring("alpha"));
  CHECK_THROWS_WITH(make("local:optimizer-state=lose"), ContainsSubstring("keep or average or reset"));
  // Options without an effect are refused.
  for (const char* idle :
       {"bsp:optimizer-state=reset", "selsync:payload=gradient:optimizer-state=reset", "gossip:period=4",
        "shadow:rate=1", "shadow:merge=easgd:block=0.5", "cutoff:min-fraction=1",
        "cutoff:predictor=kalman:deviations=2", "registry:address=host:1:alpha=1", "registry:secret=file"}) {
    INFO(idle);
    CHECK_THROWS_WITH(make(idle), ContainsSubstring("no option"));
  }
}

TEST_CASE("shadow averages when half of the ranks have new steps, and without staleness when all have") {
  CHECK(policy<BackgroundPolicy>("shadow", 8).quorum == 4);
  CHECK(policy<BackgroundPolicy>("shadow", 3).quorum == 2);
  CHECK(policy<BackgroundPolicy>("shadow:max-staleness=0", 8).quorum == 8);
}

TEST_CASE("methods with a fixed period communicate in the right steps") {
  CHECK(payloads("bsp", 3) == "ggg");
  CHECK(payloads("bsp:payload=parameters", 3) == "ppp");
  CHECK(payloads("local:period=3", 7) == "--p--p-");
  CHECK(payloads("local:period=2:warmup=3", 7) == "ggg-p-p");
  CHECK(payloads("easgd:period=4", 8) == "---p---p");
}

TEST_CASE("selsync averages parameters while gradients change, and at least every max-interval steps") {
  const auto method = policy<LockstepPolicy>("selsync:window=3:delta=0.5:smoothing=1");
  const std::vector<float> small(10, 1.0F);
  const std::vector<float> large(10, 3.0F);
  std::string votes;
  for (const auto* gradient : {&small, &small, &small, &small, &small, &large, &large, &small})
    votes += method.vote(*gradient) ? 'v' : '-';
  CHECK(votes == "vvv--v-v");
  // A new run has no history.
  CHECK(policy<LockstepPolicy>("selsync:window=3:delta=0.5:smoothing=1").vote(small));
  CHECK(method.payload == Payload::parameters);
  CHECK(method.exchanges({.vote = true}));
  CHECK_FALSE(method.exchanges({.vote = false}));
  const auto bounded = policy<LockstepPolicy>("selsync:max-interval=2");
  std::string met;
  for (int i = 0; i < 7; ++i) met += bounded.exchanges({}) ? 'p' : '-';
  CHECK(met == "--p--p-");
}

TEST_CASE("what selsync remembers is in its state") {
  auto first = make("selsync:window=3:delta=0.5:smoothing=1");
  const std::vector<float> gradient(10, 1.0F);
  for (int i = 0; i < 3; ++i) std::get<LockstepPolicy>(first.front().policy).vote(gradient);
  auto second = make("selsync:window=3:delta=0.5:smoothing=1");
  const auto from = std::get<LockstepPolicy>(first.front().policy).vote_state;
  const auto to = std::get<LockstepPolicy>(second.front().policy).vote_state;
  REQUIRE(from.size() == 1);
  std::ranges::copy(from[0].values, to[0].values.begin());
  CHECK_FALSE(std::get<LockstepPolicy>(second.front().policy).vote(gradient));
}

TEST_CASE("quorums rise or fall over a run, as configured") {
  CHECK(quorum("backup:backup=1", 50) == 3);
  CHECK(quorum("async", 50) == 2);
  CHECK(quorum("async:quorum=1", 50) == 1);
  CHECK(quorum("smooth-switch", 0) == 1);
  CHECK(quorum("smooth-switch", 99) == 4);
  CHECK(quorum("smooth-switch:reverse=on", 0) == 4);
  CHECK(quorum("smooth-switch:reverse=on", 99) == 1);
  CHECK(quorum("smooth-switch:initial-quorum=2:every=10", 15) == 3);
}

TEST_CASE("with policy=elastic or greedy, sync-switch does not wait for ranks that are slow for a while") {
  const auto progress = [](double last_duration, double elapsed) {
    return RankProgress{.last_duration = Seconds(last_duration), .elapsed = Seconds(elapsed)};
  };
  const std::vector<RankProgress> even{progress(1, 0.5), progress(1.1, 0), progress(0.9, 1), progress(1, 1)};
  const std::vector<RankProgress> slow{progress(1, 0.5), progress(1.1, 0), progress(0.9, 3), progress(1, 1)};
  const auto elastic = policy<QuorumPolicy>("sync-switch:switch-at=0.03:policy=elastic").rule;
  CHECK(elastic({}, even).quorum > 4);
  CHECK(elastic({}, slow).quorum == 3);
  CHECK(elastic({}, std::vector<RankProgress>(4)).quorum > 4);  // there are no measurements yet
  CHECK(elastic({}, even).quorum == 1);                         // three of 100 steps were synchronous
  const auto greedy = policy<QuorumPolicy>("sync-switch:switch-at=0.02:policy=greedy").rule;
  CHECK(greedy({}, even).quorum > 4);
  for (int i = 0; i < 5; ++i) CHECK(greedy({}, slow).quorum == 1);
  CHECK(greedy({}, even).quorum > 4);
  CHECK(greedy({}, even).quorum == 1);
  CHECK_THROWS_WITH(make("sync-switch:policy=greedy:reverse=on"), ContainsSubstring("reverse=off"));
}

TEST_CASE("sync-switch changes between synchronous steps and quorum rounds once") {
  const auto phases = make("sync-switch:switch-at=0.3");
  REQUIRE(phases.size() == 2);
  CHECK(has<LockstepPolicy>(phases[0]));
  CHECK(phases[1].first_step == 30);
  CHECK(has<QuorumPolicy>(phases[1]));
  CHECK(has<QuorumPolicy>(make("sync-switch:reverse=on").front()));
}

TEST_CASE("move_towards() moves a replica to the mean, completely or in part") {
  std::vector<float> replica{1, 2, -0.0F};
  const std::vector<float> mean{3, 2, -0.0F};
  workspace::host().move_towards(replica, mean, 0.25F);
  CHECK(replica == std::vector<float>{1.5F, 2, 0});
  workspace::host().move_towards(replica, mean, 1);
  CHECK(replica == mean);
  CHECK(std::signbit(replica[2]));
}

TEST_CASE("outer steps use momentum, and start from the result of the previous one") {
  GlobalModel global_model({.momentum = 0.5F});
  global_model.start(1)[0] = 0;
  std::vector<float> replica{0};
  global_model.merge(replica, std::vector<float>{1});  // moved by 1: u = 1
  CHECK(replica[0] == 1);
  global_model.merge(replica, std::vector<float>{2});  // moved by 1 more: u = 0.5 + 1
  CHECK(replica[0] == 2.5F);
  GlobalModel nesterov({.momentum = 0.5F, .nesterov = true});
  nesterov.start(1)[0] = 0;
  nesterov.merge(replica, std::vector<float>{1});
  CHECK(replica[0] == 1.5F);
  CHECK(nesterov.state().size() == 2);
  // The first outer step starts from the parameters at the end of the warm-up.
  auto late = make("local:warmup=3:outer-lr=0.5");
  REQUIRE(late.size() == 2);
  CHECK(late[1].first_step == 3);
  replica = {10};
  auto& outer = std::get<LockstepPolicy>(late[1].policy).global_model;
  outer.start(1)[0] = replica[0];
  outer.merge(replica, std::vector<float>{12});
  CHECK(replica[0] == 11);
  outer.merge(replica, std::vector<float>{12});
  CHECK(replica[0] == 11.5F);
}

TEST_CASE("with period=2, gossip still uses all rounds of its graph") {
  const auto graph = policy<LockstepPolicy>("gossip:graph=exponential:wait=on:period=2").graph;
  CHECK(graph(2).to != graph(4).to);
}

TEST_CASE("asynchronous gossip connects all ranks even if only every n-th round has members") {
  constexpr Rank ranks = 8;
  for (const std::string name : {"pairs", "pull", "push", "ring", "exponential"}) {
    std::vector<Graph> graphs;
    for (Rank rank = 0; rank < ranks; ++rank) {
      const std::vector<Phase> phases = make_phases("gossip:graph=" + name, rank, ranks, 100, 1);
      graphs.push_back(std::get<BackgroundPolicy>(phases.front().policy).graph);
    }
    for (std::uint64_t stride = 1; stride <= 6; ++stride) {
      for (std::uint64_t first = 1; first <= stride; ++first) {
        INFO(name << ", every " << stride << " rounds from round " << first);
        std::set<Rank> reached{0};
        for (std::uint64_t round = first; round < 32 * stride; round += stride) {
          for (const Rank sender : std::set(reached)) {
            const Peers peers = graphs[static_cast<std::size_t>(sender)](round);
            reached.insert(peers.to.begin(), peers.to.end());
          }
        }
        CHECK(reached.size() == graphs.size());
      }
    }
  }
}

TEST_CASE("the deadline of a round is the median of recent times plus some deviations") {
  const auto rule = policy<QuorumPolicy>("cutoff:window=10").rule;
  std::vector<RankProgress> progress(4);
  CHECK(rule({}, progress).deadline == Seconds(0));
  for (std::uint64_t computed = 1; computed <= 10; ++computed) {
    for (std::size_t rank = 0; rank < 4; ++rank)
      progress[rank] = {.computed = computed, .last_duration = Seconds(rank == 3 ? 0.08 : 0.02)};
    rule({}, progress);
  }
  const RoundLimit limit = rule({}, progress);
  CHECK(limit.deadline.count() == Approx(0.022));
}

TEST_CASE("the deadline of a round allows for the latency to rank 0") {
  for (const Rank ranks : {2, 3, 8}) {
    const auto rule = policy<QuorumPolicy>("cutoff", ranks).rule;
    std::vector<RankProgress> progress(static_cast<std::size_t>(ranks),
                                       {.computed = 1, .last_duration = Seconds(0.001)});
    progress.back().arrival = Seconds(0.006);
    CHECK(rule({}, progress).deadline > Seconds(0.006));
    progress.back().arrival = Seconds(0);  // the distant rank has missed a round
    CHECK(rule({}, progress).deadline > Seconds(0.006));
  }
}
