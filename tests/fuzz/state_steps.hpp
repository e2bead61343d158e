#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "base/state.hpp"
#include "driver.hpp"

namespace tutti::fuzz {

/// Returns the header and the arrays of a state, from which state_file() makes its file again.
inline std::vector<Step> steps_of(const State& state) {
  const std::string file = state.encode();
  const std::size_t begin = file.find(',', base::StateEncoder::start_bytes) + 1;
  const std::size_t end = sizeof(std::uint64_t) + value_from<std::uint64_t>(file);
  return {{0, file.substr(begin, end - begin)}, {0, file.substr(end)}};
}

}  // namespace tutti::fuzz
