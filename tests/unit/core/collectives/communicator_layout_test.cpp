// Tests how ranks find out which of them share a node, and set up shared memory between them.
#include <algorithm>
#include <memory>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "collectives/communicator/state.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;
using namespace tutti::collectives;

namespace {

/// Shares memory between threads, but refuses blocks with parts of more than `most` bytes.
class LimitedFactory final : public transport::SharedMemoryFactory {
 public:
  explicit LimitedFactory(std::size_t most) : most_(most) {}

  std::shared_ptr<transport::SharedMemory> allocate(const transport::LocalRank& place, std::size_t part_bytes,
                                                    std::size_t unreserved_bytes) override {
    if (part_bytes - unreserved_bytes > most_) throw SystemError("no memory left on this node");
    return threads_->allocate(place, part_bytes, unreserved_bytes);
  }

 private:
  std::size_t most_;
  std::unique_ptr<transport::SharedMemoryFactory> threads_ = transport::make_thread_memory_factory();
};

}  // namespace

TEST_CASE("the backend follows from the nodes of the ranks") {
  const auto check = [](const std::vector<std::int32_t>& nodes, std::string_view backend, bool shared) {
    run_local(4, {.shared_memory = true, .nodes = nodes}, [&](Communicator& world) {
      CommunicatorState& state = collectives::state_of(world);
      base::require(state.topology().sizes == topology_of(nodes).sizes, "another topology");
      base::require((state.shm_group() != nullptr) == shared, "shared memory is wrong");
      const auto selected = state.selector().select({.count = 100}).choice.backend;
      base::require(selected == backend, "the backend is {}", selected);
    });
  };
  check({7, 7, 7, 7}, "shm", true);
  check({7, 7, 3, 3}, "hierarchical", false);
  check({0, 1, 2, 3}, "p2p", false);
}

TEST_CASE("the levels stay if one node cannot share memory") {
  LocalOptions options;
  options.core.log_level = "error";
  run_local(4, options, [](Communicator& world) {
    const Rank node = world.rank() / 2;
    collectives::state_of(world).lay_out(std::make_shared<LimitedFactory>(node == 1 ? 0 : 1 << 30), node);
    const auto selected = collectives::state_of(world).selector().select({.count = 100}).choice.backend;
    base::require(selected == "hierarchical", "the backend is {}", selected);
    std::int32_t sum = world.rank();
    world.allreduce(sum, Op::sum);
    base::require(sum == 6, "the sum is {}", sum);
  });
}

TEST_CASE("an allocation that fails on one node fails on all ranks, and smaller ones still work") {
  std::vector<std::string> errors(4);
  run_local(4, {}, [&](Communicator& world) {
    const Rank node = world.rank() / 2;
    collectives::state_of(world).lay_out(std::make_shared<LimitedFactory>(node == 1 ? 1 << 21 : 1 << 30),
                                         node);
    try {
      static_cast<void>(world.allocate<float>(1 << 20));
    } catch (const SystemError& error) {
      errors[static_cast<std::size_t>(world.rank())] = error.what();
    }
    // If the buffers of two ranks overlapped, one would change the values of the other.
    const Buffer<float> buffer = world.allocate<float>(5000);
    std::ranges::fill(buffer.span(), static_cast<float>(world.rank() + 1));
    world.barrier();
    world.allreduce(buffer.span(), Op::sum);
    base::require(std::ranges::count(buffer.span(), 10.0F) == 5000, "the small buffer is wrong");
  });
  for (const std::size_t rank : {0, 1})
    CHECK_THAT(errors[rank],
               ContainsSubstring("cannot reserve 4194304 bytes") && ContainsSubstring("rank 2"));
  for (const std::size_t rank : {2, 3}) CHECK(errors[rank] == "no memory left on this node");
}
