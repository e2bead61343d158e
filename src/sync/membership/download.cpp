#include "membership/download.hpp"

#include <algorithm>
#include <array>
#include <bitset>
#include <cmath>
#include <deque>
#include <unordered_set>
#include <utility>

#include "base/bits.hpp"
#include "base/error.hpp"
#include "base/huge_pages.hpp"

namespace tutti::membership {
namespace {

/// The only message from a reader, which is sent at the start and then periodically. Each one repeats all
/// open requests, so losing one with its connection does no harm. An empty frame ends the session.
struct Acknowledgement {
  std::array<char, net::Credentials::token_size> session{};
  std::uint64_t received = 0;   ///< bytes
  std::uint64_t marks = 0;      ///< how many marks the reader has requested
  std::uint64_t snapshots = 0;  ///< how many snapshots the reader has requested
  base::Range parts = {};       ///< the parts of the last requested snapshot
  double seconds_per_byte = 0;
};

// NOLINTNEXTLINE(performance-enum-size): a header has no padding
enum class MessageKind : std::uint64_t { snapshot, record, mark, outdated };

struct MessageHeader {
  MessageKind kind = MessageKind::mark;
  std::uint64_t length = 0;
};

/// The first byte from the source on each connection.
constexpr char has_session = 'y';
constexpr char has_no_session = 'n';

constexpr std::uint64_t acknowledgement_interval = 128 << 10;  // bytes
constexpr std::size_t max_bytes_at_once = 4 << 20;             // so that probes and timeouts are not starved
constexpr Seconds upload_keep_alive{5};
constexpr Seconds min_measured_time{0.5};
constexpr int patiences_before_report = 3;
constexpr std::size_t max_sources = 4;
/// The target for the transfer time of a snapshot. The bandwidth of a source counts as known after this time.
constexpr Seconds min_snapshot_time{2};

/// The snapshots in flight from all sources are limited to a quarter of the model, or to 256 MiB if that is
/// more. A single request uses at most half of a source's memory for snapshots, which leaves room for other
/// readers.
std::size_t max_parts_per_request(double bytes_per_part, std::size_t sources) {
  const auto fitting = static_cast<std::size_t>((256 << 20) / std::max(bytes_per_part, 1.0));
  return std::min(std::clamp(fitting, model_parts / 4, model_parts) / sources, model_parts / 2);
}

using SharedBytes = std::shared_ptr<const std::string>;

SharedBytes share_bytes(std::string bytes) {
  return std::make_shared<const std::string>(std::move(bytes));
}

std::optional<Acknowledgement> acknowledgement_in(const std::string& frame) {
  if (frame.size() != sizeof(Acknowledgement)) return std::nullopt;
  const auto found = base::load<Acknowledgement>(frame.data());
  const bool is_valid = found.parts.first <= found.parts.last && found.parts.last <= model_parts &&
                        std::isfinite(found.seconds_per_byte) && found.seconds_per_byte >= 0;
  return is_valid ? std::optional(found) : std::nullopt;
}

using PartSet = std::bitset<model_parts>;

PartSet set_of(base::Range parts) {
  return ~PartSet() >> (model_parts - parts.size()) << parts.first;
}

std::vector<base::Range> ranges_in(const PartSet& parts) {
  std::vector<base::Range> ranges;
  for (std::size_t part = 0; part < model_parts; ++part) {
    if (!parts[part]) continue;
    if (ranges.empty() || ranges.back().last != part) ranges.push_back({part, part});
    ++ranges.back().last;
  }
  return ranges;
}

/// Chooses up to `count` of the `missing` parts for a source that already provides the parts `own`. Each
/// contiguous range needs a separate record, so an existing range is extended if possible. A new range begins
/// far from the other ranges.
base::Range choose_parts(const PartSet& missing, const PartSet& own, std::size_t count) {
  const std::vector<base::Range> gaps = ranges_in(missing);
  const auto from_start = [count](base::Range gap) {
    return base::Range{gap.first, gap.first + std::min(count, gap.size())};
  };
  const auto from_end = [count](base::Range gap) {
    return base::Range{gap.last - std::min(count, gap.size()), gap.last};
  };
  for (const base::Range& gap : gaps) {
    if (gap.first == 0 || own[gap.first - 1]) return from_start(gap);
    if (gap.last == model_parts ? own.none() : own[gap.last]) return from_end(gap);
  }
  const base::Range widest = std::ranges::max(gaps, {}, &base::Range::size);
  return from_start({widest.first + (widest.size() - std::min(count, widest.size())) / 2, widest.last});
}

}  // namespace

// ---- The source

struct Uploads::Session {
  struct Piece {
    SharedBytes bytes;
    std::size_t parts = 0;  ///< 0 unless it is a snapshot
  };

  std::string id;
  std::unique_ptr<net::Stream> stream;
  Seconds last_heard{0};
  Acknowledgement wanted;
  std::uint64_t snapshots = 0;
  std::uint64_t marks = 0;
  PartSet followed;
  bool is_over = false;

  std::deque<Piece> pieces;    ///< what the reader has not acknowledged
  std::size_t held_parts = 0;  ///< of the snapshots in `pieces`
  std::uint64_t backlog = 0;   ///< bytes of the other pieces
  std::uint64_t first = 0;     ///< offset of `pieces` in the stream
  std::uint64_t sent = 0;
  std::uint64_t end = 0;

  void add(MessageKind kind, SharedBytes message = share_bytes({}), std::size_t parts = 0) {
    const MessageHeader header{kind, message->size()};
    end += sizeof header + message->size();
    backlog += sizeof header + (parts == 0 ? message->size() : 0);
    held_parts += parts;
    pieces.push_back({share_bytes({reinterpret_cast<const char*>(&header), sizeof header})});
    pieces.push_back({std::move(message), parts});
  }

  void read_acknowledgements(Seconds now) {
    while (const auto frame = stream->take_frame(sizeof(Acknowledgement))) {
      const std::optional<Acknowledgement> ack = acknowledgement_in(*frame);
      if (!ack || ack->received > sent) {
        is_over = true;
        return;
      }
      last_heard = now;
      wanted = *ack;
      for (; !pieces.empty() && first + pieces.front().bytes->size() <= ack->received; pieces.pop_front()) {
        const Piece& piece = pieces.front();
        first += piece.bytes->size();
        held_parts -= piece.parts;
        if (piece.parts == 0) backlog -= piece.bytes->size();
      }
    }
  }

  void send() {
    const std::uint64_t limit = sent + max_bytes_at_once;
    for (std::uint64_t offset = first; const Piece& piece : pieces) {
      while (sent < offset + piece.bytes->size()) {
        const std::size_t written =
            stream->write({}, std::as_bytes(std::span(*piece.bytes)).subspan(sent - offset));
        sent += written;
        if (written == 0 || sent >= limit) return;
      }
      offset += piece.bytes->size();
    }
    stream->flush();
  }
};

void Uploads::accept(std::unique_ptr<net::Stream> stream) {
  stream->socket().keep_alive(upload_keep_alive, upload_keep_alive);
  const std::scoped_lock lock(mutex_);
  unassigned_.emplace_back(std::move(stream), base::SteadyClock().now());
}

bool Uploads::assign(std::unique_ptr<net::Stream>& stream, Seconds now) {
  const auto frame = stream->take_frame(sizeof(Acknowledgement));
  if (!frame) return stream->end() != net::Stream::End::none;
  const std::optional<Acknowledgement> ack = acknowledgement_in(*frame);
  if (!ack) return true;
  const std::string id(ack->session.begin(), ack->session.end());
  auto found = std::ranges::find(sessions_, id, &Session::id);
  if (found == sessions_.end() && ack->received == 0)
    found = sessions_.insert(found, std::make_shared<Session>());
  const bool can_resume =
      found != sessions_.end() && ack->received >= (*found)->first && ack->received <= (*found)->end;
  stream->send({can_resume ? &has_session : &has_no_session, 1});
  if (!can_resume) return true;
  Session& session = **found;
  session.id = id;
  session.stream = std::move(stream);
  session.sent = ack->received;
  session.last_heard = now;
  return true;
}

void Uploads::serve(net::Poller& poller) {
  const std::scoped_lock lock(mutex_);
  const Seconds now = poller.now();
  std::erase_if(unassigned_,
                [&](auto& each) { return assign(each.first, now) || now > each.second + lifetime_; });
  for (const auto& [stream, arrival] : unassigned_) stream->watch(poller);
  double slowest = 0;
  for (const std::shared_ptr<Session>& each : sessions_) {
    Session& session = *each;
    if (session.stream) session.read_acknowledgements(now);
    if (!session.stream && now > session.last_heard + lifetime_) session.is_over = true;
    if (session.is_over) continue;
    slowest = std::max(slowest, session.wanted.seconds_per_byte);
    if (session.marks < session.wanted.marks && session.wanted.seconds_per_byte <= max_seconds_per_byte_) {
      ++session.marks;
      session.add(MessageKind::mark);
    }
    if (!session.stream) continue;
    session.send();
    if (session.stream->is_broken() || session.stream->socket().stalled_for() > lifetime_) {
      session.stream.reset();
      session.last_heard = now;
      continue;
    }
    session.stream->watch(poller);
    if (session.sent < session.end) poller.watch(session.stream->socket().descriptor(), POLLOUT);
  }
  std::erase_if(sessions_, [](const auto& session) { return session->is_over; });
  if (!sessions_.empty() || !unassigned_.empty()) poller.wake_at(now + Seconds(1));
  has_readers_ = !sessions_.empty();
  has_request_ = next_to_answer() != nullptr;
  seconds_per_byte_ = slowest;
}

void Uploads::hold_back_slower_than(double seconds_per_byte) {
  const std::scoped_lock lock(mutex_);
  max_seconds_per_byte_ = seconds_per_byte;
  interrupt_.raise();
}

std::shared_ptr<Uploads::Session> Uploads::next_to_answer() const {
  const Seconds now = base::SteadyClock().now();
  std::size_t held_parts = 0;
  for (const auto& session : sessions_) {
    if (now < session->last_heard + lifetime_) held_parts += session->held_parts;
  }
  const auto found = std::ranges::find_if(sessions_, [&](const auto& session) {
    return session->snapshots < session->wanted.snapshots &&
           held_parts + session->wanted.parts.size() <= model_parts;
  });
  return found != sessions_.end() ? *found : nullptr;
}

void Uploads::send_snapshots(const Encoder& snapshot_of) {
  std::unique_lock lock(mutex_);
  // Limit the number of answers. Readers ask again at once, and must not keep this rank from its next step.
  for (std::size_t answers = sessions_.size(); answers > 0; --answers) {
    const std::shared_ptr<Session> session = next_to_answer();
    if (!session) break;
    const Acknowledgement wanted = session->wanted;
    lock.unlock();
    SharedBytes snapshot = share_bytes(snapshot_of(wanted.parts));
    lock.lock();
    session->add(MessageKind::snapshot, std::move(snapshot), wanted.parts.size());
    session->snapshots = wanted.snapshots;
    session->followed |= set_of(wanted.parts);
    session->last_heard = base::SteadyClock().now();
    interrupt_.raise();
  }
  has_request_ = next_to_answer() != nullptr;
}

void Uploads::limit_backlog(std::uint64_t max_backlog) {
  std::vector<std::shared_ptr<Session>> sessions = sessions_;
  std::ranges::sort(sessions, {}, &Session::backlog);
  std::unordered_set<const std::string*> counted;
  for (std::uint64_t backlog = 0; const auto& session : sessions) {
    for (const Session::Piece& piece : session->pieces) {
      if (piece.parts == 0 && counted.insert(piece.bytes.get()).second) backlog += piece.bytes->size();
    }
    if (backlog > max_backlog) session->is_over = true;
  }
}

void Uploads::send_records(const Encoder& record_of, std::uint64_t max_backlog) {
  std::unique_lock lock(mutex_);
  limit_backlog(max_backlog);
  std::array<std::vector<std::shared_ptr<Session>>, model_parts> readers;
  for (const auto& session : sessions_) {
    for (std::size_t part = 0; part < model_parts; ++part) {
      if (!session->is_over && session->followed[part]) readers[part].push_back(session);
    }
  }
  // Split the records wherever the set of readers changes, so that each part is encoded and stored only once.
  for (base::Range parts; parts.first < model_parts; parts.first = parts.last) {
    while (parts.last < model_parts && readers[parts.last] == readers[parts.first]) ++parts.last;
    if (readers[parts.first].empty()) continue;
    lock.unlock();
    const SharedBytes record = share_bytes(record_of(parts));
    lock.lock();
    if (record->empty()) continue;
    for (const auto& session : readers[parts.first]) session->add(MessageKind::record, record);
  }
  interrupt_.raise();
}

void Uploads::invalidate() {
  const std::scoped_lock lock(mutex_);
  for (const auto& session : sessions_) {
    if (std::exchange(session->followed, {}).any()) session->add(MessageKind::outdated);
  }
  interrupt_.raise();
}

// ---- The reader

/// The reader's side of one session.
class Download::Source : private base::NonCopyable {
 public:
  Source(const Download& download, std::vector<net::Address> addresses, net::Credentials credentials)
      : download_(download), addresses_(std::move(addresses)), credentials_(std::move(credentials)) {
    std::ranges::copy(net::make_token(), ack_.session.begin());
  }

  ~Source() {
    if (stream_) stream_->send_frame({});
  }

  const std::string& name() const { return credentials_.token; }

  const PartSet& arrived() const { return arrived_; }

  PartSet assigned() const { return arrived_ | arriving_ | requested_; }

  double bytes_per_part() const { return bytes_per_part_; }

  bool is_receiving() const { return header_.has_value(); }

  bool awaits_mark() const { return marks_received_ < ack_.marks; }

  bool has_caught_up() const { return has_caught_up_; }

  bool has_failed() const { return has_failed_; }

  /// Whether this source has delivered some parts, and has no outstanding request.
  bool is_idle() const { return arrived_.any() && arrived_ == assigned(); }

  /// The mean over the snapshots that have arrived. At least one must have arrived.
  Seconds time_per_part() const { return snapshot_time_ / snapshot_parts_; }

  /// Estimates how long an idle source would take for more parts, including the waits for its steps.
  Seconds time_for(std::size_t parts, std::size_t parts_per_request) const {
    return static_cast<double>(parts) * time_per_part() +
           static_cast<double>(base::ceil_div(parts, parts_per_request)) * last_wait_;
  }

  /// Estimates how long the outstanding parts of this source will take. Returns 0 while its bandwidth is
  /// unknown.
  Seconds remaining_time(Seconds now) const {
    const Seconds spent = snapshot_time_ + (arriving_.any() ? now - lap_began_ : Seconds(0));
    const double begun = arriving_.any() ? static_cast<double>(partial_.size()) / bytes_per_part_ : 0;
    if (spent < min_snapshot_time || snapshot_parts_ + begun == 0) return Seconds(0);
    return spent / (snapshot_parts_ + begun) *
           (static_cast<double>((arriving_ | requested_).count()) - begun);
  }

  /// Returns the number of new bytes.
  std::uint64_t advance(net::Poller& poller) {
    const std::uint64_t before = ack_.received;
    if (!stream_) connect(poller);
    if (stream_) read();
    // A source that is up to date has nothing to send, which is no stall.
    if (ack_.received != before || (requested_.none() && !header_ && !awaits_mark())) note_progress();
    const bool is_stalled = poller.now() > last_progress_ + download_.patience_;
    if (is_stalled || (stream_ && stream_->is_broken())) {
      disconnect(is_stalled);
      poller.wake_at(poller.now());
    }
    if (stream_) stream_->watch(poller);
    return ack_.received - before;
  }

  /// Requests some of the missing parts. It sends no request while one is open, or until the first snapshot
  /// has shown how many parts to request at once.
  void request_parts(const PartSet& missing, std::size_t max_count) {
    has_caught_up_ = false;
    bytes_of_last_round_.reset();
    if (requested_.any() || missing.none() || (arriving_.any() && snapshot_parts_ == 0)) return;
    ack_.parts = choose_parts(missing, assigned(), std::min(parts_per_request_, max_count));
    requested_ = set_of(ack_.parts);
    ++ack_.snapshots;
    acknowledge();
  }

  void request_mark() {
    ++ack_.marks;
    bytes_of_round_ = 0;
    acknowledge();
  }

  /// Requests the final mark, while the other ranks are already waiting for the newcomer. So the reader
  /// reconnects at most once, and the source may no longer withhold the mark.
  void request_last_mark() {
    is_urgent_ = true;
    note_progress();
    request_mark();
  }

 private:
  void note_progress() {
    last_progress_ = base::SteadyClock().now();
    stalls_ = idle_connections_ = 0;
  }

  void connect(net::Poller& poller) {
    if (!dial_) dial_.emplace(addresses_, credentials_, net::Hello{.purpose = net::Purpose::download});
    stream_ = dial_->advance(poller);
    constexpr std::size_t attempts = 5;  // at each address; they take milliseconds
    has_failed_ =
        dial_->failures() >= attempts * addresses_.size() && dial_->failure() != net::Dial::Failure::silent;
    if (!stream_) return;
    has_failed_ = is_confirmed_ = false;
    dial_.reset();
    acknowledge();  // names the session
    acknowledge();  // repeats the requests
  }

  void disconnect(bool is_stalled) {
    constexpr int max_stalls = 6;
    // A source that answers is alive, but serves newcomers only between two steps.
    const bool is_busy = is_stalled && stream_ && is_confirmed_ && !header_;
    if (is_busy && ++idle_connections_ == patiences_before_report)
      download_.report_(
          "waiting to join the run: a rank that provides the model is busy, perhaps with a long step, an "
          "evaluation, a checkpoint or another joining worker");
    ++stalls_;
    if (is_urgent_ ? stalls_ >= 2 : stalls_ - idle_connections_ >= max_stalls) has_failed_ = true;
    last_progress_ = base::SteadyClock().now();
    dial_.reset();
    stream_.reset();
  }

  void acknowledge() {
    if (!stream_) return;
    ack_.seconds_per_byte = is_urgent_ ? 0 : download_.seconds_per_byte();
    stream_->send_frame({reinterpret_cast<const char*>(&ack_), sizeof ack_});
    acknowledged_ = ack_.received;
  }

  void read() {
    stream_->flush();
    if (!is_confirmed_) {
      const std::optional<std::string> answer = stream_->take(1);
      if (!answer) return;
      is_confirmed_ = true;
      has_failed_ = answer->front() != has_session;
    }
    std::array<char, 64 << 10> buffer;  // NOLINT(cppcoreguidelines-pro-type-member-init)
    for (const std::uint64_t limit = ack_.received + max_bytes_at_once; !has_failed_;) {
      const std::uint64_t rest = (header_ ? header_->length : sizeof(MessageHeader)) - partial_.size();
      if (rest == 0) {
        header_ ? end_message() : begin_message();
        continue;
      }
      const std::span room = std::span(buffer).first(std::min<std::uint64_t>(buffer.size(), rest));
      const std::size_t count = ack_.received < limit ? stream_->read(std::as_writable_bytes(room)) : 0;
      if (count == 0) break;
      partial_.append(buffer.data(), count);
      ack_.received += count;
    }
    if (ack_.received >= acknowledged_ + acknowledgement_interval) acknowledge();
  }

  /// Returns the time since a message has last begun or ended.
  Seconds lap() {
    const Seconds now = base::SteadyClock().now();
    return now - std::exchange(lap_began_, now);
  }

  void begin_message() {
    header_ = base::load<MessageHeader>(std::exchange(partial_, {}).data());
    idle_time_ += lap();
    if (header_->kind == MessageKind::snapshot) {
      arriving_ = std::exchange(requested_, {});
      has_failed_ = arriving_.none();
      if (has_failed_) return;
      bytes_per_part_ = static_cast<double>(header_->length) / static_cast<double>(arriving_.count());
    }
    // A string that grows would need up to twice the memory.
    try {
      partial_.reserve(header_->length);
    } catch (const std::exception&) {
      has_failed_ = true;
    }
    base::prefer_huge_pages(partial_.data(), partial_.capacity());
  }

  void end_message() {
    const Seconds duration = lap();
    std::string bytes = std::exchange(partial_, {});
    acknowledge();
    switch (std::exchange(header_, std::nullopt)->kind) {
      case MessageKind::snapshot:
        snapshot_time_ += duration;
        snapshot_parts_ += static_cast<double>(arriving_.count());
        last_wait_ = std::exchange(idle_time_, {});
        adapt_requests(duration);
        arrived_ |= std::exchange(arriving_, {});
        return deliver(std::move(bytes));
      case MessageKind::record: bytes_of_round_ += bytes.size(); return deliver(std::move(bytes));
      case MessageKind::mark: return end_round();
      case MessageKind::outdated: arrived_.reset(); return;
    }
    has_failed_ = true;
  }

  void deliver(std::string message) {
    try {
      download_.receive_(std::move(message));
    } catch (const InvalidArgument&) {
      has_failed_ = true;
    }
  }

  /// Adapts the size of the next request. Small snapshots let all sources finish at about the same time. But
  /// a source makes only one snapshot per step, so snapshots must grow if the link is idle between them.
  /// `duration` is the transfer time of the snapshot that has just arrived.
  void adapt_requests(Seconds duration) {
    const Seconds wanted = std::max(min_snapshot_time, 0.75 * duration + last_wait_);
    // A burst can make a low-bandwidth link look faster than it is, so the size grows by more than a factor
    // of 4 only if the margin is wide. If the whole snapshot may have fit into one burst, the growth is
    // limited further. Otherwise this source would be assigned all parts.
    const double margin = wanted / std::max(duration, wanted / model_parts);
    double growth = margin >= 16 ? margin : std::min(margin, 4.0);
    const double bytes = std::max(1.0, bytes_per_part_ * static_cast<double>(arriving_.count()));
    if (bytes < burst_bytes) growth = std::min(growth, std::max(4.0, 2 * burst_bytes / bytes));
    parts_per_request_ =
        static_cast<std::size_t>(std::round(growth * static_cast<double>(arriving_.count())));
  }

  /// Each round fetches the records that were made during the previous round. If the link can keep up with
  /// the run, the rounds get shorter. The download has caught up once they are empty or stop shrinking.
  void end_round() {
    ++marks_received_;
    if (bytes_of_round_ == 0 || (bytes_of_last_round_ && bytes_of_round_ >= *bytes_of_last_round_))
      has_caught_up_ = true;
    bytes_of_last_round_ = bytes_of_round_;
  }

  const Download& download_;
  const std::vector<net::Address> addresses_;
  const net::Credentials credentials_;
  std::optional<net::Dial> dial_;
  std::unique_ptr<net::Stream> stream_;
  bool is_confirmed_ = false;  ///< whether the source has said on this connection that it has the session
  Seconds last_progress_ = base::SteadyClock().now();
  int stalls_ = 0;            ///< consecutive connections that have delivered no byte
  int idle_connections_ = 0;  ///< how many of them the source has confirmed
  bool is_urgent_ = false;
  bool has_failed_ = false;

  Acknowledgement ack_;
  std::uint64_t acknowledged_ = 0;
  std::optional<MessageHeader> header_;  ///< of the message that is arriving
  std::string partial_;                  ///< what has arrived of that header or message

  PartSet requested_;
  PartSet arriving_;
  PartSet arrived_;
  std::size_t parts_per_request_ = 1;
  double bytes_per_part_ = 0;
  Seconds lap_began_ = last_progress_;
  Seconds idle_time_{0};       ///< between messages, since the last snapshot
  Seconds last_wait_{0};       ///< the idle time before the last snapshot
  Seconds snapshot_time_{0};   ///< the transfer time of all snapshots so far
  double snapshot_parts_ = 0;  ///< the number of parts in those snapshots

  std::uint64_t marks_received_ = 0;
  std::uint64_t bytes_of_round_ = 0;  ///< of the records since the last request for a mark
  std::optional<std::uint64_t> bytes_of_last_round_;
  bool has_caught_up_ = false;
};

Download::Download(Receiver receive, Seconds patience, std::function<void(const std::string&)> report)
    : receive_(std::move(receive)),
      patience_(patience),
      report_(std::move(report)),
      progress_(base::SteadyClock().now(), 0,
                std::min(patiences_before_report * patience, base::TransferReport::default_delay)) {}

Download::~Download() = default;

bool Download::wants_source(const std::string& name) const {
  if (outpaced_.contains(name)) return sources_.empty();
  return sources_.size() < max_sources && arrived_parts() < model_parts && !tried_.contains(name);
}

void Download::add_source(std::vector<net::Address> addresses, net::Credentials credentials) {
  tried_.insert(credentials.token);
  outpaced_.erase(credentials.token);
  sources_.push_back(std::make_unique<Source>(*this, std::move(addresses), std::move(credentials)));
}

void Download::keep_sources(const std::function<bool(const std::string&)>& is_kept) {
  std::erase_if(sources_, [&](const auto& source) { return !is_kept(source->name()); });
  std::erase_if(tried_, std::not_fn(is_kept));
  std::erase_if(outpaced_, std::not_fn(is_kept));
}

std::size_t Download::arrived_parts() const {
  std::size_t count = 0;
  for (const auto& source : sources_) count += source->arrived().count();
  return count;
}

bool Download::has_caught_up() const {
  return arrived_parts() == model_parts && std::ranges::all_of(sources_, &Source::has_caught_up);
}

double Download::seconds_per_byte() const {
  return receiving_time_ < min_measured_time ? 0 : receiving_time_.count() / static_cast<double>(received_);
}

void Download::advance(Seconds limit) {
  const std::pair before(has_caught_up(), sources_.size());
  net::Poller poller;
  for (const Seconds deadline = poller.now() + limit; has_sources(); poller.wait()) {
    receive(poller);
    make_requests();
    if (drop_outpaced_source(poller.now())) make_requests();
    if (poller.now() >= deadline || before != std::pair(has_caught_up(), sources_.size())) return;
    poller.wake_at(deadline);
  }
}

void Download::receive(net::Poller& poller) {
  const Seconds now = poller.now();
  for (const auto& source : sources_) {
    received_ += source->advance(poller);
    bytes_per_part_ = std::max(bytes_per_part_, source->bytes_per_part());
  }
  std::erase_if(sources_, std::mem_fn(&Source::has_failed));
  receiving_time_ += now - receiving_since_.value_or(now);
  receiving_since_ = std::ranges::any_of(sources_, &Source::is_receiving) ? std::optional(now) : std::nullopt;
  if (const auto [done, total] = progress(); done < total && progress_.is_due(now))
    report_(progress_.next_line(now, "download of the model", done, total));
}

std::pair<double, double> Download::progress() const {
  return {bytes_per_part_ * static_cast<double>(arrived_parts()), bytes_per_part_ * model_parts};
}

void Download::make_requests() {
  const bool has_all_parts = arrived_parts() == model_parts;
  PartSet missing = ~PartSet();
  for (const auto& source : sources_) missing &= ~source->assigned();
  for (const auto& source : sources_) {
    if (!has_all_parts)
      source->request_parts(missing, max_parts_per_request(bytes_per_part_, sources_.size()));
    else if (!source->has_caught_up() && !source->awaits_mark())
      source->request_mark();
    missing &= ~source->assigned();
  }
}

bool Download::drop_outpaced_source(Seconds now) {
  for (const auto& idle : sources_) {
    if (!idle->is_idle()) continue;
    const std::size_t per_request = max_parts_per_request(bytes_per_part_, sources_.size());
    const auto slow = std::ranges::find_if(sources_, [&](const auto& source) {
      const Seconds elsewhere = idle->time_for(source->assigned().count(), per_request);
      return source->remaining_time(now) > 2 * elsewhere + min_snapshot_time;
    });
    if (slow == sources_.end()) continue;
    // The wait for that source says nothing about this reader's link.
    receiving_time_ = std::min(
        receiving_time_, static_cast<double>(received_) / idle->bytes_per_part() * idle->time_per_part());
    receiving_since_.reset();
    outpaced_.insert((*slow)->name());
    sources_.erase(slow);
    return true;
  }
  return false;
}

void Download::complete(const std::function<void()>& on_progress) {
  for (const auto& source : sources_) source->request_last_mark();
  for (net::Poller poller;; poller.wait()) {
    const std::uint64_t before = received_;
    receive(poller);
    if (received_ != before) on_progress();
    if (arrived_parts() < model_parts || std::ranges::none_of(sources_, &Source::awaits_mark)) return;
    poller.wake_at(poller.now() + Seconds(0.1));
  }
}

}  // namespace tutti::membership
