#include <fmt/format.h>
#include <sys/resource.h>
#include <unistd.h>

#include <chrono>
#include <cstdio>
#include <memory>

#include "base/error.hpp"
#include "base/named_options.hpp"
#include "base/wait.hpp"
#include "schedule/verify.hpp"
#include "tools/command_line.hpp"

namespace tutti::tools {
namespace {

struct VerifyArguments {
  std::string ranks = "1..128";
  std::string collective;
  std::string algorithm;
  unsigned threads = base::usable_processors();
};

/// Parses a rank count or a range, such as "8" or "1..128". Throws InvalidArgument that names `option`.
std::pair<Rank, Rank> parse_range(std::string_view text, std::string_view option) {
  const auto number = [&](std::string_view part) {
    Rank value = 0;
    base::require(base::read_number(part, value) && value >= 1,
                  "{}='{}': expected a rank count or a range such as 1..128", option, text);
    return value;
  };
  const auto dots = text.find("..");
  if (dots == std::string_view::npos) return {number(text), number(text)};
  return {number(text.substr(0, dots)), number(text.substr(dots + 2))};
}

double peak_megabytes() {
  rusage usage{};
  getrusage(RUSAGE_SELF, &usage);
  return static_cast<double>(usage.ru_maxrss) / 1024;
}

int run_verify(const VerifyArguments& options) {
  schedule::VerifyOptions selection{.algorithm = options.algorithm, .threads = options.threads};
  std::tie(selection.first, selection.last) = parse_range(options.ranks, "--ranks");
  if (!options.collective.empty()) selection.collective = schedule::parse_collective(options.collective);
  const bool terminal = isatty(STDERR_FILENO) != 0;
  if (terminal) {
    selection.progress = [](std::size_t done, std::size_t all) {
      fmt::print(stderr, "\r{} of {} proved", done, all);
    };
  }
  const auto begin = std::chrono::steady_clock::now();
  const auto results = schedule::verify(selection);
  const double seconds = std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
  if (terminal) fmt::print(stderr, "\r{:40}\r", "");
  fmt::print("{}", table_of(results, selection));
  std::uint64_t steps = 0;
  int failed = 0;
  for (const auto& result : results) {
    steps += result.steps;
    if (result.correct == result.shapes) continue;
    ++failed;
    fmt::print("\nNOT CORRECT: {} {}: {}\n", schedule::name_of(result.algorithm->collective),
               result.algorithm->name, result.first_error);
  }
  fmt::print("\n{} algorithms, {} steps in {:.1f} s on {} threads, peak memory {:.0f} MiB: {}\n",
             results.size(), steps, seconds, options.threads, peak_megabytes(),
             failed == 0 ? "all proved" : fmt::format("{} FAILED", failed));
  return failed == 0 ? 0 : 1;
}

}  // namespace

Subcommand describe_verify() {
  const auto o = std::make_shared<VerifyArguments>();
  return {.options = {{"--ranks", &o->ranks, "N|FIRST..LAST",
                       "Verify the algorithms for this number of ranks, or for each number in this range"},
                      {"--collective", &o->collective, "NAME",
                       "Verify only the algorithms of this collective, for example allreduce"},
                      {"--algorithm", &o->algorithm, "NAME", "Verify only this algorithm, for example ring"},
                      {"--threads", &o->threads, "1..1024",
                       "Use this many threads. The default is the number of usable cores"}},
          .notes =
              "This command executes each algorithm symbolically in one process, so it needs no mpirun and "
              "does not\n"
              "test your network. It checks that the algorithm terminates and uses the input of each rank "
              "exactly\n"
              "once. It prints one line per algorithm, and the exit status is 1 if a check fails.",
          .run = [o] { return run_verify(*o); }};
}

}  // namespace tutti::tools
