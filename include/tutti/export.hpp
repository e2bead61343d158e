#pragma once

// Unlike #error, a missing file ends the compilation, so that hundreds of errors do not follow.
#if defined(__cplusplus) && __cplusplus < 202002L
#include "tutti's C++ headers need C++20. Pass -std=c++20, or use the C API in tutti.h"
#endif

/// Marks a class or function that the shared library exports. All other symbols are hidden.
#define TUTTI_API __attribute__((visibility("default")))
