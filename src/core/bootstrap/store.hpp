#pragma once

#include <string>

#include "base/clock.hpp"
#include "base/log.hpp"
#include "net/socket.hpp"

namespace tutti::bootstrap {

/// A connection to the key-value store that torchrun serves (TCPStore in PyTorch). For one thread at a time.
/// Calls throw what net::Socket throws, and InvalidArgument if the answer is malformed.
class StoreClient {
 public:
  /// Connects to the store, which may start later than this process, and whose name may not resolve yet.
  /// Throws TimeoutError after `timeout`, which is also the limit of each call.
  StoreClient(const net::Address& address, Seconds timeout, const base::Log& log);

  void put(const std::string& key, const std::string& value);
  /// Returns the value of a key, or "" if it has none.
  std::string find(const std::string& key);

 private:
  net::Socket socket_;
};

}  // namespace tutti::bootstrap
