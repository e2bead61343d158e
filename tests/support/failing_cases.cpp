// Test cases that fail in every way, for tests/source/catch_main_test.py.
#include <unistd.h>

#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <future>
#include <stdexcept>
#include <thread>

#include "support/catch.hpp"
#include "support/seeds.hpp"
#include "support/skip.hpp"

TEST_CASE("passes") {
  std::fputs("an expected warning\n", stderr);
  std::printf("an unfinished line");
}

TEST_CASE("--fails, with [special] characters") {
  const int value = GENERATE(1, 2, 3);
  std::fprintf(stderr, "the log of value %d\n", value);
  SECTION("a section") {
    CHECK(value != 2);
  }
}

TEST_CASE("throws") {
  std::fputs("its own log\n", stderr);
  throw std::runtime_error("the exception");
}

TEST_CASE("aborts") {
  std::fputs("its own log\n", stderr);
  std::abort();
}

TEST_CASE("is killed") {
  std::fputs("its own log\n", stderr);
  std::raise(SIGKILL);
}

TEST_CASE("exits") {
  std::fputs("its own log\n", stderr);
  _exit(0);
}

TEST_CASE("hangs") {
  std::fputs("its own log\n", stderr);
  alarm(alarm(0) == 0 ? 0 : 1);  // lets the time limit expire early, if there is one
  while (true) pause();
}

TEST_CASE("leaves a report of a sanitizer") {
  std::fputs("a data race\n", stderr);
  std::atexit([] { _exit(66); });
}

TEST_CASE("deadlocks") {
  std::fputs("its own log\n", stderr);
  tutti::skip_in_real_time();
  std::promise<void> never_kept;
  std::thread([&] { never_kept.get_future().wait(); }).join();
}

TEST_CASE("starts a process") {
  std::fputs("its own log\n", stderr);
  tutti::skip_in_real_time();
  CHECK(std::system("true") == 0);
}

TEST_CASE("fails for one seed", "[seeds=5/5]") {
  std::fprintf(stderr, "the log of seed %d\n", static_cast<int>(tutti::test_seed()));
  CHECK(tutti::test_seed() != 4);
}

TEST_CASE("lacks a feature") {
  tutti::skip_test("there is no such device");
}

TEST_CASE("skips too late") {
  std::fputs("its own log\n", stderr);
  CHECK(1 == 2);
  tutti::skip_test("there is no such device");
}

TEST_CASE("runs in real time", "[real-time]") {
  CHECK_FALSE(tutti::virtual_time::is_active());
}

TEST_CASE("needs virtual time") {
  tutti::skip_in_real_time();
  std::thread([] { std::this_thread::sleep_for(std::chrono::minutes(50)); }).join();
  CHECK(tutti::virtual_time::elapsed() >= std::chrono::minutes(50));
}

TEST_CASE("has the whole time limit", "[seeds=2/2]") {
  CHECK(alarm(100) > 100);  // and leaves less for the next run
}
