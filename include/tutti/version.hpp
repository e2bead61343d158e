#pragma once

// The only definition of the version: cmake/version.cmake and pyproject.toml parse these three lines.
#define TUTTI_VERSION_MAJOR 0
#define TUTTI_VERSION_MINOR 6
#define TUTTI_VERSION_PATCH 0

/// @cond
#define TUTTI_QUOTE_VERSION(x, y, z) #x "." #y "." #z
#define TUTTI_EXPAND_VERSION(x, y, z) TUTTI_QUOTE_VERSION(x, y, z)

/// @endcond

namespace tutti {
/// The version of these headers, as "MAJOR.MINOR.PATCH". For `#if`, use `TUTTI_VERSION_MAJOR`,
/// `TUTTI_VERSION_MINOR` and `TUTTI_VERSION_PATCH`.
inline constexpr const char* version =
    TUTTI_EXPAND_VERSION(TUTTI_VERSION_MAJOR, TUTTI_VERSION_MINOR, TUTTI_VERSION_PATCH);
}  // namespace tutti

#undef TUTTI_EXPAND_VERSION
#undef TUTTI_QUOTE_VERSION
