#pragma once

#include <cstring>
#include <span>

namespace tutti {

/// Whether two arrays are bit-identical. Unlike with ==, -0 differs from +0, and a NaN equals itself.
inline bool same_bits(std::span<const float> a, std::span<const float> b) {
  return a.size() == b.size() && (a.empty() || std::memcmp(a.data(), b.data(), a.size_bytes()) == 0);
}

}  // namespace tutti
