// Tests how the ranks of a large node synchronize and divide their work, with injected caches.
#include <algorithm>
#include <atomic>
#include <memory>
#include <numeric>
#include <set>
#include <thread>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "collectives/shm/arrival_tree.hpp"
#include "collectives/shm/staged_collective.hpp"
#include "collectives/shm/summing_groups.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "support/skip.hpp"

using namespace tutti;
using namespace tutti::collectives;

namespace {

std::vector<std::int32_t> consecutive_caches(Rank ranks, Rank per_cache) {
  std::vector<std::int32_t> caches(static_cast<std::size_t>(ranks));
  for (Rank rank = 0; rank < ranks; ++rank) caches[static_cast<std::size_t>(rank)] = rank / per_cache;
  return caches;
}

/// What the ranks read from each other in an allreduce of fp32 values on 16 caches of 8 ranks, in bytes.
struct Reads {
  std::size_t of_busiest_rank = 0;
  std::size_t across_caches = 0;  ///< data that several ranks of a cache read count once
  std::size_t longest_piece = 0;
};

Reads reads_of_allreduce(std::size_t bytes) {
  constexpr Rank ranks = 128;
  constexpr Rank per_cache = 8;
  const Call call{.count = bytes / sizeof(float)};
  const Rank size = shm::SummingGroups::size_for(consecutive_caches(ranks, per_cache));
  Reads reads;
  for (Rank rank = 0; rank < ranks; ++rank) {
    const shm::StagedCollective chunks(call, rank, ranks, 64 << 10, {}, size);
    REQUIRE(chunks.groups() != nullptr);
    std::size_t of_rank = 0;
    for (std::uint64_t chunk = 0; chunk < chunks.count(); ++chunk) {
      const std::size_t slice = chunks.groups()->slice(rank, chunks.part(chunk, call.count).count).count;
      const std::size_t piece = chunks.result_of(rank, chunk).count;
      reads.longest_piece = std::max(reads.longest_piece, piece * sizeof(float));
      for (Rank other = 0; other < ranks; ++other) {
        if (other == rank) continue;
        const std::size_t sums = (chunks.reads_from(other, chunk) ? slice : 0) +
                                 (chunks.groups()->have_same_slice(rank, other) ? piece : 0);
        const std::size_t result = chunks.result_of(other, chunk).count;
        of_rank += (sums + result) * sizeof(float);
        if (other / per_cache != rank / per_cache)
          reads.across_caches += (sums + (rank % per_cache == 0 ? result : 0)) * sizeof(float);
      }
    }
    reads.of_busiest_rank = std::max(reads.of_busiest_rank, of_rank);
  }
  return reads;
}

}  // namespace

TEST_CASE("the last rank to arrive releases all, in any order and with any caches") {
  const Rank ranks = GENERATE(9, 16, 17, 65, 128);
  const std::uint64_t cache_count = GENERATE(1U, 3U, 16U, 1000U);
  base::Random random(static_cast<std::uint64_t>(ranks), cache_count);
  const auto count = static_cast<std::size_t>(ranks);
  std::vector<std::int32_t> caches(count);
  for (std::int32_t& cache : caches) cache = static_cast<std::int32_t>(random.below(cache_count)) - 1;
  std::vector<shm::Control> memory(count);
  std::vector<shm::Control*> controls(count);
  std::iota(controls.begin(), controls.end(), memory.data());
  std::vector<shm::ArrivalTree> trees;
  trees.reserve(count);
  for (Rank rank = 0; rank < ranks; ++rank) trees.emplace_back(rank, caches, controls);
  for (std::uint64_t operation = 0; operation < 6; ++operation) {
    std::ranges::shuffle(trees, random);
    const std::uint64_t hash = random();
    const std::uint64_t other_hash = operation % 2 == 0 ? hash : random();
    const std::size_t dissenters = 1 + random.below(count - 1);
    std::size_t early_releases = 0;
    for (std::size_t i = 0; i < count; ++i) {
      early_releases += trees[i].release().operation - operation;
      trees[i].arrive(operation, i < dissenters ? other_hash : hash);
    }
    CHECK(early_releases == 0);
    CHECK(trees[0].release().operation == operation + 1);
    CHECK(trees[0].is_unanimous(hash) == (hash == other_hash));
    CHECK(trees[0].is_unanimous(other_hash) == (hash == other_hash));
  }
}

TEST_CASE("a barrier of 128 ranks touches few cache lines, and most of them within a cache") {
  std::vector<std::int32_t> caches = consecutive_caches(128, 8);
  if (GENERATE(false, true)) std::ranges::shuffle(caches, base::Random(1, 1));
  std::set<std::pair<Rank, std::uint64_t>> counters;
  std::set<std::pair<Rank, std::int32_t>> leaves;
  for (Rank rank = 0; rank < 128; ++rank) {
    const auto path = shm::ArrivalTree::path_of(rank, caches);
    leaves.emplace(path.front().number, caches[static_cast<std::size_t>(rank)]);
    for (const auto& [number, members] : path) counters.emplace(number, members);
  }
  std::uint64_t lines = 128;  // each rank reads the release
  for (const auto& [number, members] : counters) lines += members;
  CHECK(lines == 274);
  CHECK(leaves.size() == 16);
}

TEST_CASE("an allreduce of 128 ranks reads little, and little of that crosses the caches") {
  CHECK(reads_of_allreduce(16 << 10).of_busiest_rank <= 44 << 10);
  constexpr std::size_t bytes = 1 << 20;
  const Reads reads = reads_of_allreduce(bytes);
  CHECK(reads.across_caches == 30 * bytes);
  CHECK(reads.longest_piece == 3584);
}

TEST_CASE("in a broadcast, ranks wait only for the counter of the root") {
  const Call call{.collective = schedule::Collective::broadcast, .count = 1 << 20, .root = 5};
  std::size_t counters = 0;
  for (Rank rank = 0; rank < 128; ++rank) {
    const shm::StagedCollective chunks(call, rank, 128, 64 << 10, {}, 8);
    // A rank that writes waits until all others have consumed an earlier chunk.
    for (Rank other = 0; other < 128; ++other)
      counters += other != rank && (chunks.writes() || chunks.reads_from(other, 0)) ? 1U : 0U;
  }
  CHECK(counters == 254);
}

TEST_CASE("ranks add in the largest aligned groups that share a cache") {
  const auto size = [](Rank ranks, Rank per_cache) {
    return shm::SummingGroups::size_for(consecutive_caches(ranks, per_cache));
  };
  CHECK(size(128, 8) == 8);
  CHECK(size(96, 12) == 4);
  CHECK(size(128, 64) == 16);
  CHECK(size(56, 56) == 8);
  CHECK(size(127, 8) == 1);
  CHECK(size(16, 1) == 1);
  CHECK(size(128, 1) == 16);
  CHECK(size(16, 16) == 1);
  CHECK(size(8, 4) == 1);
}

TEST_CASE("on a large node, a mismatch is an error on every rank and changes no output", "[real-time]") {
  const std::size_t count = GENERATE(1U, 5000U);
  const Rank dissenters = GENERATE(1, 6);
  const auto errors = run_local_catching(
      12, {.shared_memory = true, .caches = consecutive_caches(12, 4)}, [&](Communicator& world) {
        const std::vector<float> input(count, 1.0F);
        std::vector<float> output(count);
        try {
          world.allreduce(input, output, world.rank() >= 12 - dissenters ? Op::max : Op::sum);
        } catch (const MismatchError&) {
          base::require(output == std::vector<float>(count), "the output has changed");
          throw;
        }
      });
  for (const auto& error : errors)
    CHECK_THAT(text_of(error), ContainsSubstring("max") && ContainsSubstring("sum"));
}

TEST_CASE("on a large node, a rank that is busy after an asynchronous call delays nobody", "[real-time]") {
  std::atomic<Rank> finished = 0;
  run_local(10, {.shared_memory = true}, [&](Communicator& world) {
    std::vector<int> sum{1};
    Work work = world.allreduce_async(sum, Op::sum);
    while (world.rank() != 3 && finished == 0) std::this_thread::sleep_for(Seconds(1e-3));
    work.wait();
    ++finished;
    base::require(sum[0] == 10, "the sum is {}", sum[0]);
  });
  CHECK(finished == 10);
}

TEST_CASE("on a large node, a timeout names the rank that is missing") {
  skip_in_real_time();
  LocalOptions options{.shared_memory = true};
  options.core.timeout = Seconds(0.3);
  const auto errors = run_local_catching(10, options, [](Communicator& world) {
    world.rank() == 7 ? std::this_thread::sleep_for(Seconds(1)) : world.barrier();
  });
  CHECK_THAT(text_of(errors[0]), ContainsSubstring("waits for rank 7"));
}
