#pragma once

#include <unistd.h>

#include <array>
#include <string>

#include "support/catch.hpp"

namespace tutti {

/// Returns what `act` writes to standard error. The text must fit in the buffer of a pipe.
template <class Act>
std::string standard_error_of(const Act& act) {
  std::array<int, 2> ends{};
  REQUIRE(pipe(ends.data()) == 0);
  const int saved = dup(2);
  REQUIRE(dup2(ends[1], 2) == 2);
  close(ends[1]);
  act();
  dup2(saved, 2);
  close(saved);
  std::string text;
  std::array<char, 256> chunk{};
  for (ssize_t n; (n = ::read(ends[0], chunk.data(), chunk.size())) > 0;)
    text.append(chunk.data(), static_cast<std::size_t>(n));
  close(ends[0]);
  return text;
}

}  // namespace tutti
