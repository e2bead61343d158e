#pragma once

#include <fmt/format.h>

#include <optional>
#include <string_view>
#include <utility>

#include "tutti/error.hpp"

namespace tutti::base {

/// Marks an error that all ranks throw together, with the same text. Programs therefore print it only on
/// rank 0. Catch this class, and throw an AgreedAs.
class Agreed {
 public:
  virtual const char* what() const noexcept = 0;

  /// The rank on which the error was a SystemError, if it was one. A group without that rank may succeed.
  std::optional<int> faulty_rank;

 protected:
  ~Agreed() = default;
};

template <class PublicError>
class AgreedAs : public PublicError, public Agreed {
 public:
  using PublicError::PublicError;

  const char* what() const noexcept override { return PublicError::what(); }
};

using AgreedError = AgreedAs<InvalidArgument>;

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
