#pragma once

#include <string>

#include "support/virtual_time.hpp"

namespace tutti {

/// Ends the test case, or its current section or generated value, and reports the test case as skipped.
/// Checks that have already failed still count. Call it from the main thread.
[[noreturn]] void skip_test(const std::string& reason);

inline void skip_unless(bool condition, const std::string& reason) {
  if (!condition) skip_test(reason);
}

/// For a test case whose verdict would depend on the load of the machine if it ran in real time.
inline void skip_in_real_time() {
  skip_unless(virtual_time::is_active(), "it needs virtual time");
}

}  // namespace tutti
