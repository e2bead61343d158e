#pragma once

#include <cstddef>
#include <map>
#include <memory>
#include <span>

#include "collectives/mailbox/requests.hpp"

namespace tutti::collectives {

/// Finds receives that use the same memory while the program has not yet learned the result of the older one.
///
/// That is what a program does that polls by assigning new receives to its handles. The older receive is
/// released right afterwards, and must give its message back unharmed; see Matcher::defer().
class BufferClaims {
 public:
  /// Defers the unreported receives that overlap `buffer`, and returns whether there are any.
  bool clear(std::span<const std::byte> buffer);
  /// Must follow clear() of its buffer.
  void add(const std::shared_ptr<ReceiveRequest>& request);

 private:
  struct Claim {
    const std::byte* end = nullptr;
    std::weak_ptr<ReceiveRequest> request;
  };

  /// By the start of their buffers, which do not overlap. Claims outlast their receives, so that a loop over
  /// the same buffers allocates nothing. A deferred receive needs none, since nothing in its buffer is its
  /// own.
  std::map<const std::byte*, Claim> claims_;
  std::size_t next_sweep_ = 0;  ///< the number of claims at which the ended ones are removed
};

}  // namespace tutti::collectives
