#include "bootstrap/book_relay.hpp"

#include <algorithm>
#include <utility>

#include "base/error.hpp"

namespace tutti::bootstrap {

bool has_vanished(const net::Stream& stream, net::Poller& poller) {
  constexpr Seconds limit{6};
  poller.wake_at(poller.now() + rendezvous_keep_alive);
  return stream.socket().stalled_for() > limit;
}

BookRelay::BookRelay(const Participant& participant, net::Credentials credentials, net::Socket listener)
    : participant_(participant),
      credentials_(std::move(credentials)),
      listener_(std::move(listener), credentials_, participant.log) {
  for (const Rank child : net::children_in_tree(participant.rank, participant.size))
    children_.emplace(child, nullptr);
}

void BookRelay::call_parent(std::vector<net::Address> addresses) {
  // A parent answers before it has the book, so this limit need not grow with the group.
  constexpr Seconds answer_limit{10};
  const Rank rank = participant_.rank;
  dial_.emplace(std::move(addresses), credentials_,
                net::Hello{.from = rank, .to = net::parent_in_tree(rank), .size = participant_.size});
  dial_->limit_answers(answer_limit);
}

void BookRelay::set_book(std::string encoded) {
  dial_.reset();
  parent_.reset();
  book_ = std::move(encoded);
  for (const auto& [child, stream] : children_) {
    if (stream) stream->send_frame(*book_);
  }
}

bool BookRelay::advance(net::Poller& poller) {
  const bool has_failed = !fetch(poller);
  if (has_failed) {
    dial_.reset();
    parent_.reset();
  }
  // Later callers are for the group's Connector, and wait in the backlog of the port.
  if (!children_.empty()) serve_children(poller);
  return !has_failed;
}

bool BookRelay::fetch(net::Poller& poller) {
  if (dial_) {
    parent_ = dial_->advance(poller);
    if (!parent_) return !dial_->has_tried_all();
    dial_.reset();
    parent_->socket().keep_alive(rendezvous_keep_alive, rendezvous_keep_alive);
  }
  if (!parent_) return true;
  if (auto frame = parent_->take_frame(max_book_bytes(participant_.size))) {
    set_book(std::move(*frame));
    return true;
  }
  if (parent_->is_broken() || has_vanished(*parent_, poller)) return false;
  parent_->watch(poller);
  return true;
}

void BookRelay::serve_children(net::Poller& poller) {
  for (net::Caller& caller : listener_.advance(poller)) {
    const auto child = children_.find(caller.hello.from);
    if (caller.hello.purpose != net::Purpose::rendezvous || child == children_.end()) continue;
    listener_.welcome(*caller.stream);
    if (book_) caller.stream->send_frame(*book_);
    child->second = std::move(caller.stream);
  }
  std::erase_if(children_, [this](const auto& child) {
    net::Stream* const stream = child.second.get();
    return stream != nullptr && ((stream->flush() && book_) || stream->is_broken());
  });
  for (const auto& [child, stream] : children_) {
    if (stream && stream->has_output()) poller.watch(stream->socket().descriptor(), POLLOUT);
  }
}

net::AddressBook BookRelay::finish() && {
  net::AddressBook book{.rank = participant_.rank,
                        .contacts = {},
                        .credentials = credentials_,
                        .listener = std::move(listener_).release()};
  const std::string& lines = book_.value();
  for (std::size_t begin = 0; begin < lines.size();) {
    const std::size_t end = std::min(lines.find('\n', begin), lines.size());
    book.contacts.push_back(net::Contact::decode(lines.substr(begin, end - begin)));
    begin = end + 1;
  }
  base::require(std::ssize(book.contacts) == participant_.size,
                "rank 0 has sent {} addresses for {} ranks; use the same version of tutti on all nodes",
                book.contacts.size(), participant_.size);
  return book;
}

}  // namespace tutti::bootstrap
