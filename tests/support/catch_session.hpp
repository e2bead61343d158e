#pragma once

#include <functional>
#include <string>
#include <vector>

/// The test cases that a command line of Catch2 selects.
struct TestSelection {
  struct Case {
    std::string name;
    std::string tags;    ///< such as "[slow][real-time]"
    std::string filter;  ///< the argument that selects only this test case
  };

  std::vector<Case> cases;
  bool shows_durations = false;
  /// Runs one test case, and returns whether it has passed. A process can call this only once.
  std::function<bool(const Case&)> run;
};

/// Runs the Catch2 tests of the program, and returns the exit status. If `runner` is given, it runs the
/// selected test cases and returns that status.
int run_catch_session(int argc, char** argv, const std::function<int(const TestSelection&)>& runner = {});

/// The reason that skip_test() was last given in this process, or an empty string.
const std::string& reason_for_skipping();
