// Test cases that fail in every way, for tests/source/run_cases_test.py.
#include <unistd.h>

#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <stdexcept>

#include "support/catch.hpp"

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

// See MarkerBase in catch_session.cpp.
TEST_CASE("only counts a successful assertion") {
#ifndef TUTTI_CATCH3
  CHECK(true);
  const Catch::AssertionResult* const recorded = Catch::getResultCapture().getLastResult();
  CHECK(recorded == nullptr);
#endif
}

TEST_CASE("has the whole time limit") {
  GENERATE(1, 2);
  CHECK(alarm(100) > 100);  // and leaves less for the next run
}
