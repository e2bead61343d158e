#pragma once

#include <memory>
#include <vector>

#include "net/addresses.hpp"
#include "net/handshake.hpp"
#include "net/socket.hpp"
#include "net/stream.hpp"
#include "tutti/types.hpp"

namespace tutti::net {

/// A group of processes that know each other, as one of them sees it.
struct AddressBook {
  Rank rank = 0;
  std::vector<Contact> contacts;  ///< one for each rank
  Credentials credentials = {};
  Socket listener = {};  ///< at the address of contacts[rank]; none in a group of one
  /// On rank 0, keeps MASTER_PORT closed but taken, so that a rank that comes too late cannot end up in
  /// another job.
  std::unique_ptr<Stream> rendezvous_port = {};
};

}  // namespace tutti::net
