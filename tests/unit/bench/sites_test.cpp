#include "bench/sites.hpp"

#include <fmt/ranges.h>

#include "base/error.hpp"
#include "bench/limit.hpp"
#include "bench/measure.hpp"
#include "support/catch.hpp"
#include "support/shapes.hpp"

using namespace tutti;

namespace {

/// Returns the sites that are found for nodes in these sites, as letters, and counts the measurements.
std::string found_in(std::string_view sites, double ratio, std::size_t* measurements = nullptr) {
  std::string letters(sites.size(), ' ');
  char next = 'A';
  const auto found = bench::find_sites(static_cast<Rank>(sites.size()), [&](Rank a, Rank b) {
    if (measurements != nullptr) ++*measurements;
    const double noise = 1 - 0.1 * ((a + 2 * b) % 3);
    return (sites[static_cast<std::size_t>(a)] == sites[static_cast<std::size_t>(b)] ? ratio : 1) * noise;
  });
  for (const std::vector<Rank>& site : found.nodes) {
    for (const Rank node : site) letters[static_cast<std::size_t>(node)] = next;
    ++next;
  }
  return letters;
}

}  // namespace

TEST_CASE("sites are found in any order of the nodes, also if the first is alone") {
  for (const std::string_view sites :
       {"AAABBB", "ABABAB", "ABBCC", "ABB", "AAAA", "ABCABCABC", "ABCDEFGG", "ABCDEFBGG"})
    CHECK(found_in(sites, 10) == sites);
  CHECK(found_in("AABB", 2.5) == "AAAA");
}

TEST_CASE("many nodes need few measurements") {
  const std::string sites = std::string(100, 'A') + std::string(100, 'B');
  std::size_t measurements = 0;
  CHECK(found_in(sites, 10, &measurements) == sites);
  CHECK(measurements <= 3 * sites.size());
}

TEST_CASE("a benchmark reports the bytes on the slowest level beside the minimum") {
  run_on(Shape("a1:2 b1:2 a2:2"), [](Communicator& world) {
    const auto row = [&](std::string order) {
      const bench::Options options{
          .begin = 3 << 20, .end = 3 << 20, .iterations = 1, .warmup = 0, .order = std::move(order)};
      return bench::measure(world, nullptr, base::SteadyClock(), options, [](const bench::Row&) {}).front();
    };
    const bench::Row in_levels = row("levels");
    base::require(in_levels.link_bytes == 3 << 20 && in_levels.min_link_bytes == 3 << 20, "{} of {} bytes",
                  in_levels.link_bytes, in_levels.min_link_bytes);
    base::require(in_levels.sent_bytes > 2 * in_levels.link_bytes, "the messages within a site are missing");
    base::require(row("canonical").link_bytes > in_levels.link_bytes, "canonical order costs nothing");
  });
}
