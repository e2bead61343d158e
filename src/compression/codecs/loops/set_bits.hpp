#pragma once

#include <array>
#include <cstdint>

namespace tutti::codecs::loops {

/// For each byte, the positions of its set bits in ascending order, followed by zeros.
alignas(64) inline constexpr auto set_bits = [] {
  std::array<std::array<std::uint32_t, 8>, 256> table{};
  for (unsigned byte = 0; byte < table.size(); ++byte) {
    for (unsigned bit = 0, found = 0; bit < 8; ++bit) {
      if ((byte >> bit & 1U) != 0) table[byte][found++] = bit;
    }
  }
  return table;
}();

}  // namespace tutti::codecs::loops
