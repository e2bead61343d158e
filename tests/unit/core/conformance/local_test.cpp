#include <fmt/format.h>
#include <fmt/ranges.h>

#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "collectives/communicator/state.hpp"
#include "support/amount.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "support/shapes.hpp"
#include "unit/core/conformance/cases.hpp"

using namespace tutti;
using namespace tutti::conformance;

namespace {

/// Runs cases on in-process ranks. Returns the first problems of all ranks.
std::vector<std::string> problems_of(Rank ranks, const LocalOptions& options,
                                     const std::vector<Case>& cases) {
  std::mutex mutex;
  std::vector<std::string> problems;
  try {
    run_local(ranks, options, [&](Communicator& world) {
      for (const Case& test : cases) {
        const std::string problem = run_case(world, test);
        const std::scoped_lock lock(mutex);
        if (!problem.empty() && problems.size() < 5) problems.push_back(problem);
      }
    });
  } catch (const std::exception& error) {
    problems.emplace_back(error.what());
  }
  return problems;
}

LocalOptions options_of(base::Random& random) {
  LocalOptions options;
  options.protocol = random.below(2) == 0 ? Protocol::eager : Protocol::rendezvous;
  options.background_thread = random.below(3) == 0;
  options.faults.delay_turns = random.below(2) == 0 ? 0 : 3;
  options.faults.seed = random();
  if (random.below(4) == 0) options.link = base::parse_link("10gbit,20us,jitter=50us,burst=4K", "link");
  constexpr std::uint64_t sizes[] = {64, 1000, 4096, 1 << 20};
  options.core.segment_bytes = sizes[random.below(4)];
  options.core.segments_in_flight = static_cast<std::uint32_t>(1 + random.below(4));
  options.core.timeout = Seconds(600);
  return options;
}

}  // namespace

TEST_CASE("every collective, algorithm, type and operator gives the bits of the reference", "[real-time]") {
  for (const Rank ranks : {1, 2, 3, 4, 5, 6, 7, 8, 9, 12, 16}) {
    if (ranks > 8 && !is_long_test()) continue;
    for (const auto protocol : {Protocol::eager, Protocol::rendezvous}) {
      // Short tests use both protocols only for small rank counts.
      if (ranks > 5 && !is_long_test() && (protocol == Protocol::eager) != (ranks % 2 == 0)) continue;
      LocalOptions options{.protocol = protocol};
      options.core.segment_bytes = 2048;
      options.core.timeout = Seconds(600);
      const auto problems = problems_of(ranks, options, systematic_cases(ranks));
      INFO(fmt::format("{}", fmt::join(problems, "\n")));
      CHECK(problems.empty());
    }
  }
}

TEST_CASE("collectives over TCP give the bits of the reference", "[real-time]") {
  for (const Rank ranks : {2, 3, 5, 8}) {
    for (const std::vector<std::int32_t>& nodes : {{}, std::vector<std::int32_t>{0, 0, 1, 2, 1, 1, 0, 2}}) {
      LocalOptions options{.tcp = true, .nodes = nodes, .background_thread = ranks % 2 == 0};
      options.core.segment_bytes = 2048;
      options.core.timeout = Seconds(600);
      const auto problems = problems_of(ranks, options, systematic_cases(ranks));
      INFO(fmt::format("{}", fmt::join(problems, "\n")));
      CHECK(problems.empty());
    }
  }
}

TEST_CASE("shared-memory collectives give the bits of the reference, for all buffers and chunk sizes",
          "[real-time]") {
  std::size_t run = 0;
  for (std::uint64_t group = 1; group <= amount(18U, 40U); ++group) {
    base::Random random(group, 12);
    // Two ranks have methods of their own, so the first groups have two, with each set of thresholds.
    const auto ranks = static_cast<Rank>(group <= all_thresholds().size() ? 2 : 2 + random.below(9));
    auto options = options_of(random);
    options.shared_memory = true;
    options.thresholds = all_thresholds()[group % all_thresholds().size()];
    options.core.shm_chunk_bytes = random.below(2) == 0 ? 4096 : 16384;
    std::vector<Case> cases;
    for (std::uint64_t i = 0; i < 50; ++i) cases.push_back(random_node_case(group * 1000 + i, ranks));
    const auto problems = problems_of(ranks, options, cases);
    INFO(fmt::format("group {}: {}", group, fmt::join(problems, "\n")));
    CHECK(problems.empty());
    run += cases.size();
  }
  fmt::print("differential test in shared memory: {} random cases run\n", run);
}

TEST_CASE("random calls on a node with many ranks give the bits of the reference, whatever its caches",
          "[real-time]") {
  // The number of ranks, and of those that share a cache. Group counts that are no power of two are folded.
  const std::vector<std::pair<Rank, Rank>> nodes{{12, 4}, {10, 2},  {9, 3},  {24, 8}, {32, 32},
                                                 {20, 4}, {28, 14}, {96, 8}, {128, 8}};
  for (std::size_t n = 0; n < amount(std::size_t{4}, nodes.size()); ++n) {
    const auto [ranks, per_cache] = nodes[n];
    LocalOptions options{.shared_memory = true,
                         .thresholds = all_thresholds()[n % all_thresholds().size()],
                         .background_thread = n == 1};
    options.core.timeout = Seconds(600);
    options.core.shm_chunk_bytes = n % 2 == 0 ? 4096 : 16384;
    for (Rank rank = 0; rank < ranks; ++rank) options.caches.push_back(rank / per_cache);
    std::vector<Case> cases;
    for (std::uint64_t seed = 1000 * n; cases.size() < (ranks > 32 ? 12 : amount(25U, 200U)); ++seed) {
      const Case test = random_node_case(seed, ranks);
      const bool adds_in_groups = test.collective == schedule::Collective::allreduce ||
                                  test.collective == schedule::Collective::reduce;
      if (adds_in_groups || (seed % 8 == 0 && ranks <= 32)) cases.push_back(test);
    }
    const auto problems = problems_of(ranks, options, cases);
    INFO(fmt::format("{} ranks: {}", ranks, fmt::join(problems, "\n")));
    CHECK(problems.empty());
  }
}

TEST_CASE("random calls give the bits of the reference", "[real-time]") {
  std::size_t run = 0;
  for (std::uint64_t group = 1; group <= amount(20U, 60U); ++group) {
    base::Random random(group, 11);
    const auto ranks = static_cast<Rank>(1 + random.below(9));
    const auto options = options_of(random);
    std::vector<Case> cases;
    for (std::uint64_t i = 0; i < 50; ++i) cases.push_back(random_case(group * 1000 + i, ranks));
    const auto problems = problems_of(ranks, options, cases);
    INFO(fmt::format("group {}: {}", group, fmt::join(problems, "\n")));
    CHECK(problems.empty());
    run += cases.size();
  }
  fmt::print("differential test: {} random cases run\n", run);
}

TEST_CASE("collectives in every shape give the bits of the reference, with and without shared memory",
          "[real-time]") {
  std::vector<std::string_view> shapes(std::begin(small_shapes), std::end(small_shapes));
  shapes.insert(shapes.end(), {"a1 a2 a3", "a1:4 a2:4 a3:4", "a1:2 a2:2 a3:2 a4:2 a5:2", "a1:5 a2:3"});
  if (is_long_test())
    shapes.insert(shapes.end(), {"a1:48 a2:40", "a1:3 a2:4 a3:5 b1:4 b2:3 c1:6 c2:3 c3:3 c4:3"});
  std::size_t run = 0;
  std::size_t jobs = 0;
  for (const std::string_view text : shapes) {
    const Shape shape(text);
    for (std::uint64_t group = 1; group <= amount(2U, 6U); ++group) {
      base::Random random(++jobs, 13);
      auto options = options_of(random);
      options.shared_memory = group % 2 == 1;
      options.thresholds = all_thresholds()[jobs % all_thresholds().size()];
      options.nodes = shape.nodes;
      options.sites = shape.sites;
      options.core.shm_chunk_bytes = 4096;
      options.core.segment_bytes = std::max<std::uint64_t>(options.core.segment_bytes, 4096);
      std::vector<Case> cases;
      for (std::uint64_t i = 0; i < amount(20U, 40U); ++i)
        cases.push_back(random_node_case(jobs * 5000 + i, shape.ranks()));
      // The first calls have several parts, of which the last is shorter.
      for (std::size_t i = 0; i < amount(1U, 5U); ++i) {
        Case& test = cases[i];
        test.collective = schedule::backend_collectives[(jobs + i) % 5];
        test.uneven = test.collective == schedule::Collective::allgather && test.seed % 2 == 0;
        test.prescale = 1;
        test.canonical_order = false;
        const bool has_blocks = schedule::is_by_rank(test.collective);
        test.count = (has_blocks ? 2'300'000 / shape.nodes.size() : 1'200'000) / size_of(test.type) + 1;
      }
      const auto problems = problems_of(shape.ranks(), options, cases);
      INFO(fmt::format("{}: {}", text, fmt::join(problems, "\n")));
      CHECK(problems.empty());
      run += cases.size();
    }
  }
  fmt::print("differential test over nodes: {} random cases run\n", run);
}

TEST_CASE("a subgroup has levels of its own, by its own rank numbers", "[real-time]") {
  run_on(Shape("a1:3 a2:3 b1:2 b2:3"), [](Communicator& world) {
    // The first subgroup has the ranks in reverse order, and the second has every other one.
    for (const int stride : {1, 2}) {
      Communicator group = world.split(world.rank() % stride, stride == 1 ? -world.rank() : 0);
      const collectives::Topology& topology = collectives::state_of(group).topology();
      base::require(topology.sites == 2 && topology.inner.size() == 2, "the levels are {}",
                    topology.describe());
      for (std::uint64_t seed = 0; seed < 20; ++seed) {
        Case test = random_node_case(seed, group.size());
        test.exact = false;
        const std::string problem = run_case(group, test);
        base::require(problem.empty(), "{}", problem);
      }
    }
  });
}

TEST_CASE("a large reduce_scatterv, whose owners are balanced, has the bits of the reference",
          "[real-time]") {
  for (const std::string_view text : {"a1 a2 a3 a4", "a1:2 a2 a3:2", "a1:2 a2:2 a3:2"}) {
    const Shape shape(text);
    std::vector<Case> cases;
    for (std::uint64_t seed = 0; seed < amount(1U, 30U); ++seed) {
      constexpr DType types[] = {DType::f32, DType::i64, DType::bf16};
      const DType type = types[seed % 3];
      cases.push_back({.collective = schedule::Collective::reduce_scatter,
                       .type = type,
                       .op = Op::average,
                       .count = 1'100'000 / size_of(type),
                       .prescale = is_floating(type) && seed % 2 == 0 ? 0.375 : 1,
                       .exact = false,
                       .mixed = true,
                       .uneven = true,
                       .seed = seed});
    }
    const auto problems = problems_of(shape.ranks(), shape.options(), cases);
    INFO(fmt::format("{}: {}", text, fmt::join(problems, "\n")));
    CHECK(problems.empty());
  }
}
