// Tests the fast path of short blocking calls in shared memory, and its handover to SharedMemoryOperation.
#include "collectives/shm/short_call.hpp"

#include <array>
#include <chrono>
#include <latch>
#include <numeric>
#include <thread>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "collectives/communicator/state.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;
using schedule::Collective;

namespace {

/// Makes a blocking call, or starts an asynchronous one and waits for it.
void run_in_place(Communicator& world, Collective collective, std::span<int> data, Rank root, bool blocks) {
  const collectives::Call call{.collective = collective,
                               .input = data.data(),
                               .output = data.data(),
                               .count = data.size(),
                               .type = DType::i32,
                               .root = schedule::properties_of(collective).rooted ? root : 0};
  if (blocks) return collectives::state_of(world).run(call);
  collectives::ProgressEngine::wait(*collectives::state_of(world).start(call));
}

}  // namespace

TEST_CASE("short calls are right if each rank blocks, starts the call asynchronously or is late, at random",
          "[slow][real-time]") {
  // The counts are at both sides of the sizes of the flag's cache line, of the prefetch, and of a slot.
  constexpr std::array<std::size_t, 8> counts{0, 1, 12, 13, 512, 513, 2048, 2049};
  constexpr std::array kinds{Collective::allreduce, Collective::reduce, Collective::broadcast};
  LocalOptions options{.shared_memory = true};
  options.core.timeout = Seconds(60);
  options.core.shm_chunk_bytes = GENERATE(4096U, 65536U);  // smaller or larger than a slot
  for (const Rank ranks : {2, 3, 5}) {
    run_local(ranks, options, [&](Communicator& world) {
      base::Random common(1);
      base::Random own(2 + static_cast<std::uint64_t>(world.rank()));
      for (int call = 0; call < 400; ++call) {
        std::vector<int> data(counts[common.below(counts.size())]);
        std::iota(data.begin(), data.end(), call + world.rank());
        if (own.below(50) == 0) std::this_thread::sleep_for(std::chrono::milliseconds(2));
        const auto collective = kinds[common.below(kinds.size())];
        const Rank root = call % ranks;
        run_in_place(world, collective, data, root, own.below(3) != 0);
        const bool adds =
            collective == Collective::allreduce || (collective == Collective::reduce && world.rank() == root);
        int expected = call + (collective == Collective::broadcast ? root : world.rank());
        if (adds) expected = ranks * call + ranks * (ranks - 1) / 2;
        for (const int found : data) {
          base::require(found == expected, "call {}: a result is {}, not {}", call, found, expected);
          expected += adds ? ranks : 1;
        }
      }
    });
  }
}

TEST_CASE("a short allreduce completes without spinning if the other rank has arrived, and only then",
          "[real-time]") {
  std::array<int, 2> sums{};
  std::array<bool, 2> completed{};
  std::latch first_has_tried(1);
  run_local(2, {.shared_memory = true}, [&](Communicator& world) {
    collectives::shm::Group& group = *collectives::state_of(world).shm_group();
    const auto rank = static_cast<std::size_t>(world.rank());
    const int contribution = 10 + world.rank();
    const collectives::Call call{
        .input = &contribution, .output = &sums[rank], .count = 1, .type = DType::i32};
    if (rank == 1) first_has_tried.wait();
    completed[rank] = collectives::shm::try_short_call(group, {}, call, collectives::signature_of(call), 0);
    if (rank == 0) first_has_tried.count_down();
  });
  CHECK(completed == std::array{false, true});
  CHECK(sums == std::array{0, 21});
}
