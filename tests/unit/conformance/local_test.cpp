#include <fmt/format.h>
#include <fmt/ranges.h>

#include <mutex>
#include <string>
#include <vector>

#include "base/random.hpp"
#include "support/amount.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "unit/conformance/cases.hpp"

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

TEST_CASE("every collective, algorithm, type and operator gives the bits of the reference") {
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

TEST_CASE("collectives over TCP give the bits of the reference") {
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

TEST_CASE("shared-memory collectives give the bits of the reference, for all buffers and chunk sizes") {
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

TEST_CASE("random calls give the bits of the reference") {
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

TEST_CASE("collectives over several nodes give the bits of the reference") {
  const std::vector<std::vector<std::int32_t>> layouts{{0, 0, 2, 2},
                                                       {0, 0, 2, 2, 4, 4},
                                                       {0, 0, 0, 0, 4, 4, 4, 4},
                                                       {0, 0, 0, 0, 4, 4, 4, 4, 8, 8, 8, 8},
                                                       {0, 0, 2, 2, 4, 4, 6, 6, 8, 8},
                                                       {0, 1, 2},
                                                       {0, 0, 0, 3},
                                                       {0, 0, 0, 0, 0, 5, 5, 5},
                                                       {0, 0, 0, 3, 3, 3},
                                                       {0, 1, 0, 1}};
  std::size_t run = 0;
  std::size_t jobs = 0;
  for (const auto& nodes : layouts) {
    for (std::uint64_t group = 1; group <= amount(1U, 3U); ++group) {
      base::Random random(group, 13);
      auto options = options_of(random);
      options.shared_memory = true;
      options.thresholds = all_thresholds()[jobs++ % all_thresholds().size()];
      options.nodes = nodes;
      options.core.shm_chunk_bytes = 4096;
      const auto ranks = static_cast<Rank>(nodes.size());
      std::vector<Case> cases;
      for (std::uint64_t i = 0; i < amount(24U, 40U); ++i) {
        cases.push_back(random_node_case(group * 5000 + i, ranks));
        // Most of these calls use the hierarchical backend, some with several segments.
        if (i % 2 == 0) cases.back().collective = schedule::Collective::allreduce;
        if (i == 0 && group == 1) cases.back().count = ranks <= 4 || is_long_test() ? 600'001 : 60'001;
      }
      const auto problems = problems_of(ranks, options, cases);
      INFO(fmt::format("nodes {}: {}", fmt::join(nodes, ","), fmt::join(problems, "\n")));
      CHECK(problems.empty());
      run += cases.size();
    }
  }
  fmt::print("differential test over nodes: {} random cases run\n", run);
}
