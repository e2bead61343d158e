#include "transport/mpi/message_channel.hpp"

#include <algorithm>
#include <array>
#include <cstddef>
#include <utility>

#include "base/error.hpp"

namespace tutti::transport {
namespace {

constexpr int header_tag = 0;
constexpr int payload_tag = 1;

/// MPI counts with int, so longer payloads are sent in parts.
constexpr std::size_t payload_part_bytes = std::size_t{1} << 30;

}  // namespace

struct MessageChannel::Transfer {
  struct Header {
    std::uint64_t identity = 0;
    std::uint64_t tag = 0;
    std::uint64_t bytes = 0;
    std::array<std::byte, 1000> short_payload = {};  ///< only its used part is sent

    bool has_payload() const { return bytes <= short_payload.size(); }

    int sent_bytes() const {
      return static_cast<int>(offsetof(Header, short_payload) + (has_payload() ? bytes : 0));
    }
  };

  Header header;
  UserMessage message;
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

std::shared_ptr<MessageChannel::Transfer> MessageChannel::send(std::uint64_t identity, UserMessage message) {
  const std::scoped_lock lock(mutex_);
  outgoing_.remove_if([](const auto& earlier) { return earlier->requests.empty(); });
  const Transfer::Header header{identity, message.tag, message.bytes};
  Transfer& transfer =
      *outgoing_.emplace_back(std::make_shared<Transfer>(Transfer{header, std::move(message)}));
  if (header.has_payload())
    std::copy_n(transfer.message.data.get(), header.bytes, transfer.header.short_payload.data());
  MPI_Request request = MPI_REQUEST_NULL;
  mpi_check(MPI_Isend(&transfer.header, header.sent_bytes(), MPI_BYTE, transfer.message.peer, header_tag,
                      comm_, &request),
            "MPI_Isend");
  transfer.requests.push_back(request);
  ++sent_counts_[static_cast<std::size_t>(transfer.message.peer)];
  start_payload(transfer, false);
  return outgoing_.back();
}

void MessageChannel::start_payload(Transfer& transfer, bool is_receive) {
  const UserMessage& message = transfer.message;
  if (transfer.header.has_payload()) {
    if (is_receive) std::copy_n(transfer.header.short_payload.data(), message.bytes, message.data.get());
    return;
  }
  for (std::size_t offset = 0; offset < message.bytes; offset += payload_part_bytes) {
    std::byte* const part = message.data.get() + offset;
    const auto bytes = static_cast<int>(std::min(message.bytes - offset, payload_part_bytes));
    MPI_Request request = MPI_REQUEST_NULL;
    mpi_check(is_receive ? MPI_Irecv(part, bytes, MPI_BYTE, message.peer, payload_tag, comm_, &request)
                         : MPI_Isend(part, bytes, MPI_BYTE, message.peer, payload_tag, comm_, &request),
              is_receive ? "MPI_Irecv" : "MPI_Isend");
    transfer.requests.push_back(request);
  }
}

bool MessageChannel::test(Transfer& transfer) {
  const std::scoped_lock lock(mutex_);
  return is_complete(transfer);
}

bool MessageChannel::is_complete(Transfer& transfer) {
  for (; !transfer.requests.empty(); transfer.requests.pop_back()) {
    int done = 0;
    const int code = MPI_Test(&transfer.requests.back(), &done, MPI_STATUS_IGNORE);
    if (code != MPI_SUCCESS)
      base::fail<PeerLostError>("a message to or from rank {} of the job failed: {}", transfer.message.peer,
                                mpi_error_text(code));
    if (done == 0) return false;
  }
  return true;
}

/// If a header has arrived, starts to receive its payload and returns true.
bool MessageChannel::accept_header() {
  if (!unallocated_) {
    int found = 0;
    MPI_Status status;
    mpi_check(MPI_Iprobe(MPI_ANY_SOURCE, header_tag, comm_, &found, &status), "MPI_Iprobe");
    if (found == 0) return false;
    Transfer::Header header;
    // This does not block: every MPI library sends so short a message eagerly.
    mpi_check(
        MPI_Recv(&header, sizeof header, MPI_BYTE, status.MPI_SOURCE, header_tag, comm_, MPI_STATUS_IGNORE),
        "MPI_Recv");
    unallocated_ = std::make_shared<Transfer>(
        Transfer{header, {status.MPI_SOURCE, static_cast<std::uint32_t>(header.tag), header.bytes}});
  }
  unallocated_->message.data = allocate_payload(unallocated_->message.bytes);
  start_payload(*incoming_.emplace_back(std::move(unallocated_)), true);
  return true;
}

/// Moves the complete messages of all communicators to their inboxes.
void MessageChannel::receive_all() {
  while (accept_header()) {
  }
  std::vector<Rank> incomplete;  // their later messages have to wait
  for (auto at = incoming_.begin(); at != incoming_.end();) {
    Transfer& transfer = **at;
    if (std::ranges::count(incomplete, transfer.message.peer) > 0 || !is_complete(transfer)) {
      incomplete.push_back(transfer.message.peer);
      ++at;
      continue;
    }
    if (const auto inbox = inboxes_.find(transfer.header.identity); inbox != inboxes_.end())
      inbox->second.push_back(std::move(transfer.message));
    at = incoming_.erase(at);
    ++received_count_;
  }
}

std::optional<UserMessage> MessageChannel::take(std::uint64_t identity) {
  const std::scoped_lock lock(mutex_);
  receive_all();
  std::deque<UserMessage>& inbox = inboxes_.at(identity);
  if (inbox.empty()) return std::nullopt;
  UserMessage first = std::move(inbox.front());
  inbox.pop_front();
  return first;
}

bool MessageChannel::is_arriving(std::uint64_t identity, Rank from) const {
  const std::scoped_lock lock(mutex_);
  return std::ranges::count(inboxes_.at(identity), from, &UserMessage::peer) > 0 ||
         std::ranges::any_of(incoming_, [&](const auto& transfer) { return transfer->message.peer == from; });
}

std::vector<std::int64_t> MessageChannel::sent_counts() const {
  const std::scoped_lock lock(mutex_);
  return sent_counts_;
}

bool MessageChannel::drain(std::int64_t expected) {
  const std::scoped_lock lock(mutex_);
  receive_all();
  outgoing_.remove_if([](const auto& transfer) { return is_complete(*transfer); });
  return received_count_ >= expected && outgoing_.empty();
}

}  // namespace tutti::transport
