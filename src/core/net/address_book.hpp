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

/// The ranks of a group form a binomial tree. The parent of a rank has the same bits, except for the lowest
/// one that is set. Returns -1 for rank 0.
inline Rank parent_in_tree(Rank rank) {
  return rank == 0 ? -1 : rank & (rank - 1);
}

inline std::vector<Rank> children_in_tree(Rank rank, Rank size) {
  std::vector<Rank> children;
  for (Rank bit = 1; bit < size - rank && (rank & bit) == 0; bit *= 2) children.push_back(rank + bit);
  return children;
}

}  // namespace tutti::net
