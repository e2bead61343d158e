#include "collectives/progress_engine.hpp"

#include <atomic>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include "collectives/buffer_pool.hpp"
#include "support/catch.hpp"
#include "support/skip.hpp"

using namespace tutti;
using namespace tutti::collectives;

namespace {

/// An operation that completes after this number of calls of advance(), or throws then.
class Countdown final : public Operation {
 public:
  explicit Countdown(int turns, bool fails = false) : turns_(turns), fails_(fails) {}

  Status advance() override {
    if (--turns_ > 0) return Status::progressed;
    if (fails_) throw std::runtime_error("counted down");
    return Status::complete;
  }

  std::string describe() const override { return "countdown"; }

 private:
  int turns_;
  bool fails_;
};

class Stuck final : public Operation {
 public:
  Status advance() override { return Status::waiting; }

  std::string describe() const override { return "waits for a rank that never comes"; }
};

std::shared_ptr<ProgressEngine> make_progress(ProgressMode unattended) {
  return std::make_shared<ProgressEngine>(base::BackoffLimits::for_load(4, 1), unattended);
}

}  // namespace

/// An operation that waits until the test has seen three warnings.
class Delayed final : public Operation {
 public:
  explicit Delayed(const std::vector<std::string>& warnings) : warnings_(warnings) {}

  Status advance() override { return warnings_.size() < 3 ? Status::waiting : Status::complete; }

  std::string describe() const override { return "waits for rank 3"; }

 private:
  const std::vector<std::string>& warnings_;
};

TEST_CASE("a long wait is reported after a minute, then after twice the time, while it goes on") {
  skip_in_real_time();
  for (const int way : {0, 1, 2}) {
    std::vector<std::string> warnings;
    const auto progress = std::make_shared<ProgressEngine>(
        base::BackoffLimits{.yields = 3, .longest_sleep = Seconds(0.01)}, ProgressMode::inside_calls);
    progress->set_warning([&](const std::string& text) { warnings.push_back(text); });
    if (way == 0) {
      progress->run(std::make_unique<Delayed>(warnings), Seconds(0));
    } else if (way == 1) {
      Delayed late(warnings);
      progress->run_without_lock(late, Seconds(0));
    } else {
      ProgressEngine::wait(*progress->add(std::make_unique<Delayed>(warnings), Seconds(0)));
    }
    REQUIRE(warnings.size() == 3);
    std::vector<int> seconds;
    for (const std::string& text : warnings) {
      CHECK_THAT(text, ContainsSubstring("waits for rank 3") && ContainsSubstring("TUTTI_TIMEOUT"));
      seconds.push_back(std::stoi(text.substr(text.find("for ") + 4)));
    }
    CHECK(seconds[0] >= 60);
    CHECK(seconds[0] <= 61);
    CHECK(seconds[1] >= 2 * seconds[0]);
    CHECK(seconds[2] >= 2 * seconds[1]);
  }
}

TEST_CASE("a blocking operation also advances the pending ones") {
  const auto progress = make_progress(ProgressMode::inside_calls);
  const auto pending = progress->add(std::make_unique<Countdown>(50), Seconds(0));
  CHECK_FALSE(pending->finished());
  progress->run(std::make_unique<Countdown>(100), Seconds(0));
  CHECK(pending->finished());
}

TEST_CASE("the background thread completes operations that nobody waits for") {
  const auto progress = make_progress(ProgressMode::background_thread);
  const auto pending = progress->add(std::make_unique<Countdown>(1000), Seconds(0));
  while (!pending->finished()) std::this_thread::yield();
  CHECK_NOTHROW(ProgressEngine::wait(*pending));
}

TEST_CASE("the background thread finds an operation of a program that used to wait at once") {
  const auto progress = make_progress(ProgressMode::background_thread);
  // The thread is either dozing or, after the longer pause, asleep.
  for (const Seconds pause : {Seconds(0), Seconds(0.005), Seconds(0.3)}) {
    for (const AddOptions::By by : {AddOptions::By::caller, AddOptions::By::next_pass}) {
      while (!progress->habit().waits_at_once())
        ProgressEngine::wait(*progress->add(std::make_unique<Countdown>(3), Seconds(0), {.by = by}));
      std::this_thread::sleep_for(pause);
      for (int call = 0; call < 7; ++call) {  // one in seven is timed
        const auto pending = progress->add(std::make_unique<Countdown>(1000), Seconds(0), {.by = by});
        std::this_thread::sleep_for(Seconds(0.001));
        while (!pending->finished()) std::this_thread::sleep_for(Seconds(0.001));
        ProgressEngine::wait(*pending);
      }
      CHECK_FALSE(progress->habit().waits_at_once());
    }
  }
}

TEST_CASE("the error of an operation is thrown by wait()") {
  for (const auto unattended : {ProgressMode::inside_calls, ProgressMode::background_thread}) {
    const auto progress = make_progress(unattended);
    const auto pending = progress->add(std::make_unique<Countdown>(5, true), Seconds(0));
    CHECK_THROWS_WITH(ProgressEngine::wait(*pending), "counted down");
    CHECK(pending->failed());
    CHECK_THROWS_WITH(progress->run(std::make_unique<Countdown>(5, true), Seconds(0)), "counted down");
  }
}

TEST_CASE("a timeout says what the operation was waiting for") {
  const auto progress = make_progress(ProgressMode::inside_calls);
  CHECK_THROWS_WITH(progress->run(std::make_unique<Stuck>(), Seconds(0.01)),
                    ContainsSubstring("waits for a rank that never comes"));
  const auto pending = progress->add(std::make_unique<Stuck>(), Seconds(0.01));
  CHECK_THROWS_WITH(ProgressEngine::wait(*pending), ContainsSubstring("waits for a rank that never comes"));
}

TEST_CASE("the pool reuses the memory that it has lent, and keeps only a limited amount") {
  const auto pool = std::make_shared<BufferPool>();
  const std::byte* const first = pool->lend(3 << 20).get();
  CHECK(pool->idle_bytes() == 3 << 20);
  CHECK(pool->lend((3 << 20) - 1000).get() == first);
  std::vector<std::shared_ptr<std::byte[]>> lent;
  for (int i = 0; i < 100; ++i) lent.push_back(pool->lend(4 << 20));
  lent.clear();
  CHECK(pool->idle_bytes() == 256 << 20);
  // A size that has once filled the pool makes room for the sizes that are needed now.
  const std::byte* const later = pool->lend(1 << 20).get();
  CHECK(pool->idle_bytes() == 253 << 20);
  CHECK(pool->lend(1 << 20).get() == later);
}
