#pragma once

#include <fmt/format.h>

#include <optional>
#include <string_view>
#include <utility>

#include "tutti/error.hpp"

namespace tutti::base {

/// An error that all ranks throw together, with the same text. Programs therefore print it only on rank 0.
class AgreedError : public InvalidArgument {
 public:
  using InvalidArgument::InvalidArgument;

  /// The rank on which the error was a SystemError, if it was one. A group without that rank may succeed.
  std::optional<int> faulty_rank;
};

/// The SystemError of another rank, which has made a collective call fail on this one too.
class PeerSystemError : public SystemError {
 public:
  using SystemError::SystemError;
};

/// Throws an exception of type E with a message in the format of {fmt}. It is not inlined, so that a check
/// costs its caller only a comparison.
template <class E = Error, class... Args>
[[noreturn, gnu::cold, gnu::noinline]] void fail(fmt::format_string<Args...> format, Args&&... args) {
  throw E(fmt::format(format, std::forward<Args>(args)...));
}

/// Throws InvalidArgument with a formatted message if `ok` is false.
template <class... Args>
void require(bool ok, fmt::format_string<Args...> format, Args&&... args) {
  if (!ok) fail<InvalidArgument>(format, std::forward<Args>(args)...);
}

/// Describes a value of errno, such as "No such file or directory (errno 2)".
std::string errno_text(int error_number);

}  // namespace tutti::base
