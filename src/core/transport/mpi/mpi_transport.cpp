#include <algorithm>
#include <array>
#include <chrono>
#include <climits>
#include <cstddef>
#include <cstring>
#include <future>
#include <thread>
#include <utility>

#include "base/error.hpp"
#include "base/random.hpp"
#include "base/slots.hpp"
#include "transport/mpi/control_channel.hpp"
#include "transport/mpi/message_channel.hpp"
#include "transport/mpi/mpi_call.hpp"

namespace tutti::transport {
namespace {

/// Largest MPI message in bytes, since MPI counts with int. Longer payloads are split into several messages
/// with the same tag.
constexpr std::size_t max_message_bytes = std::size_t{1} << 30;

/// Header of the first message under a tag. The receiver checks it before it receives the payload, because in
/// some MPI libraries a receive of another size than the message can damage memory.
struct Envelope {
  Signature signature;
  std::uint64_t bytes = 0;  ///< size of the payload
};

/// Payloads up to this size in bytes are sent in the same message as the envelope.
constexpr std::size_t inline_bytes = (16 << 10) - sizeof(Envelope);

/// The first message under a tag: an envelope, followed by the payload if that is small.
struct Opening {
  Envelope envelope;
  std::array<std::byte, inline_bytes> payload;
};

/// A send or receive that is not complete.
struct Posted {
  Rank peer = -1;
  int tag = 0;
  bool is_receive = false;
  bool queued = false;  ///< a receive that starts only after an earlier opening was checked
  std::byte* data = nullptr;
  std::size_t bytes = 0;
  /// For a send, the first message. For a receive, its expected envelope. Null after it was sent or checked.
  std::unique_ptr<Opening> opening;
  MPI_Request envelope = MPI_REQUEST_NULL;  ///< request of the opening
  MPI_Request first = MPI_REQUEST_NULL;     ///< request of the first part of the payload
  std::vector<MPI_Request> more;            ///< requests of its further parts
  std::vector<RequestId> behind;            ///< receives that are queued behind this opening
  /// Set for a point-to-point message, which has no MPI request here.
  std::shared_ptr<MessageChannel::Send> of_program;
};

/// Creates a communicator in a separate thread. If another process ends meanwhile, MPI may wait for it
/// forever. So this gives up as soon as `is_any_lost()`, returns null, and leaves the thread behind.
template <class Create, class Condition>
std::unique_ptr<Transport> create_unless_lost(const Create& create, const Condition& is_any_lost) {
  std::packaged_task<std::unique_ptr<Transport>()> task(create);
  auto result = task.get_future();
  std::thread(std::move(task)).detach();
  while (result.wait_for(std::chrono::milliseconds(10)) != std::future_status::ready) {
    if (is_any_lost() && result.wait_for(std::chrono::seconds(1)) != std::future_status::ready)
      return nullptr;
  }
  return result.get();
}

/// Sends messages through MPI, on a communicator of its own.
class MpiTransport final : public Transport {
 public:
  MpiTransport(MPI_Comm comm, std::uint64_t identity, SessionLinks links)
      : comm_(comm), identity_(identity), links_(std::move(links)) {
    mpi_check(MPI_Comm_set_errhandler(comm_, MPI_ERRORS_RETURN), "MPI_Comm_set_errhandler");
    mpi_check(MPI_Comm_rank(comm_, &rank_), "MPI_Comm_rank");
    mpi_check(MPI_Comm_size(comm_, &size_), "MPI_Comm_size");
    int* upper = nullptr;
    int found = 0;
    mpi_check(MPI_Comm_get_attr(MPI_COMM_WORLD, MPI_TAG_UB, static_cast<void*>(&upper), &found),
              "MPI_Comm_get_attr");
    const std::uint32_t last_tag = found != 0 ? static_cast<std::uint32_t>(*upper) : 32767U;
    sequence_count_ = std::clamp(last_tag / 1024, sequence_window + 1, 4096U);
    cancellation_tag_ = static_cast<int>(sequence_count_ * segment_window * channel_limit);
    base::require(std::cmp_less(cancellation_tag_, last_tag),
                  "this MPI library offers {} tags; tutti needs 32767", last_tag);
    links_.messages->open(identity_);  // before the collective call below, after which the others may send
    locations_ = gather_locations(comm_, size_);
    contacted_.resize(locations_.size());
    world_ranks_ = ranks_in_world(comm_, size_, links_.control->world());
    native_ = make_mpi_collectives(comm_);
  }

  ~MpiTransport() override {
    links_.messages->close(identity_);
    // After a failure the communicator is not freed: messages of cancelled operations may still arrive, and a
    // new communicator with the same context number would receive them.
    if (is_finalized()) return;
    if (!broken_) MPI_Comm_free(&comm_);
    // MPI may access the buffers of cancelled messages until it is finalized.
    if (auto parked = take_kept_alive(); !parked.empty()) keep_until_finalize(std::move(parked));
  }

  std::string_view name() const override { return "mpi"; }

  // This can use the same communicator, since MPI separates collectives from point-to-point messages.
  MpiCollectives* mpi_collectives() override { return native_.get(); }

  Rank rank() const override { return rank_; }

  Rank size() const override { return size_; }

  RequestId send(Rank peer, Tag tag, const Signature* opening, const void* data, std::size_t bytes) override {
    Posted posted = prepare_send(peer, pack(tag), {static_cast<const std::byte*>(data), bytes});
    const bool inlined = opening != nullptr && bytes <= inline_bytes;
    if (opening != nullptr) {  // the envelope, in one message with a short payload
      posted.opening = take_opening();
      posted.opening->envelope = {*opening, bytes};
      if (inlined && bytes > 0) std::memcpy(posted.opening->payload.data(), data, bytes);
      start(posted, posted.opening.get(), sizeof(Envelope) + (inlined ? bytes : 0), posted.envelope);
    }
    if (!inlined) start_payload(posted);
    return slots_.add(std::move(posted));
  }

  RequestId send_message(Rank peer, std::uint32_t tag, std::span<const std::byte> data) override {
    Posted posted = prepare_send(peer, 0, data);
    has_sent_messages_ = true;
    posted.of_program =
        links_.messages->send(identity_, world_ranks_[static_cast<std::size_t>(peer)], tag, data);
    return slots_.add(std::move(posted));
  }

  std::optional<UserMessage> take_message(std::optional<Rank> /*awaited*/) override {
    std::optional<UserMessage> message = links_.messages->take(identity_);
    if (!message) return message;
    message->peer = static_cast<Rank>(std::ranges::find(world_ranks_, message->peer) - world_ranks_.begin());
    contacted_[static_cast<std::size_t>(message->peer)] = true;
    return message;
  }

  bool is_message_arriving(Rank from) const override {
    return links_.messages->is_arriving(identity_, world_ranks_[static_cast<std::size_t>(from)]);
  }

  RequestId receive(Rank peer, Tag tag, const Signature* opening, void* data, std::size_t bytes) override {
    contacted_[static_cast<std::size_t>(peer)] = true;
    Posted posted{.peer = peer,
                  .tag = pack(tag),
                  .is_receive = true,
                  .data = static_cast<std::byte*>(data),
                  .bytes = bytes};
    if (opening != nullptr) return receive_opening(std::move(posted), *opening);
    Posted* before = opening_before(posted);
    posted.queued = before != nullptr;
    if (before == nullptr) start_payload(posted);
    const RequestId id = slots_.add(std::move(posted));
    // slots_.add() may have moved the other objects, so the pointer `before` is invalid.
    if (Posted* again = before == nullptr ? nullptr : opening_before(slots_[id]); again != nullptr)
      again->behind.push_back(id);
    return id;
  }

  bool test(RequestId id) override {
    if (slots_[id].queued) return false;
    if (slots_[id].of_program && !links_.messages->test(*slots_[id].of_program)) return false;
    if (slots_[id].opening && !finish_opening(id)) return false;
    Posted& posted = slots_[id];
    const std::size_t last = posted.more.empty() ? posted.bytes : (posted.bytes - 1) % max_message_bytes + 1;
    if (!finished(posted.first, posted.more.empty() ? last : max_message_bytes, posted)) return false;
    while (!posted.more.empty()) {
      // The parts complete in order. If the last one is complete, so are all others.
      const bool newest = posted.more.size() == (posted.bytes - 1) / max_message_bytes;
      if (!finished(posted.more.back(), newest ? last : max_message_bytes, posted)) return false;
      posted.more.pop_back();
    }
    slots_.remove(id);
    return true;
  }

  bool cancel(RequestId id) noexcept override {
    Posted& posted = slots_[id];
    bool free = true;
    broken_ = broken_ || !posted.of_program;
    posted.more.push_back(posted.first);
    posted.more.push_back(posted.envelope);
    for (MPI_Request& request : posted.more) {
      if (request == MPI_REQUEST_NULL) continue;
      if (posted.is_receive) MPI_Cancel(&request);
      if (ended(request, posted)) continue;
      MPI_Request_free(&request);
      free = false;
    }
    if (posted.opening) keep_alive(std::shared_ptr<Opening>(std::move(posted.opening)));
    const auto arriving = find_arriving(id);
    if (arriving != arriving_.end()) {
      keep_alive(std::shared_ptr<Opening>(std::move(arriving->second)));
      arriving_.erase(arriving);
    }
    slots_.remove(id);
    return free;
  }

  void send_control(const ControlMessage& control) noexcept override {
    const bool closes = control.kind == ControlMessage::Kind::closed;
    broken_ = broken_ || control.is_failure();
    std::vector<Rank> to;
    for (Rank peer = control.to.value_or(0); peer <= control.to.value_or(size_ - 1); ++peer) {
      // MPI connects two ranks when they exchange their first message. Closing must not create new
      // connections, unless MixedTransport relies on this message because of point-to-point messages.
      const auto i = static_cast<std::size_t>(peer);
      if (peer != rank_ && (contacted_[i] || !closes || has_sent_messages_) && !is_lost(peer))
        to.push_back(world_ranks_[i]);
    }
    ControlMessage message = control;
    message.from = rank_;
    links_.control->send(to, identity_, message);
  }

  std::optional<ControlMessage> receive_control() override { return links_.control->receive(identity_); }

  std::unique_ptr<Transport> split(int color, int key, Seconds /*timeout*/) override {
    const std::uint64_t identity =
        base::mix(base::mix(identity_ + ++splits_) + static_cast<std::uint64_t>(color));
    const auto create = [comm = comm_, links = links_, color, key, identity] {
      MPI_Comm part = MPI_COMM_NULL;
      mpi_check(MPI_Comm_split(comm, color, key, &part), "MPI_Comm_split");
      return std::unique_ptr<Transport>(std::make_unique<MpiTransport>(part, identity, links));
    };
    int level = MPI_THREAD_SINGLE;
    MPI_Query_thread(&level);
    if (level < MPI_THREAD_SERIALIZED || !links_.watch) return create();
    if (auto part = create_unless_lost(create, [this] { return lost_rank().has_value(); })) return part;
    broken_ = true;
    base::fail<PeerLostError>("{} waits in MPI_Comm_split, but {}", describe(rank_),
                              describe_loss(lost_rank().value_or(0)));
  }

  std::vector<Rank> lost_ranks() override {
    std::vector<Rank> here;
    if (!links_.watch) return here;
    for (const Loss& loss : links_.watch->losses()) {
      const auto found = std::ranges::find(world_ranks_, loss.rank);
      if (found != world_ranks_.end()) here.push_back(static_cast<Rank>(found - world_ranks_.begin()));
    }
    return here;
  }

  std::string describe_loss(Rank peer) const override {
    return links_.watch
               ? links_.watch->describe_loss(world_ranks_[static_cast<std::size_t>(peer)], describe(peer))
               : Transport::describe_loss(peer);
  }

  std::string describe(Rank peer) const override {
    return fmt::format("rank {} ({})", shown_rank(peer), locations_[static_cast<std::size_t>(peer)]);
  }

 private:
  using Clock = std::chrono::steady_clock;
  using Arriving = std::pair<RequestId, std::unique_ptr<Opening>>;

  bool is_lost(Rank peer) const {
    return links_.watch && std::ranges::count(links_.watch->losses(),
                                              world_ranks_[static_cast<std::size_t>(peer)], &Loss::rank) > 0;
  }

  /// Returns memory for an opening, if possible of one that is no longer needed.
  std::unique_ptr<Opening> take_opening() {
    // Callers overwrite the envelope, so the memory need not be initialized.
    if (free_openings_.empty()) return std::make_unique_for_overwrite<Opening>();
    auto opening = std::move(free_openings_.back());
    free_openings_.pop_back();
    return opening;
  }

  /// Returns whether a cancelled request has completed.
  ///
  /// MPI cannot cancel a send or a matched receive, but the caller may free the buffer after the error. So
  /// this waits for the transfer to complete, up to `cancel_time_left_` in total. It also sends a
  /// cancellation message, so that a late receiver does not post the matching receive; see
  /// throw_if_send_cancelled().
  bool ended(MPI_Request& request, const Posted& posted) noexcept {
    const auto is_done = [&request] {
      int done = 0;
      MPI_Test(&request, &done, MPI_STATUS_IGNORE);
      return done != 0;
    };
    if (is_done()) return true;
    if (is_lost(posted.peer)) return false;
    MPI_Request cancellation = MPI_REQUEST_NULL;
    if (!posted.is_receive &&
        MPI_Isend(nullptr, 0, MPI_BYTE, posted.peer, cancellation_tag_, comm_, &cancellation) == MPI_SUCCESS)
      MPI_Request_free(&cancellation);
    const auto deadline = Clock::now() + cancel_time_left_;
    bool done = false;
    while (!done && Clock::now() < deadline) {
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
      done = is_done();
    }
    cancel_time_left_ = deadline - Clock::now();
    return done;
  }

  /// Throws if a rank has given up a send. Receiving that would make MPI read a buffer that no longer exists.
  /// The sender waits much longer than the time between two checks, so most receives need none.
  void throw_if_send_cancelled() {
    constexpr std::chrono::milliseconds time_between_checks{100};
    constexpr int probes = 4;  // a probe may only fetch the message that the next one finds
    const auto now = Clock::now();
    if (now < next_cancellation_check_) return;
    for (int i = 0; i < probes; ++i) {
      int found = 0;
      MPI_Status status;
      mpi_check(MPI_Iprobe(MPI_ANY_SOURCE, cancellation_tag_, comm_, &found, &status), "MPI_Iprobe");
      if (found != 0)
        base::fail<PeerLostError>("{} has cancelled this operation", describe(status.MPI_SOURCE));
    }
    next_cancellation_check_ = now + time_between_checks;
  }

  /// Returns a send of which no MPI message has started.
  Posted prepare_send(Rank peer, int tag, std::span<const std::byte> data) {
    // MPI itself can end the process or never return if it sends to a process that has ended.
    // Other processes may have ended because of the first one, so the error names that.
    if (is_lost(peer)) throw PeerLostError(describe_loss(lost_rank().value_or(peer)));
    count_sent(peer, data.size());
    contacted_[static_cast<std::size_t>(peer)] = true;
    // The cast allows sends and receives to share one type. MPI does not write to the buffers of sends.
    return {.peer = peer, .tag = tag, .data = const_cast<std::byte*>(data.data()), .bytes = data.size()};
  }

  /// Starts to receive a message with this opening.
  RequestId receive_opening(Posted posted, const Signature& opening) {
    posted.opening = take_opening();
    posted.opening->envelope = {opening, posted.bytes};
    auto arriving = take_opening();
    start(posted, arriving.get(), sizeof(Opening), posted.envelope);
    const RequestId id = slots_.add(std::move(posted));
    arriving_.push_back({id, std::move(arriving)});
    return id;
  }

  /// Starts one MPI message.
  void start(const Posted& posted, void* data, std::size_t bytes, MPI_Request& request) {
    const int size = static_cast<int>(bytes);
    const int code = posted.is_receive
                         ? MPI_Irecv(data, size, MPI_BYTE, posted.peer, posted.tag, comm_, &request)
                         : MPI_Isend(data, size, MPI_BYTE, posted.peer, posted.tag, comm_, &request);
    if (code != MPI_SUCCESS)
      throw_peer_lost(posted.peer, posted.is_receive ? "MPI_Irecv" : "MPI_Isend", code);
  }

  /// Starts all messages of the payload.
  void start_payload(Posted& posted) {
    if (posted.is_receive) throw_if_send_cancelled();
    for (std::size_t offset = 0; offset < posted.bytes; offset += max_message_bytes) {
      if (offset > 0) posted.more.push_back(MPI_REQUEST_NULL);
      start(posted, posted.data + offset, std::min(posted.bytes - offset, max_message_bytes),
            offset == 0 ? posted.first : posted.more.back());
    }
  }

  std::vector<Arriving>::iterator find_arriving(RequestId id) {
    return std::find_if(arriving_.begin(), arriving_.end(),
                        [&](const Arriving& entry) { return entry.first == id; });
  }

  /// Returns an earlier receive from the same peer with the same tag, if its opening has not been checked.
  /// Otherwise returns null.
  Posted* opening_before(const Posted& posted) {
    for (const auto& [id, opening] : arriving_) {
      Posted& other = slots_[id];
      if (other.peer == posted.peer && other.tag == posted.tag) return &other;
    }
    return nullptr;
  }

  /// Returns whether the opening was sent or received. After receiving it, takes the payload from it or
  /// starts to receive the payload. Also starts the receives that were queued behind it.
  bool finish_opening(RequestId id) {
    Posted& posted = slots_[id];
    MPI_Status status;
    if (!tested(posted.envelope, posted, status)) return false;
    if (posted.is_receive) {
      const auto entry = find_arriving(id);
      std::unique_ptr<Opening> arrived = std::move(entry->second);
      arriving_.erase(entry);
      accept(posted, *arrived, status);
      free_openings_.push_back(std::move(arrived));
      for (const RequestId next : std::exchange(posted.behind, {})) {
        slots_[next].queued = false;
        start_payload(slots_[next]);
      }
    }
    free_openings_.push_back(std::move(posted.opening));
    return true;
  }

  /// Checks an opening that has arrived. Throws if it belongs to another operation or has another size.
  void accept(Posted& posted, const Opening& arrived, const MPI_Status& status) {
    int size = 0;
    MPI_Get_count(&status, MPI_BYTE, &size);
    const Envelope& found = arrived.envelope;
    const Envelope& expected = posted.opening->envelope;
    if (std::cmp_less(size, sizeof(Envelope)) || found.signature != expected.signature) {
      throw WrongOperationError(posted.peer, found.signature,
                                fmt::format("{} called another operation", describe(posted.peer)));
    }
    if (found.bytes != expected.bytes)
      throw WrongSizeError(posted.peer, found.bytes, size_mismatch(posted.peer, found.bytes, expected.bytes));
    if (posted.bytes > inline_bytes) {
      start_payload(posted);
    } else if (posted.bytes > 0) {
      std::memcpy(posted.data, arrived.payload.data(), posted.bytes);
    }
  }

  /// Converts a tag to one of MPI, which may have as few as 32768 tags.
  int pack(Tag tag) const {
    const std::uint32_t sequence = tag.sequence % sequence_count_;
    return static_cast<int>((sequence * segment_window + tag.segment % segment_window) * channel_limit +
                            tag.channel);
  }

  /// Calls MPI_Test, and throws if the request failed.
  bool tested(MPI_Request& request, const Posted& posted, MPI_Status& status) {
    int done = 0;
    const int code = MPI_Test(&request, &done, &status);
    if (code == MPI_SUCCESS) return done != 0;
    int error_class = 0;
    MPI_Error_class(code, &error_class);
    if (error_class == MPI_ERR_TRUNCATE)
      throw MismatchError(size_mismatch(posted.peer, "more", posted.bytes));
    throw_peer_lost(posted.peer, "MPI_Test", code);
  }

  /// Returns whether one message is complete. Throws if a received one has another size than expected.
  bool finished(MPI_Request& request, std::size_t expected, const Posted& posted) {
    if (request == MPI_REQUEST_NULL) return true;
    MPI_Status status;
    if (!tested(request, posted, status)) return false;
    if (posted.is_receive) {
      int bytes = 0;
      MPI_Get_count(&status, MPI_BYTE, &bytes);
      if (std::cmp_not_equal(bytes, expected))
        throw MismatchError(size_mismatch(posted.peer, bytes, expected));
    }
    return true;
  }

  template <class Found>
  std::string size_mismatch(Rank peer, const Found& found, std::size_t expected) const {
    return fmt::format(
        "{} sent {} bytes where rank {} expected {}: "
        "call the same operations with the same counts on every rank",
        describe(peer), found, rank_, expected);
  }

  [[noreturn]] void throw_peer_lost(Rank peer, std::string_view call, int code) const {
    base::fail<PeerLostError>("rank {}: {} with {} failed: {}", rank_, call, describe(peer),
                              mpi_error_text(code));
  }

  MPI_Comm comm_;
  std::uint64_t identity_;  ///< the same on all ranks; unique to this communicator
  SessionLinks links_;
  std::vector<Rank> world_ranks_;  ///< the rank in the session of each rank
  std::uint64_t splits_ = 0;       ///< number of calls of split()
  Rank rank_ = 0;
  Rank size_ = 1;
  std::uint32_t sequence_count_ = 0;  ///< number of sequences that the tags of operations can distinguish
  int cancellation_tag_ = 0;          ///< the first tag after those of operations; see ended()
  Clock::duration cancel_time_left_ = std::chrono::seconds(1);
  Clock::time_point next_cancellation_check_ = {};
  bool broken_ = false;                 ///< an operation failed, and its messages may still arrive
  std::vector<std::string> locations_;  ///< host and process ID of each rank, as text
  std::vector<bool> contacted_;         ///< ranks with which this one has exchanged messages
  bool has_sent_messages_ = false;      ///< whether send_message() was called
  std::unique_ptr<MpiCollectives> native_;
  base::SlotMap<Posted> slots_;
  std::vector<Arriving> arriving_;  ///< receives of openings, oldest first
  std::vector<std::unique_ptr<Opening>> free_openings_;
};

}  // namespace

std::unique_ptr<Transport> make_mpi_transport(MPI_Comm comm, std::uint64_t identity, SessionLinks links) {
  return std::make_unique<MpiTransport>(comm, identity, std::move(links));
}

std::unique_ptr<Transport> make_mpi_transport(MPI_Comm world, const std::vector<Rank>& ranks,
                                              std::uint64_t identity, const SessionLinks& links) {
  const auto create = [world, ranks, identity, links] {
    MPI_Group all = MPI_GROUP_NULL;
    MPI_Group group = MPI_GROUP_NULL;
    mpi_check(MPI_Comm_group(world, &all), "MPI_Comm_group");
    mpi_check(MPI_Group_incl(all, static_cast<int>(ranks.size()), ranks.data(), &group), "MPI_Group_incl");
    MPI_Group_free(&all);
    // The tag tells apart groups that threads create at the same time. MPICH reserves the upper tags here.
    const auto tag = static_cast<int>(identity % 16384);
    MPI_Comm comm = MPI_COMM_NULL;
    const int code = MPI_Comm_create_group(world, group, tag, &comm);
    MPI_Group_free(&group);
    mpi_check(code, "MPI_Comm_create_group");
    return make_mpi_transport(comm, identity, links);
  };
  if (!links.watch) return create();
  Rank lost = 0;
  const auto is_any_lost = [&] {
    for (const Loss& loss : links.watch->losses()) {
      lost = loss.rank;
      if (std::ranges::count(ranks, lost) > 0) return true;
    }
    return false;
  };
  if (auto transport = create_unless_lost(create, is_any_lost)) return transport;
  base::fail<PeerLostError>("this process waits in MPI_Comm_create_group, but {}",
                            links.watch->describe_loss(lost, fmt::format("rank {} of the job", lost)));
}

}  // namespace tutti::transport
