#pragma once

#include <cstddef>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/non_copyable.hpp"
#include "bootstrap/rendezvous.hpp"

namespace tutti::bootstrap {

inline constexpr std::size_t max_contact_bytes = 2048;
inline constexpr Seconds rendezvous_keep_alive{2};

/// The limit for a message that may contain the address book of `size` ranks.
inline std::size_t max_book_bytes(Rank size) {
  return 2 * max_contact_bytes * static_cast<std::size_t>(size);
}

/// Whether a connection of a rendezvous should be given up. That does no harm, since a rank can come again,
/// and so the limit is short: a host that has vanished may already have a successor with the same name.
bool has_vanished(const net::Stream& stream, net::Poller& poller);

/// Fetches the encoded address book from this rank's parent in the tree, and passes it on to the children:
/// step 5 in rendezvous.hpp. Nothing blocks.
class BookRelay : private base::NonCopyable {
 public:
  /// `credentials` are those of the new group, and `listener` is this rank's port in the group.
  BookRelay(const Participant& participant, net::Credentials credentials, net::Socket listener);

  void call_parent(std::vector<net::Address> addresses);
  /// Takes the book, from rank 0 or from the parent.
  void set_book(std::string encoded);
  /// Returns false, once, if the call to the parent has failed.
  bool advance(net::Poller& poller);

  bool has_book() const { return book_.has_value(); }

  /// Decodes the book, and hands the port over. Throws InvalidArgument if the book is malformed.
  net::AddressBook finish() &&;

 private:
  bool fetch(net::Poller& poller);
  void serve_children(net::Poller& poller);

  const Participant& participant_;
  const net::Credentials credentials_;
  net::Listener listener_;
  std::optional<net::Dial> dial_;
  std::unique_ptr<net::Stream> parent_;
  std::map<Rank, std::unique_ptr<net::Stream>> children_;  ///< null until a child calls; erased once served
  std::optional<std::string> book_;                        ///< a line for each contact
};

}  // namespace tutti::bootstrap
