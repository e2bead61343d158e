#include "collectives/task_operation.hpp"

#include <chrono>
#include <latch>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "base/error.hpp"
#include "collectives/communicator/state.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;
using namespace tutti::collectives;

namespace {

/// A task that writes its number each time it advances, and completes or fails after so many times. If that
/// is 0, it waits forever.
class CountingTask final : public Task {
 public:
  CountingTask(std::string& log, char number, int turns, bool fails = false)
      : log_(log), number_(number), turns_(turns), fails_(fails) {}

  Status advance() override {
    if (turns_ == 0) return Status::waiting;
    log_ += number_;
    if (--turns_ > 0) return Status::progressed;
    if (fails_) throw PeerLostError("the cable is cut");
    return Status::complete;
  }

  std::string waiting_for() const override { return "waits for the count"; }

 private:
  std::string& log_;
  char number_;
  int turns_;
  bool fails_;
};

}  // namespace

TEST_CASE("the lowest rank that waits in an operation speaks for all, whichever rank is absent") {
  constexpr Rank ranks = 7;
  const Rank absent = GENERATE(0, 1, 4, 6);
  std::latch have_asked(ranks);
  std::latch have_read(ranks);
  std::vector<int> speaks(ranks);
  run_local(ranks, {}, [&](Communicator& world) {
    FailureDetector& detector = collectives::state_of(world).detector();
    const std::uint32_t sequence = detector.calls().next();
    std::string log;
    TaskOperation operation({.name = "weights"}, sequence, detector,
                            std::make_unique<CountingTask>(log, '1', 0));
    const bool waits = world.rank() != absent;
    if (waits) operation.check_peers(Seconds(1));
    have_asked.arrive_and_wait();
    if (waits) operation.check_peers(Seconds(1));
    speaks[static_cast<std::size_t>(world.rank())] = waits && operation.speaks_for_waiting_ranks();
    have_read.arrive_and_wait();
    base::require(!detector.lower_rank_waits_in(sequence + 1), "another operation needs its own warning");
  });
  std::vector<int> expected(ranks);
  expected[absent == 0 ? 1 : 0] = 1;
  CHECK(speaks == expected);
}

TEST_CASE("tasks of a queue start in the order of their calls, and end with the first failure") {
  run_local(1, {}, [](Communicator& world) {
    FailureDetector& detector = collectives::state_of(world).detector();
    const Call call{.name = "weights"};
    CallQueue queue;
    std::string log;
    std::vector<std::unique_ptr<TaskOperation>> operations;
    for (const char number : {'1', '2', '3'})
      operations.push_back(std::make_unique<TaskOperation>(
          call, 0, detector, std::make_unique<CountingTask>(log, number, 2, number == '2'), &queue));
    CHECK(operations[1]->advance() == Status::waiting);
    CHECK_THAT(operations[1]->describe(), ContainsSubstring("waits for the operation before it"));
    CHECK(operations[0]->advance() == Status::progressed);
    CHECK(operations[1]->advance() == Status::waiting);
    CHECK(operations[0]->advance() == Status::complete);
    CHECK(operations[1]->advance() == Status::progressed);
    CHECK_THAT(operations[1]->describe(),
               ContainsSubstring("operation #0") && ContainsSubstring("waits for the count"));
    CHECK(log == "112");
    CHECK_THROWS_AS(operations[1]->advance(), PeerLostError);
    CHECK_THROWS_WITH(operations[2]->advance(),
                      ContainsSubstring("the cable is cut; meanwhile operation #0"));
    CHECK(log == "1122");
  });
}

TEST_CASE("an error of a task is reported on every rank, with the name of the operation") {
  LocalOptions options;
  options.core.timeout = Seconds(20);
  std::vector<std::string> errors(3);
  run_local(3, options, [&](Communicator& world) {
    std::string log;
    const auto make = [&](FailureDetector&, std::uint32_t) {
      const bool fails = world.rank() == 1;
      return std::make_unique<CountingTask>(log, '.', fails ? 5 : 0, fails);
    };
    try {
      Work(collectives::state_of(world).start({.name = "weights"}, make)).wait();
    } catch (const PeerLostError& error) {
      errors[static_cast<std::size_t>(world.rank())] = error.what();
    }
  });
  for (const std::string& error : errors)
    CHECK_THAT(error, ContainsSubstring("the cable is cut") &&
                          ContainsSubstring("allreduce sum of 0 f32 'weights'"));
}

TEST_CASE("a call that waits for its turn does not fail because of a rank that ends without it") {
  run_local(2, {}, [](Communicator& world) {
    if (world.rank() == 1) return;  // this destroys its communicator
    std::string log;
    CallQueue queue;
    const auto make = [&](char number) {
      return std::make_unique<TaskOperation>(Call{.name = "weights"}, 0,
                                             collectives::state_of(world).detector(),
                                             std::make_unique<CountingTask>(log, number, 1), &queue);
    };
    const auto first = make('1');
    const auto second = make('2');
    const auto check = [&] {
      for (int i = 0; i < 100; ++i) {
        second->check_peers(Seconds(1));
        std::this_thread::sleep_for(std::chrono::milliseconds(2));
      }
    };
    CHECK_NOTHROW(check());
    CHECK(first->advance() == Status::complete);
    CHECK_THROWS_WITH(check(), ContainsSubstring("destroyed its communicator before this operation"));
  });
}
