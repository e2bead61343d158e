#include "base/log.hpp"

#include <fmt/ranges.h>

#include <array>
#include <cstdio>

#include "base/error.hpp"

namespace tutti::base {
namespace {

constexpr std::array<std::string_view, 3> names{"error", "warning", "info"};

}  // namespace

void Log::write(Level level, std::string_view text) const {
  // One write call for each line, so that lines of several ranks do not mix.
  const std::string line =
      fmt::format("tutti [{}] {}: {}\n", where_, names[static_cast<std::size_t>(level)], text);
  std::fwrite(line.data(), 1, line.size(), stderr);
}

bool Log::is_first(std::string_view format) const {
  const std::scoped_lock lock(written_->mutex);
  return written_->formats.emplace(format).second;
}

Level level_from(std::string_view name) {
  for (std::size_t i = 0; i < names.size(); ++i) {
    if (names[i] == name) return static_cast<Level>(i);
  }
  fail<InvalidArgument>("unknown log level '{}'; expected one of {}", name, fmt::join(names, ", "));
}

}  // namespace tutti::base
