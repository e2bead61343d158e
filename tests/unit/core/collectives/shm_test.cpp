// Tests collectives in shared memory: symmetric buffers, error messages, and what is left after failures.
#include <array>
#include <atomic>
#include <barrier>
#include <chrono>
#include <mutex>
#include <numeric>
#include <string>
#include <thread>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "collectives/communicator/state.hpp"
#include "collectives/shm/backend.hpp"
#include "collectives/shm/group.hpp"
#include "collectives/shm/operation.hpp"
#include "collectives/shm/staged_collective.hpp"
#include "collectives/shm/symmetric_heap.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "support/skip.hpp"
#include "tutti/communicator.hpp"

using namespace tutti;
using namespace tutti::collectives;

namespace {

LocalOptions sharing(double timeout = 60) {
  LocalOptions options{.shared_memory = true};
  options.core.timeout = Seconds(timeout);
  options.core.shm_chunk_bytes = 4096;
  return options;
}

}  // namespace

TEST_CASE("symmetric buffers are zeroed, visible to all ranks, and can be freed in any order",
          "[real-time]") {
  run_local(3, sharing(), [](Communicator& world) {
    std::vector<Buffer<float>> buffers;
    for (std::size_t i = 0; i < 20; ++i) {
      buffers.push_back(world.allocate<float>(1000 + i));
      const auto zero = [](float x) { return x == 0; };
      base::require(std::all_of(buffers.back().begin(), buffers.back().end(), zero), "not zeroed");
      if (i % 3 == static_cast<std::size_t>(world.rank())) buffers.erase(buffers.begin());
    }
    const Buffer<float> last = world.allocate<float>(100'000);
    for (float& x : last) x = static_cast<float>(world.rank() + 1);
    world.allreduce(last.span(), Op::sum);
    base::require(last[99'999] == 6, "wrong sum {}", last[99'999]);
    base::require(collectives::state_of(world).shm_group() != nullptr, "ranks share no memory");
    const std::byte* peers =
        collectives::state_of(world).shm_group()->heap().peer_address(last.data(), 4, (world.rank() + 1) % 3);
    base::require(*reinterpret_cast<const float*>(peers) == 6, "the peer's buffer reads wrong");
    world.barrier();
  });
}

TEST_CASE("a symmetric offset refers to the same place on every rank, and is 0 outside the heap") {
  const auto memory_factory = transport::make_thread_memory_factory();
  const transport::LocalRank alone{
      .rank = 0, .ranks = 1, .gather = [](const transport::SetupRecord& r) { return std::vector{r}; }};
  shm::SymmetricHeap heap(0, 1);
  std::byte* const first = heap.add(memory_factory->allocate(alone, 8192, 0));
  std::byte* const second = heap.add(memory_factory->allocate(alone, 12288, 0));
  const shm::SymmetricOffset word = heap.offset_of(second + 100, 8000);
  CHECK(word != 0);
  CHECK(heap.at(word, 0) == second + 100);
  CHECK(heap.offset_of(second + 100, 8193) == 0);
  CHECK(heap.offset_of(first - 1, 1) == 0);
  CHECK(heap.offset_of(&heap, 1) == 0);
  heap.release(second);
  CHECK(heap.offset_of(second + 100, 1) == 0);
  CHECK(heap.at(word, 0) == nullptr);
  CHECK(heap.offset_of(first, 4096) != 0);
}

TEST_CASE("chunks cover all elements and fit into a staging buffer") {
  for (const std::size_t count : {1UL, 15UL, 1000UL, 1025UL, 70'001UL}) {
    for (const Rank ranks : {2, 3, 8}) {
      std::vector<float> input(count * static_cast<std::size_t>(ranks), 1.0F);
      std::vector<float> output(count);
      const Call call{.collective = schedule::Collective::reduce_scatter,
                      .input = input.data(),
                      .output = output.data(),
                      .count = count};
      const shm::StagedCollective chunks(call, 0, ranks, 4096, SizeThresholds{});
      std::vector<std::vector<std::byte>> cells(static_cast<std::size_t>(ranks),
                                                std::vector<std::byte>(4096 + 64));
      std::vector<std::byte*> places;
      for (auto& cell : cells) {
        std::fill(cell.begin() + 4096, cell.end(), std::byte{0x5a});
        places.push_back(cell.data());
      }
      std::vector<const void*> scratch(places.size());
      for (std::uint64_t k = 0; k < chunks.count(); ++k) {
        for (Rank r = 0; r < ranks; ++r)
          shm::StagedCollective(call, r, ranks, 4096, {}).stage(k, places[static_cast<std::size_t>(r)]);
        chunks.reduce(k, places, scratch);
      }
      CHECK(std::count(output.begin(), output.end(), static_cast<float>(ranks)) == static_cast<long>(count));
      for (const auto& cell : cells) CHECK(cell[4096] == std::byte{0x5a});
    }
  }
}

TEST_CASE("a rank that does not call the operation is named, with the state of every rank") {
  skip_in_real_time();
  const auto errors = run_local_catching(3, sharing(0.3), [](Communicator& world) {
    std::vector<float> data(5000, 1.0F);
    world.allreduce(data, Op::sum, {.name = "first"});
    if (world.rank() == 1) {
      std::this_thread::sleep_for(std::chrono::seconds(1));
      return;
    }
    world.allreduce(data, Op::sum, {.name = "second"});
  });
  for (const std::size_t rank : {0U, 2U}) {
    CHECK_THAT(text_of(errors[rank]),
               ContainsSubstring("'second'") && ContainsSubstring("rank 1 (in this process)") &&
                   ContainsSubstring("completed operation #") && ContainsSubstring("is in operation #"));
  }
}

TEST_CASE("a mismatch is an error on every rank, in blocking and asynchronous calls") {
  for (const bool async : {false, true}) {
    const auto errors = run_local_catching(4, sharing(20), [async](Communicator& world) {
      std::vector<float> data(world.rank() == 2 ? 300 : 200, 1.0F);
      if (async) {
        world.allreduce_async(data, Op::sum, {.name = "weights"}).wait();
      } else {
        world.allreduce(data, Op::sum, {.name = "weights"});
      }
    });
    for (const auto& error : errors) {
      REQUIRE(error);
      CHECK_THROWS_AS(std::rethrow_exception(error), MismatchError);
      CHECK_THAT(text_of(error),
                 ContainsSubstring("of 300 f32 'weights'") && ContainsSubstring("of 200 f32 'weights'"));
    }
  }
}

TEST_CASE("a mismatch leaves inputs and outputs unchanged, at all sizes and in both kinds of memory",
          "[real-time]") {
  const Rank ranks = GENERATE(2, 3);
  const std::size_t count = GENERATE(1U, 100U, 3000U, 50'000U);
  const bool symmetric = GENERATE(false, true);
  CAPTURE(ranks, count, symmetric);
  LocalOptions options = sharing(20);
  options.thresholds = GENERATE(from_range(all_thresholds()));
  std::barrier allocated(ranks);
  run_local(ranks, options, [&](Communicator& world) {
    const Buffer<int> shared = world.allocate<int>(2 * count);
    allocated.arrive_and_wait();  // otherwise a slow rank gets the error from that call
    std::vector<int> before(2 * count);
    std::iota(before.begin(), before.end(), 1);
    std::vector<int> ordinary(2 * count);
    int* const data = symmetric ? shared.data() : ordinary.data();
    std::ranges::copy(before, data);
    try {
      world.allreduce({data, count, DType::i32}, {data + count, count, DType::i32},
                      world.rank() == 1 ? Op::max : Op::sum);
    } catch (const MismatchError&) {
      return base::require(std::equal(before.begin(), before.end(), data), "the buffers have changed");
    }
    throw std::runtime_error("the mismatch was not reported");
  });
}

TEST_CASE("a late rank fails, and does not write to the symmetric buffer of a rank that has timed out") {
  constexpr std::size_t count = 50'000;
  const std::size_t output = GENERATE_COPY(std::size_t{0}, count);  // in place or not
  const bool to_all = GENERATE(false, true);
  CAPTURE(output, to_all);
  std::barrier both(2);
  std::array<bool, 2> timed_out{};
  LocalOptions options = sharing();
  options.thresholds = GENERATE(from_range(all_thresholds()));
  run_local(2, options, [&](Communicator& world) {
    const Buffer<int> data = world.allocate<int>(2 * count);
    std::ranges::fill(data, 1);
    if (world.rank() == 0) collectives::state_of(world).set_timeout(Seconds(0.05));
    if (world.rank() == 1) both.arrive_and_wait();
    try {
      if (to_all)
        world.allreduce({data.data(), count, DType::i32}, {data.data() + output, count, DType::i32}, Op::sum);
      if (!to_all)
        world.reduce({data.data(), count, DType::i32}, {data.data() + output, count, DType::i32}, Op::sum, 0);
    } catch (const TimeoutError&) {
      timed_out[static_cast<std::size_t>(world.rank())] = true;
    }
    if (world.rank() == 0) both.arrive_and_wait();
    both.arrive_and_wait();
    base::require(std::ranges::all_of(data, [](int x) { return x == 1; }), "the buffer has changed");
  });
  CHECK(timed_out == std::array{true, true});
}

TEST_CASE("many asynchronous calls complete in shared memory, mixed with blocking ones", "[real-time]") {
  for (const bool thread : {false, true}) {
    LocalOptions options = sharing();
    options.background_thread = thread;
    run_local(4, options, [](Communicator& world) {
      std::vector<std::vector<float>> data;
      std::vector<Work> works;
      for (std::size_t i = 0; i < 100; ++i) {
        data.emplace_back(1 + i * 37, static_cast<float>(world.rank()));
        if (i % 10 == 9) {
          world.allreduce(std::span(data[i]), Op::max);
        } else {
          works.push_back(world.allreduce_async(std::span(data[i]), Op::max));
        }
      }
      for (Work& work : works) work.wait();
      for (const auto& part : data) base::require(part.back() == 3 && part.front() == 3, "wrong result");
    });
  }
}

TEST_CASE("allreduce works with small and with large staging buffers", "[real-time]") {
  for (const std::uint64_t cell : {std::uint64_t{4096}, std::uint64_t{1} << 20U}) {
    LocalOptions options = sharing();
    options.core.shm_chunk_bytes = cell;
    run_local(2, options, [](Communicator& world) {
      std::vector<double> data(100'000, 1.5);
      world.allreduce(data, Op::sum);
      base::require(data[99'999] == 3.0, "wrong sum");
    });
  }
}

TEST_CASE("consecutive reductions are correct and keep their inputs, whatever buffers each rank passes",
          "[real-time]") {
  // The counts use slots, whole chunks and slices, whose memory passes from rank to rank between calls.
  constexpr std::array<std::size_t, 6> counts{1, 1000, 1025, 4096, 4097, 33'001};
  LocalOptions options = sharing();
  options.thresholds = GENERATE(from_range(all_thresholds()));
  for (const Rank ranks : {2, 3}) {
    run_local(ranks, options, [&](Communicator& world) {
      const Buffer<int> symmetric = world.allocate<int>(2 * counts.back());
      std::vector<int> ordinary(2 * counts.back());
      base::Random common(1);
      base::Random own(2 + static_cast<std::uint64_t>(world.rank()));
      for (int call = 0; call < 300; ++call) {
        const std::size_t count = counts[common.below(counts.size())];
        const bool to_all = common.below(4) != 0;
        const Rank root = call % ranks;
        const auto memory = [&] { return own.below(5) == 0 ? ordinary.data() : symmetric.data(); };
        int* const in = memory();
        int* const out = own.below(3) == 0 ? in : memory() + count;
        std::iota(in, in + count, call + world.rank());
        if (to_all) world.allreduce({in, count, DType::i32}, {out, count, DType::i32}, Op::sum);
        if (!to_all) world.reduce({in, count, DType::i32}, {out, count, DType::i32}, Op::sum, root);
        const bool receives = to_all || world.rank() == root;
        for (int i = 0; i < static_cast<int>(count); ++i) {
          const int sum = ranks * (call + i) + ranks * (ranks - 1) / 2;
          if (receives) base::require(out[i] == sum, "call {}: sum {} is {}, not {}", call, i, out[i], sum);
          if (in != out)
            base::require(in[i] == call + i + world.rank(), "call {}: input {} changed", call, i);
        }
      }
    });
  }
}

TEST_CASE("operations after a failed one end too, and several operations can be cancelled at once",
          "[slow]") {
  const auto errors = run_local_catching(2, sharing(20), [](Communicator& world) {
    if (world.rank() == 1) return;
    std::vector<float> data(10'000, 1.0F);
    Work first = world.allreduce_async(std::span(data).first(5000), Op::sum);
    Work second = world.allreduce_async(std::span(data).subspan(5000), Op::sum);
    std::string text;
    for (Work* work : {&first, &second}) {
      try {
        work->wait();
      } catch (const PeerLostError& error) {
        text += error.what();
      }
    }
    throw std::runtime_error(text);
  });
  CHECK_FALSE(errors[1]);
  CHECK_THAT(text_of(errors[0]), ContainsSubstring("rank 1 (in this process) destroyed its communicator") &&
                                     ContainsSubstring("an earlier operation failed"));
  for (const bool thread : {false, true}) {
    LocalOptions options = sharing(20);
    options.background_thread = thread;
    const auto thrown = run_local_catching(2, options, [](Communicator& world) {
      std::vector<float> data(300, 1.0F);
      if (world.rank() == 1) {
        std::this_thread::sleep_for(std::chrono::seconds(5));
        return;
      }
      const Work first = world.allreduce_async(std::span(data).first(100), Op::sum);
      const Work second = world.allreduce_async(std::span(data).subspan(100, 100), Op::sum);
      const Work third = world.allreduce_async(std::span(data).subspan(200), Op::sum);
      throw std::runtime_error("on its way");
    });
    CHECK_THAT(text_of(thrown[0]), ContainsSubstring("on its way"));
  }
}

TEST_CASE("an additional call on some ranks is an error, because the other rank has ended") {
  const auto errors = run_local_catching(3, sharing(20), [](Communicator& world) {
    float one = 1;
    world.allreduce(one, Op::sum);
    if (world.rank() != 1) world.allreduce(one, Op::sum);
  });
  CHECK_FALSE(errors[1]);
  for (const std::size_t rank : {0U, 2U})
    CHECK_THAT(text_of(errors[rank]), ContainsSubstring("destroyed its communicator"));
}

TEST_CASE("allocate() refuses too many bytes, and sizes that differ between ranks") {
  const auto errors = run_local_catching(3, sharing(20), [](Communicator& world) {
    bool thrown = false;
    try {
      world.allocate<double>((std::size_t{1} << 61U) + 1);
    } catch (const InvalidArgument&) {
      thrown = true;
    }
    base::require(thrown, "an overflow was accepted");
    world.allocate<float>(world.rank() == 1 ? 100'000 : 25);
  });
  for (const auto& error : errors) CHECK_THAT(text_of(error), ContainsSubstring("400000 bytes on rank 1"));
}

TEST_CASE("memory that all ranks have freed can be used by the next allocation", "[real-time]") {
  run_local(3, sharing(), [](Communicator& world) {
    const std::byte* old = nullptr;
    {
      const auto buffer = world.allocate<float>(1000);
      old = reinterpret_cast<const std::byte*>(buffer.data());
    }
    const auto next = world.allocate<float>(1000);
    if (reinterpret_cast<const std::byte*>(next.data()) == old) return;
    base::require(collectives::state_of(world).shm_group()->heap().peer_address(old, 4, 0) == nullptr,
                  "the old buffer is still mapped");
  });
}

TEST_CASE("prescale is refused for collectives that do not add") {
  for (const bool shared : {false, true}) {
    LocalOptions options = sharing();
    options.shared_memory = shared;
    run_local(2, options, [](Communicator& world) {
      std::vector<float> data(20, 1.0F);
      int thrown = 0;
      try {
        world.broadcast(data, 0, {.prescale = 0.5});
      } catch (const InvalidArgument&) {
        ++thrown;
      }
      try {
        world.allgather(std::span<const float>(data).first(10), data, {.prescale = 0.5});
      } catch (const InvalidArgument&) {
        ++thrown;
      }
      base::require(thrown == 2, "{} of 2 refused", thrown);
    });
  }
}

TEST_CASE("data read from a rank that has cancelled its operation are never returned", "[slow][real-time]") {
  for (const bool symmetric : {false, true}) {
    std::atomic<bool> overwritten = false;
    const auto errors = run_local_catching(2, sharing(20), [&](Communicator& world) {
      const Buffer<float> shared = world.allocate<float>(60'000);
      std::vector<float> own(60'000);
      const std::span<float> data = symmetric ? shared.span() : std::span(own);
      std::ranges::fill(data, 1.0F);
      if (world.rank() == 0) {
        try {
          const Work work = world.broadcast_async(data, 0);
          throw std::runtime_error("something else");
        } catch (const std::runtime_error&) {
          std::ranges::fill(data, 99.0F);
          overwritten = true;
        }
        return;
      }
      Work work = world.broadcast_async(data, 0);
      while (!overwritten) std::this_thread::sleep_for(std::chrono::milliseconds(1));
      work.wait();
      base::require(data[5] == 1, "the data were changed after the cancellation: {}", data[5]);
    });
    INFO("symmetric " << symmetric);
    // The broadcast may have completed before rank 0 cancelled it.
    if (errors[1])
      CHECK_THROWS_WITH(std::rethrow_exception(errors[1]), !ContainsSubstring("after the cancellation"));
  }
}
