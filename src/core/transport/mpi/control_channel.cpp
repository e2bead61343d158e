#include "transport/mpi/control_channel.hpp"

#include <algorithm>
#include <array>
#include <cstddef>

namespace tutti::transport {
namespace {

/// Largest number of received messages to keep. Messages for communicators that no longer exist are never
/// read, so the oldest ones are dropped.
constexpr std::size_t max_arrived = 10'000;

}  // namespace

/// A control message as MPI sends it. The unused end of the text is not sent.
struct ControlChannel::Data {
  std::uint64_t identity = 0;  ///< identifies the communicator
  ControlMessage::Kind kind = ControlMessage::Kind::mismatch;
  ControlMessage::Kind cause = {};
  Rank from = -1;
  std::uint32_t sequence = 0;
  Signature signature;
  std::array<char, 2000> text{};
};

ControlChannel::ControlChannel(MPI_Comm world) {
  mpi_check(MPI_Comm_dup(world, &comm_), "MPI_Comm_dup");
  mpi_check(MPI_Comm_set_errhandler(comm_, MPI_ERRORS_RETURN), "MPI_Comm_set_errhandler");
  int size = 0;
  mpi_check(MPI_Comm_size(comm_, &size), "MPI_Comm_size");
  sent_counts_.resize(static_cast<std::size_t>(size));
}

/// Frees the messages that MPI has sent.
void ControlChannel::release_sent() noexcept {
  for (Outgoing& message : outgoing_) {
    std::erase_if(message.requests, [](MPI_Request& request) {
      int done = 0;
      return MPI_Test(&request, &done, MPI_STATUS_IGNORE) != MPI_SUCCESS || done != 0;
    });
  }
  std::erase_if(outgoing_, [](const Outgoing& message) { return message.requests.empty(); });
}

void ControlChannel::send(const std::vector<Rank>& to, std::uint64_t identity,
                          const ControlMessage& message) noexcept {
  if (is_finalized()) return;
  const std::scoped_lock lock(mutex_);
  release_sent();
  const auto is_same = [&](const Outgoing& other) { return other.to == to && other.identity == identity; };
  if (message.to && std::ranges::any_of(outgoing_, is_same)) return;
  auto data = std::make_shared<Data>();
  data->identity = identity;
  data->kind = message.kind;
  data->cause = message.cause;
  data->from = message.from;
  data->sequence = message.sequence;
  data->signature = message.signature;
  message.text.copy(data->text.data(), data->text.size() - 1);
  const std::size_t bytes = offsetof(Data, text) + std::min(message.text.size(), data->text.size());
  Outgoing outgoing{identity, to, data, {}};
  for (const Rank rank : to) {
    MPI_Request request = MPI_REQUEST_NULL;
    if (MPI_Isend(data.get(), static_cast<int>(bytes), MPI_BYTE, rank, 0, comm_, &request) != MPI_SUCCESS)
      continue;
    outgoing.requests.push_back(request);
    ++sent_counts_[static_cast<std::size_t>(rank)];
  }
  outgoing_.push_back(std::move(outgoing));
}

void ControlChannel::receive_all() {
  for (;;) {
    int flag = 0;
    MPI_Status status;
    mpi_check(MPI_Iprobe(MPI_ANY_SOURCE, 0, comm_, &flag, &status), "MPI_Iprobe");
    if (flag == 0) return;
    Data data;
    mpi_check(MPI_Recv(&data, sizeof data, MPI_BYTE, status.MPI_SOURCE, 0, comm_, MPI_STATUS_IGNORE),
              "MPI_Recv");
    ++received_count_;
    arrived_.emplace_back(data.identity, ControlMessage{.kind = data.kind,
                                                        .from = data.from,
                                                        .sequence = data.sequence,
                                                        .signature = data.signature,
                                                        .text = data.text.data(),
                                                        .cause = data.cause});
    if (arrived_.size() > max_arrived) arrived_.pop_front();
  }
}

std::optional<ControlMessage> ControlChannel::receive(std::uint64_t identity) {
  const std::scoped_lock lock(mutex_);
  receive_all();
  const auto found = std::ranges::find(arrived_, identity, &std::pair<std::uint64_t, ControlMessage>::first);
  if (found == arrived_.end()) return std::nullopt;
  std::optional<ControlMessage> message(std::move(found->second));
  arrived_.erase(found);
  return message;
}

std::vector<std::int64_t> ControlChannel::sent_counts() const {
  const std::scoped_lock lock(mutex_);
  return sent_counts_;
}

bool ControlChannel::drain(std::int64_t expected) {
  const std::scoped_lock lock(mutex_);
  receive_all();
  release_sent();
  return received_count_ >= expected && outgoing_.empty();
}

}  // namespace tutti::transport
