#pragma once

#include <fmt/format.h>

#include <cstdint>
#include <string>
#include <utility>

#include "base/error.hpp"
#include "base/named_options.hpp"
#include "support/amount.hpp"

namespace tutti {

/// Returns the first and the last seed of a random test: `few` of them, or `many` in the long tier.
/// TUTTI_TEST_SEEDS=17 or 17-99 selects others.
inline std::pair<std::uint64_t, std::uint64_t> selected_seeds(int few, int many) {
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

}  // namespace tutti
