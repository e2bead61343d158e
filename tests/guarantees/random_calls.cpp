#include "guarantees/random_calls.hpp"

#include <unistd.h>

#include <array>
#include <optional>
#include <thread>

#include "base/random.hpp"
#include "guarantees/promises.hpp"
#include "tutti/communicator.hpp"
#include "unit/core/conformance/reference.hpp"
#include "unit/core/conformance/trial.hpp"

namespace tutti::guarantees {
namespace {

using conformance::Case;
using conformance::Trial;
using schedule::Collective;

constexpr std::size_t max_in_flight = 4;
constexpr std::size_t max_count = 40'000;
constexpr std::uint64_t calls_per_split = 500;

/// A communicator, with symmetric memory for each call that can be in flight.
struct Group {
  Group(Communicator&& part, const Path& path) : communicator(std::move(part)) {
    if (!path.symmetric) return;
    const Case largest{.collective = Collective::alltoall, .type = DType::f64, .count = max_count};
    slot_bytes = Trial::symmetric_bytes(largest, communicator.size());
    symmetric = communicator.allocate<std::uint8_t>(max_in_flight * slot_bytes);
  }

  std::span<std::byte> slot(std::size_t i) const {
    return std::as_writable_bytes(symmetric.span()).subspan(i * slot_bytes, slot_bytes);
  }

  Communicator communicator;
  std::size_t slot_bytes = 0;
  Buffer<std::uint8_t> symmetric;
};

/// A call in flight.
struct Pending {
  Case test;
  std::optional<Trial> trial;
  Work work;

  void finish() {
    if (!trial) return;
    work.wait();
    const std::string problem = trial->wrong_values() + trial->wrong_writes();
    expect(problem.empty(), "{}: {}", describe(test), problem);
    trial.reset();
  }
};

Case random_call(const Path& path, std::uint64_t seed, Rank ranks) {
  base::Random random(seed, 21);
  const bool has_gpu = path.gpu != Path::Gpu::none;
  Case test = has_gpu                   ? conformance::random_device_case(seed, ranks)
              : path.algorithm == "mpi" ? conformance::random_library_case(seed, ranks)
              : path.backend == "p2p"   ? conformance::random_case(seed, ranks)
                                        : conformance::random_node_case(seed, ranks);
  test.symmetric = test.symmetric && path.symmetric;
  test.streamed = random.below(2) == 0;
  // Most calls are short, since mistakes in ordering need many calls. The others cross every size threshold.
  const bool is_long = path.count == long_count && random.below(16) == 0;
  test.count = is_long ? random.below(max_count) : test.count % 300 + (has_gpu ? 1 : 0);
  if (has_gpu || random.below(4) != 0) return test;
  // The calls without a schedule.
  test.algorithm.clear();
  if (schedule::is_reduction(test.collective) && random.below(2) == 0)
    return conformance::with_custom_op(test);
  constexpr std::array others{Collective::gather, Collective::scatter, Collective::broadcast,
                              Collective::alltoall};
  test.collective = others[random.below(others.size())];
  test.is_barrier = test.collective == Collective::broadcast;
  test.uneven = test.collective == Collective::alltoall;
  test.prescale = 1;
  return test;
}

/// Every rank sends to the one `distance` places after it. Some release the handle of the send.
void exchange_messages(Communicator& group, const Case& test, base::Random& own) {
  if (group.size() == 1) return;
  const Rank distance = 1 + test.root % (group.size() - 1);
  const Rank from = (group.rank() + group.size() - distance) % group.size();
  const auto tag = static_cast<std::uint32_t>(test.seed % 3);
  const auto sent = conformance::contribution(test, group.rank(), test.count);
  Work sending = group.send_async(sent, (group.rank() + distance) % group.size(), tag);
  if (own.below(2) == 0) sending = {};
  const conformance::GuardedBuffer buffer(sent.size(), conformance::GuardedBuffer::Side::end,
                                          test.misalignment);
  if (own.below(4) == 0) static_cast<void>(group.receive_async(buffer.bytes(), from, tag));
  group.receive(buffer.bytes(), from, tag);
  sending.wait();
  expect(std::ranges::equal(buffer.bytes(), conformance::contribution(test, from, test.count)) &&
             buffer.is_pattern_intact(),
         "the message with seed {} is wrong", test.seed);
}

void delay(base::Random& own) {
  if (own.below(8) == 0) std::this_thread::yield();
  if (own.below(100) == 0) usleep(static_cast<unsigned>(own.below(2000)));
}

}  // namespace

void run_random_calls(Job& job, std::uint64_t seed, std::uint64_t count) {
  Communicator& world = job.world();
  base::Random common(seed, 22);  // the same on all ranks
  base::Random own(seed, 100 + static_cast<std::uint64_t>(world.rank()));
  for (std::uint64_t done = 0; done < count;) {
    // One group has all ranks in their order. The other one is a random part, in a random order.
    std::array<Group, 2> groups{
        Group(world.split(0), job.path()),
        Group(world.split(own.below(3) == 0 ? 1 : 0, static_cast<int>(own.below(100))), job.path())};
    std::array<Pending, max_in_flight> slots;
    for (const std::uint64_t end = std::min(count, done + calls_per_split); done < end; ++done) {
      Group& group = groups[common.below(3) == 0 ? 1 : 0];
      const std::size_t index = common.below(max_in_flight);
      const Case test = random_call(job.path(), common() >> 8U, group.communicator.size());
      delay(own);
      if (common.below(12) == 0) {
        exchange_messages(group.communicator, test, own);
        continue;
      }
      Pending& slot = slots[index];
      slot.finish();
      slot.test = test;
      slot.trial.emplace(group.communicator, test, group.slot(index), job.gpu_memory(test.streamed));
      slot.work = slot.trial->start();
      if (own.below(2) == 0) slots[own.below(max_in_flight)].finish();
    }
    for (Pending& slot : slots) slot.finish();
  }
}

}  // namespace tutti::guarantees
