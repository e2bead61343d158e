// The main function of the Catch2 programs. It runs each test case in a process of its own, and in virtual
// time unless the test case has the tag [real-time]. So no test case depends on another one, and the command
// that a failure prints repeats exactly the same run.
//
// Many test cases provoke warnings on purpose, which would bury the report of a failure. Only the logs of
// failed test cases are therefore shown. A single test case runs without a child process, and shows its log.
//
// CONTRIBUTING.md describes the variables that select seeds, stalls and real time. ctest also sets
// TUTTI_TEST_CASE_SECONDS, which limits the real time of each test case.
#include <fmt/format.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <cstdio>
#include <cstring>
#include <memory>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/named_options.hpp"
#include "support/amount.hpp"
#include "support/catch_session.hpp"
#include "support/paths.hpp"
#include "support/seeds.hpp"
#include "support/virtual_time.hpp"

namespace tutti {
namespace {

constexpr int skipped_status = 77;  // as in Automake

std::uint64_t current_seed = 1;

template <class Number>
Number number_in(const char* variable) {
  const std::string text = base::environment(variable).value_or("0");
  Number value = 0;
  base::require(base::read_number(text, value), "{}={}: expected a number", variable, text);
  return value;
}

/// Returns the first and the last seed of a test case; see test_seed().
std::pair<std::uint64_t, std::uint64_t> seeds_of(const TestSelection::Case& test) {
  int few = 1;
  int many = 1;
  if (const std::size_t tag = test.tags.find("[seeds="); tag != std::string::npos)
    base::require(std::sscanf(&test.tags[tag], "[seeds=%d/%d]", &few, &many) == 2,  // NOLINT(cert-err34-c)
                  "the test case '{}' has the tags {}; expected one like [seeds=48/1000]", test.name,
                  test.tags);
  const std::string text =
      base::environment("TUTTI_TEST_SEEDS").value_or(fmt::format("1-{}", amount(few, many)));
  const std::size_t dash = text.find('-');
  std::uint64_t first = 0;
  std::uint64_t last = 0;
  base::require(base::read_number(text.substr(0, dash), first) &&
                    base::read_number(dash == std::string::npos ? text : text.substr(dash + 1), last) &&
                    first <= last,
                "TUTTI_TEST_SEEDS={}: expected a seed, or a range such as 17-99", text);
  return {first, last};
}

std::string quoted_for_shell(std::string_view text) {
  std::string quoted = "'";
  for (const char letter : text) quoted += letter == '\'' ? std::string(R"('\'')") : std::string(1, letter);
  return quoted + "'";
}

std::string contents_of(std::FILE* file) {
  std::string text;
  std::rewind(file);
  for (int letter = std::getc(file); letter != EOF; letter = std::getc(file))
    text += static_cast<char>(letter);
  return text;
}

class Runner {
 public:
  Runner(std::string_view program, const TestSelection& selection)
      : program_(program), selection_(selection) {
    for (const TestSelection::Case& test : selection.cases) {
      const auto [first, last] = seeds_of(test);
      for (std::uint64_t seed = first; seed <= last; ++seed) runs_.push_back({&test, seed});
    }
    base::require(!runs_.empty(), "No test cases matched. The option --list-tests shows their names.");
    const std::string problem = base::environment("TUTTI_TEST_REAL_TIME") ? "TUTTI_TEST_REAL_TIME is set"
                                                                          : virtual_time::why_unavailable();
    has_virtual_time_ = problem.empty();
    if (!has_virtual_time_)
      fmt::print("NOTICE: the tests run in real time instead of virtual time: {}\n", problem);
    base::require(has_returned_ != MAP_FAILED, "cannot allocate shared memory");
  }

  /// Returns the exit status, in this process and in each child.
  int run_all() {
    if (runs_.size() == 1) return run_here(runs_.front());
    for (const Run& run : runs_) {
      // Unlike a pipe, a file does not make this process wait for a child that a test has left behind.
      const std::unique_ptr<std::FILE, int (*)(std::FILE*)> log(std::tmpfile(), std::fclose);
      base::require(log != nullptr, "cannot create a temporary file: {}", base::errno_text(errno));
      *has_returned_ = false;
      std::fflush(nullptr);
      const pid_t child = fork();
      base::require(child >= 0, "cannot start a process: {}", base::errno_text(errno));
      if (child == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        for (const int stream : {STDOUT_FILENO, STDERR_FILENO}) dup2(fileno(log.get()), stream);
        return run_here(run);
      }
      if (!report(run, child, log.get())) break;
    }
    fmt::print("{} ({} passed, {} failed, {} skipped)\n", failed_ == 0 ? "All tests passed" : "Tests failed",
               passed_, failed_, skipped_);
    if (failed_ > 0) return 1;
    return passed_ > 0 ? 0 : skipped_status;
  }

 private:
  struct Run {
    const TestSelection::Case* test;
    std::uint64_t seed;
  };

  int run_here(const Run& run) const {
    current_seed = run.seed;
    alarm(time_limit_);
    if (has_virtual_time_ && run.test->tags.find("[real-time]") == std::string::npos)
      virtual_time::start({.seed = run.seed, .longest_stall = longest_stall_});
    int status = selection_.run(*run.test) ? 0 : 1;
    *has_returned_ = true;
    if (virtual_time::is_active())
      fmt::print("The seed {} gave the schedule {:016x}, with {:.3f} s of virtual time.\n", run.seed,
                 virtual_time::schedule_hash(), virtual_time::elapsed().count());
    if (status == 0 && !reason_for_skipping().empty()) {
      fmt::print("SKIPPED {}: {}\n", run.test->name, reason_for_skipping());
      status = skipped_status;
    }
    std::fflush(nullptr);
    if (virtual_time::has_killed()) _exit(status);
    return status;
  }

  /// Waits for the child that runs a test case. Returns false if the user has interrupted it.
  bool report(const Run& run, pid_t child, std::FILE* log) {
    const auto handler =
        std::signal(SIGINT, SIG_IGN);  // Ctrl-C also reaches the child, whose log is then shown
    int status = 0;
    rusage usage{};
    base::require(wait4(child, &status, 0, &usage) == child, "cannot wait for a test case: {}",
                  base::errno_text(errno));
    std::signal(SIGINT, handler);
    if (selection_.shows_durations) {
      const auto seconds = [](const timeval& time) {
        return static_cast<double>(time.tv_sec) + 1e-6 * static_cast<double>(time.tv_usec);
      };
      fmt::print("{:.3f} s of CPU time: {}\n", seconds(usage.ru_utime) + seconds(usage.ru_stime),
                 run.test->name);
    }
    const int exit_status = *has_returned_ && WIFEXITED(status) ? WEXITSTATUS(status) : -1;
    if (exit_status == 0) {
      ++passed_;
    } else if (exit_status == skipped_status) {
      const std::string text = contents_of(log);
      if (run.test != std::exchange(last_skipped_, run.test))
        fmt::print("{}", text.substr(text.rfind("SKIPPED ")));
      ++skipped_;
    } else {
      fmt::print("==== Test case \"{}\" {} with the seed {}. Its log:\n{}==== To run it again: {}\n\n",
                 run.test->name, describe_failure(status), run.seed, contents_of(log), command_for(run));
      ++failed_;
    }
    return !WIFSIGNALED(status) || WTERMSIG(status) != SIGINT;
  }

  std::string describe_failure(int status) const {
    if (WIFSIGNALED(status) && WTERMSIG(status) == SIGALRM)
      return fmt::format("did not finish within {} s", time_limit_);
    if (WIFSIGNALED(status))
      return fmt::format("was ended by signal {} ({})", WTERMSIG(status), strsignal(WTERMSIG(status)));
    // A sanitizer changes the exit status after the test case has passed.
    if (*has_returned_ && WEXITSTATUS(status) == 1) return "failed";
    return fmt::format("ended the program with exit status {}", WEXITSTATUS(status));
  }

  std::string command_for(const Run& run) const {
    std::string command = fmt::format("TUTTI_TEST_SEEDS={} ", run.seed);
    for (const char* const variable : {"TUTTI_TEST_STALL", "TUTTI_TEST_REAL_TIME", "TUTTI_TEST_LONG"}) {
      if (const auto value = base::environment(variable)) command += fmt::format("{}={} ", variable, *value);
    }
    return command + quoted_for_shell(program_) + " " + quoted_for_shell(run.test->filter);
  }

  std::string_view program_;
  const TestSelection& selection_;
  const unsigned time_limit_ = number_in<unsigned>("TUTTI_TEST_CASE_SECONDS");
  const Seconds longest_stall_{number_in<double>("TUTTI_TEST_STALL")};
  std::vector<Run> runs_;
  bool has_virtual_time_ = false;
  /// Shared with the child. It tells a test case that has passed from one that has called exit(0).
  bool* const has_returned_ = static_cast<bool*>(
      mmap(nullptr, sizeof(bool), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
  int passed_ = 0;
  int failed_ = 0;
  int skipped_ = 0;
  const TestSelection::Case* last_skipped_ = nullptr;
};

}  // namespace

std::uint64_t test_seed() {
  return current_seed;
}

}  // namespace tutti

int main(int argc, char* argv[]) {
  std::setvbuf(stdout, nullptr, _IOLBF, 0);  // keeps the lines of stdout and stderr in order
  std::signal(SIGCHLD, SIG_DFL);             // if the caller ignores it, the exit status of a child is lost
  // The default secret must not be created in the home directory of whoever runs the tests.
  setenv("XDG_CONFIG_HOME", tutti::build_path("tests/config").c_str(), 1);
  try {
    return run_catch_session(argc, argv, [&](const TestSelection& selection) {
      return tutti::Runner(argv[0], selection).run_all();
    });
  } catch (const std::exception& error) {
    fmt::print(stderr, "{}\n", error.what());
    return 1;
  }
}
