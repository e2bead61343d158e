// Only this file contains the implementation of Catch2, which takes most of a minute to compile
// with optimization.
#define CATCH_CONFIG_RUNNER
#include "support/catch_session.hpp"

#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <iostream>
#include <string>

#include "support/catch.hpp"

namespace {

/// The time limit of a test case. It is 0 unless run_cases.py has started this program.
unsigned case_seconds = 0;

// In version 2, any listener makes Catch2 record every successful assertion. That is slow, and it crashes in
// tests whose ranks are threads. So the marker is a reporter there.
#ifdef TUTTI_CATCH3
using MarkerBase = CatchListener;
#else
using MarkerBase = Catch::ConsoleReporter;
#endif

/// Limits the time of each test case, and marks its part of the output for run_cases.py. Catch2 runs a test
/// case once for each of its sections and generated values, and each of these runs counts separately.
class CaseMarker : public MarkerBase {
 public:
  using MarkerBase::MarkerBase;

  void sectionStarting(const Catch::SectionInfo& section) override {
    if (depth_++ == 0) mark("begin " + section.name);
    MarkerBase::sectionStarting(section);
  }

  void sectionEnded(const Catch::SectionStats& section) override {
    MarkerBase::sectionEnded(section);
    if (--depth_ == 0) mark(section.assertions.failed == 0 ? "passed" : "failed");
  }

 private:
  /// Also restarts the time limit. After the last test case, that limit applies to the program's exit.
  static void mark(const std::string& text) {
    if (case_seconds == 0) return;
    std::cout << '\x1e' << text << std::endl;
    alarm(case_seconds);
  }

  int depth_ = 0;
};

#ifdef TUTTI_CATCH3
CATCH_REGISTER_LISTENER(CaseMarker)
#else
CATCH_REGISTER_REPORTER("marked", CaseMarker)
#endif

}  // namespace

int run_catch_session(int argc, char** argv) {
  if (const char* const seconds = std::getenv("TUTTI_TEST_CASE_SECONDS")) {
    case_seconds = static_cast<unsigned>(std::stoul(seconds));
    unsetenv("TUTTI_TEST_CASE_SECONDS");  // programs that a test starts must not write marks of their own
    std::setvbuf(stdout, nullptr, _IOLBF, 0);  // keeps the lines of stdout and stderr in order
    alarm(case_seconds);
  }
  Catch::Session session;
#ifdef TUTTI_CATCH3
  // By default, each process shuffles its test cases by a seed of its own. All ranks of a job must do the
  // same.
  session.configData().runOrder = Catch::TestRunOrder::Declared;
  session.configData().rngSeed = 1;
#else
  session.configData().reporterName = "marked";
#endif
  return session.run(argc, argv);
}
