#include "schedule/verify.hpp"

#include <algorithm>
#include <atomic>
#include <chrono>
#include <map>
#include <mutex>
#include <set>
#include <thread>

#include "base/error.hpp"

namespace tutti::schedule {
namespace {

/// One piece of work for a thread: all shapes of one algorithm at one rank count.
struct Task {
  std::size_t row;  ///< index of the algorithm in the list of tallies
  Rank ranks;
};

/// The sum of the finished tasks of one algorithm.
struct Tally {
  VerifyResult result;
  std::set<Rank> not_canonical;
};

/// The roots to check: 0, 1 and p - 1. With all roots, a check of many ranks would take too long.
std::vector<Rank> roots_of(const Algorithm& algorithm, Rank ranks) {
  if (!properties_of(algorithm.collective).rooted) return {0};
  std::set<Rank> roots{0, std::min<Rank>(1, ranks - 1), ranks - 1};
  return {roots.begin(), roots.end()};
}

/// Checks all radices and roots of one algorithm at one rank count.
VerifyResult prove(const Algorithm& algorithm, Rank ranks) {
  const auto begin = std::chrono::steady_clock::now();
  VerifyResult result{.algorithm = &algorithm};
  for (const std::uint32_t radix : algorithm.radices) {
    for (const Rank root : roots_of(algorithm, ranks)) {
      const CheckResult verdict = check(algorithm, ranks, root, radix);
      ++result.shapes;
      result.steps += verdict.steps;
      result.correct += verdict.correct ? 1 : 0;
      result.equal_bits += verdict.equal_bits ? 1 : 0;
      result.canonical += verdict.canonical ? 1 : 0;
      if (!verdict.correct && result.first_error.empty()) {
        result.first_error =
            fmt::format("{} ranks, root {}, radix {}: {}", ranks, root, radix, verdict.first_error);
      }
    }
  }
  result.seconds = std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
  return result;
}

void merge(Tally& tally, const VerifyResult& part, Rank ranks) {
  VerifyResult& total = tally.result;
  total.shapes += part.shapes;
  total.correct += part.correct;
  total.equal_bits += part.equal_bits;
  total.canonical += part.canonical;
  total.steps += part.steps;
  total.seconds += part.seconds;
  if (total.first_error.empty()) total.first_error = part.first_error;
  if (part.canonical != part.shapes) tally.not_canonical.insert(ranks);
}

std::string canonical_text(const VerifyResult& result) {
  if (result.canonical == result.shapes) return "all";
  if (result.canonical_up_to > 0) return fmt::format("p <= {}", result.canonical_up_to);
  return fmt::format("{} of {}", result.canonical, result.shapes);
}

std::string part_text(std::uint64_t part, std::uint64_t all) {
  return part == all ? "all" : fmt::format("{} of {}", part, all);
}

}  // namespace

std::vector<VerifyResult> verify(const VerifyOptions& options) {
  base::require(options.first >= 1 && options.first <= options.last,
                "invalid range of rank counts {}..{}: the first must be at least 1 and not above the last",
                options.first, options.last);
  std::vector<Tally> tallies;
  for (const Algorithm& algorithm : algorithms()) {
    if (options.collective && algorithm.collective != *options.collective) continue;
    if (!options.algorithm.empty() && !algorithm.is_named(options.algorithm)) continue;
    tallies.push_back({{.algorithm = &algorithm}, {}});
  }
  base::require(!tallies.empty(), "unknown algorithm '{}'{}; `tutti verify` without options lists all",
                options.algorithm,
                options.collective ? fmt::format(" for {}", name_of(*options.collective)) : "");
  // Large rank counts take longest. They start first, so that all threads finish at about the same time.
  std::vector<Task> tasks;
  for (Rank ranks = options.last; ranks >= options.first; --ranks) {
    for (std::size_t row = 0; row < tallies.size(); ++row) tasks.push_back({row, ranks});
  }
  std::atomic<std::size_t> next{0};
  std::mutex mutex;
  std::size_t done = 0;
  const auto work = [&] {
    for (std::size_t i = next++; i < tasks.size(); i = next++) {
      const Task task = tasks[i];
      const VerifyResult part = prove(*tallies[task.row].result.algorithm, task.ranks);
      const std::scoped_lock lock(mutex);
      merge(tallies[task.row], part, task.ranks);
      if (options.progress) options.progress(++done, tasks.size());
    }
  };
  {
    std::vector<std::jthread> threads;
    for (unsigned t = 1; t < options.threads; ++t) threads.emplace_back(work);
    work();
  }
  std::vector<VerifyResult> results;
  for (Tally& tally : tallies) {
    if (options.first == 1 && !tally.not_canonical.empty())
      tally.result.canonical_up_to = *tally.not_canonical.begin() - 1;
    results.push_back(std::move(tally.result));
  }
  return results;
}

std::string table_of(const std::vector<VerifyResult>& results, const VerifyOptions& options) {
  std::string text = fmt::format("ranks {}..{}, every radix; rooted collectives: roots 0, 1 and p-1\n\n",
                                 options.first, options.last);
  text += fmt::format("{:<15} {:<19} {:>7} {:>8} {:>8} {:>10} {:>14} {:>9}\n", "collective", "algorithm",
                      "shapes", "correct", "agree", "canonical", "steps", "seconds");
  for (const VerifyResult& result : results) {
    text += fmt::format("{:<15} {:<19} {:>7} {:>8} {:>8} {:>10} {:>14} {:>9.2f}\n",
                        name_of(result.algorithm->collective), result.algorithm->name, result.shapes,
                        part_text(result.correct, result.shapes), part_text(result.equal_bits, result.shapes),
                        canonical_text(result), result.steps, result.seconds);
  }
  return text;
}

}  // namespace tutti::schedule
