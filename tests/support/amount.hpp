#pragma once

#include "base/options.hpp"

namespace tutti {

/// Returns true in tests with the ctest label `long`, which check more cases of the same kinds: more ranks,
/// codecs and random calls. `scripts/test all` leaves them out.
inline bool is_long_test() {
  return base::environment("TUTTI_TEST_LONG").has_value();
}

/// Returns `many` in long tests, otherwise `few`.
template <class T>
T amount(T few, T many) {
  return is_long_test() ? many : few;
}

}  // namespace tutti
