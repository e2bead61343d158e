#include "transport/mpi/message_channel.hpp"

#include <algorithm>
#include <cstddef>
#include <cstring>
#include <utility>

#include "base/bits.hpp"
#include "base/error.hpp"

namespace tutti::transport {
namespace {

constexpr int header_tag = 0;
constexpr int payload_tag = 1;

/// The longest payload that travels with its header.
constexpr std::size_t short_bytes = 8000;

/// The most parts of a message whose receives are posted at a time.
constexpr std::size_t parts_in_flight = 16;

struct Header {
  std::uint64_t identity = 0;
  std::uint64_t tag = 0;
  std::uint64_t bytes = 0;

  bool is_short() const { return bytes <= short_bytes; }

  /// The size of the part that begins at `offset`. Parts fit into the cache, unless there would be hundreds,
  /// which every probe would have to pass over. MPI counts with int.
  std::size_t part_at(std::size_t offset) const {
    return std::min(bytes - offset, std::clamp<std::size_t>(bytes / 256, 128 << 10, 1 << 30));
  }
};

bool has_ended(MPI_Request& request, Rank peer) {
  int done = 0;
  const int code = MPI_Test(&request, &done, MPI_STATUS_IGNORE);
  if (code != MPI_SUCCESS)
    base::fail<PeerLostError>("a message to or from rank {} of the job failed: {}", peer,
                              mpi_error_text(code));
  return done != 0;
}

}  // namespace

struct MessageChannel::Send {
  Rank peer = 0;
  std::shared_ptr<std::byte[]> memory;     ///< the header and the payload
  std::vector<MPI_Request> requests = {};  ///< those that are not complete
};

MessageChannel::MessageChannel(MPI_Comm world) {
  mpi_check(MPI_Comm_dup(world, &comm_), "MPI_Comm_dup");
  mpi_check(MPI_Comm_set_errhandler(comm_, MPI_ERRORS_RETURN), "MPI_Comm_set_errhandler");
  int size = 0;
  mpi_check(MPI_Comm_size(comm_, &size), "MPI_Comm_size");
  sent_counts_.resize(static_cast<std::size_t>(size));
}

void MessageChannel::open(std::uint64_t identity) {
  const std::scoped_lock lock(mutex_);
  inboxes_[identity];
}

void MessageChannel::close(std::uint64_t identity) {
  const std::scoped_lock lock(mutex_);
  inboxes_.erase(identity);
}

std::shared_ptr<MessageChannel::Send> MessageChannel::send(std::uint64_t identity, Rank peer,
                                                           std::uint32_t tag,
                                                           std::span<const std::byte> data) {
  const Header header{identity, tag, data.size()};
  auto send = std::make_shared<Send>(Send{peer, allocate_payload(sizeof header + data.size())});
  // All memory is allocated first, because half a message cannot be taken back.
  const std::size_t parts = header.is_short() ? 0 : base::ceil_div(data.size(), header.part_at(0));
  send->requests.reserve(1 + parts);
  std::vector<std::byte*> places(parts);
  const auto start = [&](const std::byte* from, std::size_t bytes, int mpi_tag) {
    mpi_check(MPI_Isend(from, static_cast<int>(bytes), MPI_BYTE, peer, mpi_tag, comm_,
                        &send->requests.emplace_back(MPI_REQUEST_NULL)),
              "MPI_Isend");
  };
  std::memcpy(send->memory.get(), &header, sizeof header);
  std::byte* const payload = send->memory.get() + sizeof header;
  if (header.is_short()) std::copy_n(data.data(), data.size(), payload);
  const std::scoped_lock lock(mutex_);
  outgoing_.remove_if([](const auto& earlier) { return earlier->requests.empty(); });
  outgoing_.push_back(send);
  start(send->memory.get(), sizeof header + (header.is_short() ? data.size() : 0), header_tag);
  ++sent_counts_[static_cast<std::size_t>(peer)];
  // A part takes the place of one that has been sent, if possible. New pages would cost more than the copy.
  for (std::size_t part = 0, reused = 0; part < parts; ++part) {
    const bool may_reuse = reused < part && has_ended(send->requests[1 + reused], peer);
    places[part] = may_reuse ? places[reused++] : payload + (part - reused) * header.part_at(0);
    const std::size_t offset = part * header.part_at(0);
    std::memcpy(places[part], data.data() + offset, header.part_at(offset));
    start(places[part], header.part_at(offset), payload_tag);
  }
  return send;
}

bool MessageChannel::test(Send& send) {
  const std::scoped_lock lock(mutex_);
  return is_complete(send);
}

bool MessageChannel::is_complete(Send& send) {
  while (!send.requests.empty() && has_ended(send.requests.back(), send.peer)) send.requests.pop_back();
  if (send.requests.empty()) send.memory.reset();
  return send.requests.empty();
}

void MessageChannel::post(std::list<Piece>& pieces, Rank from, int tag, std::size_t bytes) {
  Piece& piece = pieces.emplace_back(Piece{allocate_payload(bytes)});
  mpi_check(
      MPI_Irecv(piece.memory.get(), static_cast<int>(bytes), MPI_BYTE, from, tag, comm_, &piece.request),
      "MPI_Irecv");
}

/// If a header has arrived, starts to receive it and returns true.
bool MessageChannel::accept_header() {
  int found = 0;
  MPI_Status status;
  mpi_check(MPI_Iprobe(MPI_ANY_SOURCE, header_tag, comm_, &found, &status), "MPI_Iprobe");
  if (found == 0) return false;
  int bytes = 0;
  MPI_Get_count(&status, MPI_BYTE, &bytes);
  post(incoming_[status.MPI_SOURCE].headers, status.MPI_SOURCE, header_tag, static_cast<std::size_t>(bytes));
  return true;
}

/// Moves the next short message or part from a rank to its inbox. Returns false if it is not complete.
bool MessageChannel::deliver_next(Rank from, Arrivals& arrivals) {
  if (arrivals.headers.empty() || !has_ended(arrivals.headers.front().request, from)) return false;
  const std::shared_ptr<std::byte[]>& memory = arrivals.headers.front().memory;
  Header header;
  std::memcpy(&header, memory.get(), sizeof header);
  UserMessage next{from, static_cast<std::uint32_t>(header.tag), header.bytes};
  if (header.is_short()) {
    next.data = {memory, memory.get() + sizeof header};
  } else {
    // More parts are posted only while the first one is on its way, so that it is copied from the cache.
    while (arrivals.parts.empty() || !has_ended(arrivals.parts.front().request, from)) {
      if (arrivals.posted == header.bytes || arrivals.parts.size() == parts_in_flight) return false;
      post(arrivals.parts, from, payload_tag, header.part_at(arrivals.posted));
      arrivals.posted += header.part_at(arrivals.posted);
    }
    next.bytes = header.part_at(arrivals.delivered);
    next.data = arrivals.parts.front().memory;
    next.bytes_before = arrivals.delivered;
    next.bytes_after = header.bytes - next.bytes_before - next.bytes;
  }
  if (const auto inbox = inboxes_.find(header.identity); inbox != inboxes_.end())
    inbox->second.push_back(next);
  if (!header.is_short()) arrivals.parts.pop_front();
  arrivals.delivered += next.bytes;
  if (next.bytes_after > 0) return true;
  arrivals.headers.pop_front();
  arrivals.posted = arrivals.delivered = 0;
  ++received_count_;
  return true;
}

/// Delivers one short message or part of each rank. Returns whether there was any.
bool MessageChannel::deliver_some() {
  bool has_moved = false;
  for (auto& [from, arrivals] : incoming_) {
    try {
      if (!arrivals.has_failed && deliver_next(from, arrivals)) has_moved = true;
    } catch (const PeerLostError&) {
      arrivals.has_failed = true;
      throw;
    }
  }
  std::erase_if(incoming_, [](const auto& entry) { return entry.second.headers.empty(); });
  return has_moved;
}

/// Accepts a header, and calls deliver_some(). Returns whether anything has moved.
bool MessageChannel::receive_some() {
  const bool has_accepted = accept_header();
  return deliver_some() || has_accepted;
}

void MessageChannel::advance() noexcept {
  const std::unique_lock lock(mutex_, std::try_to_lock);
  try {
    while (lock && deliver_some()) {
    }
  } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): take() tries again
  } catch (...) {
    failure_ = std::current_exception();
  }
}

std::optional<UserMessage> MessageChannel::take(std::uint64_t identity) {
  const std::scoped_lock lock(mutex_);
  std::deque<UserMessage>& inbox = inboxes_.at(identity);
  if (inbox.empty() && failure_) std::rethrow_exception(std::exchange(failure_, nullptr));
  while (inbox.empty() && receive_some()) {
  }
  if (inbox.empty()) return std::nullopt;
  UserMessage first = std::move(inbox.front());
  inbox.pop_front();
  return first;
}

bool MessageChannel::is_arriving(std::uint64_t identity, Rank from) const {
  const std::scoped_lock lock(mutex_);
  const auto arrivals = incoming_.find(from);
  return std::ranges::count(inboxes_.at(identity), from, &UserMessage::peer) > 0 ||
         (arrivals != incoming_.end() && !arrivals->second.has_failed);
}

std::vector<std::int64_t> MessageChannel::sent_counts() const {
  const std::scoped_lock lock(mutex_);
  return sent_counts_;
}

bool MessageChannel::drain(std::int64_t expected) {
  const std::scoped_lock lock(mutex_);
  while (receive_some()) {
  }
  outgoing_.remove_if([](const auto& send) { return is_complete(*send); });
  const bool has_failed =
      std::ranges::any_of(incoming_, [](const auto& entry) { return entry.second.has_failed; });
  return (received_count_ >= expected || has_failed) && outgoing_.empty();
}

}  // namespace tutti::transport
