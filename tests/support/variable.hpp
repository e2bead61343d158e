#pragma once

#include <cstdlib>

namespace tutti {

/// Sets a variable for the lifetime of the object. Only tests do this: the library never writes
/// the environment.
struct Variable {
  const char* name;

  Variable(const char* n, const char* value) : name(n) { setenv(n, value, 1); }

  Variable(const Variable&) = delete;
  Variable& operator=(const Variable&) = delete;

  ~Variable() { unsetenv(name); }
};

}  // namespace tutti
