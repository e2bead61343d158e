#include <exception>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "tutti/communicator.hpp"

using namespace tutti;
using namespace tutti::collectives;

TEST_CASE("if any call of the transport fails, no rank hangs, and errors name the lost rank") {
  for (const auto protocol : {Protocol::eager, Protocol::rendezvous}) {
    bool untouched = false;
    for (std::uint64_t n = 1; !untouched; ++n) {
      LocalOptions options{.protocol = protocol, .faults = {.fail_at = n}};
      options.core.segment_bytes = 64;
      options.core.timeout = Seconds(60);
      const auto errors = run_local_catching(3, options, [](Communicator& world) {
        std::vector<float> data(50, 1.0F);
        world.allreduce(data, Op::sum, {.name = "weights", .algorithm = "halving_doubling"});
      });
      std::size_t failed = 0;
      for (const auto& error : errors) {
        if (!error) continue;
        ++failed;
        CHECK_THAT(text_of(error), ContainsSubstring("gone"));
      }
      untouched = failed == 0;
      REQUIRE(n < 5000);
    }
  }
}

TEST_CASE("a communicator refuses operations after a failure, and says why") {
  LocalOptions options{.faults = {.fail_at = 1}};
  const auto errors = run_local_catching(2, options, [](Communicator& world) {
    float one = 1;
    try {
      world.allreduce(one, Op::sum);
    } catch (const PeerLostError&) {
      world.barrier();
    }
  });
  CHECK_THAT(text_of(errors[0]) + text_of(errors[1]),
             ContainsSubstring("cannot be used after an earlier failure"));
}

TEST_CASE("the error of an asynchronous operation is thrown by wait(), and ends the communicator") {
  for (const bool thread : {false, true}) {
    LocalOptions options{.background_thread = thread};
    const auto errors = run_local_catching(2, options, [](Communicator& world) {
      std::vector<float> data(static_cast<std::size_t>(world.rank()) + 1, 1.0F);
      Work work = world.allreduce_async(data, Op::sum, {.algorithm = "recursive_doubling"});
      bool thrown = false;
      try {
        work.wait();
      } catch (const MismatchError&) {
        thrown = true;
      }
      base::require(thrown, "no mismatch");
      world.barrier();
    });
    CHECK_THAT(text_of(errors[0]), ContainsSubstring("after an earlier failure"));
    CHECK_THAT(text_of(errors[1]), ContainsSubstring("after an earlier failure"));
  }
}

TEST_CASE("a rank that does not call the operation is named when the timeout ends, also asynchronously") {
  for (const bool async : {false, true}) {
    LocalOptions options;
    options.core.timeout = Seconds(0.2);
    std::atomic<bool> over = false;
    const auto errors = run_local_catching(2, options, [&](Communicator& world) {
      if (world.rank() == 1) {
        while (!over) std::this_thread::sleep_for(std::chrono::milliseconds(1));
        return;
      }
      const std::shared_ptr<void> end(nullptr, [&](void*) { over = true; });
      std::vector<float> data(100, 1.0F);
      const CallOptions call{.name = "conv1.weight", .algorithm = "ring"};
      if (async) {
        world.allreduce_async(data, Op::sum, call).wait();
      } else {
        world.allreduce(data, Op::sum, call);
      }
    });
    CHECK_FALSE(errors[1]);
    CHECK_THAT(text_of(errors[0]),
               ContainsSubstring("operation #0, allreduce sum of 100 f32 'conv1.weight'") &&
                   ContainsSubstring("on rank 0") && ContainsSubstring("message from rank 1") &&
                   ContainsSubstring("timeout"));
  }
}
