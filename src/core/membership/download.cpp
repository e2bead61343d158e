#include "membership/download.hpp"

#include <algorithm>
#include <array>
#include <cstring>
#include <utility>

#include "base/error.hpp"
#include "base/huge_pages.hpp"

namespace tutti::membership {
namespace {

/// What a reader sends, first and then now and then. An empty frame ends the session.
struct Acknowledgement {
  std::array<char, net::Credentials::token_size> session{};
  std::uint64_t received = 0;  ///< bytes
  std::uint64_t marks = 0;     ///< how many it has asked for
};

/// The first byte from the source on each connection.
constexpr char has_session = 'y';
constexpr char has_no_session = 'n';

constexpr std::uint64_t acknowledgement_interval = 128 << 10;  // bytes
constexpr std::size_t max_bytes_at_once = 4 << 20;             // keeps probes and timeouts going
constexpr Seconds upload_keep_alive{5};
constexpr Seconds min_measured_time{0.5};
constexpr int patiences_before_report = 3;

std::optional<Acknowledgement> acknowledgement_in(const std::string& frame) {
  Acknowledgement found;
  if (frame.size() != sizeof found) return std::nullopt;
  std::memcpy(&found, frame.data(), sizeof found);
  return found;
}

}  // namespace

// ---- The source

void Uploads::Session::add(const Piece& message) {
  const std::uint64_t length = message->size();
  pieces.push_back(
      std::make_shared<const std::string>(reinterpret_cast<const char*>(&length), sizeof length));
  if (length > 0) pieces.push_back(message);
  end += sizeof length + length;
}

void Uploads::Session::read_acknowledgements(Seconds now) {
  while (const auto frame = stream->take_frame(sizeof(Acknowledgement))) {
    const std::optional<Acknowledgement> ack = acknowledgement_in(*frame);
    if (!ack || ack->received > sent) {
      is_over = true;
      return;
    }
    last_heard = now;
    if (first < snapshot_bytes && ack->received > 0 && now - began >= min_measured_time)
      seconds_per_byte = (now - began).count() / static_cast<double>(ack->received);
    for (; !pieces.empty() && first + pieces.front()->size() <= ack->received; pieces.pop_front())
      first += pieces.front()->size();
    marks_wanted = std::min(ack->marks, ack->received);
  }
}

void Uploads::Session::send() {
  const std::uint64_t limit = sent + max_bytes_at_once;
  std::uint64_t offset = first;
  for (const Piece& piece : pieces) {
    const std::uint64_t end_of_piece = offset + piece->size();
    while (sent < end_of_piece) {
      const std::size_t written = stream->write({}, std::as_bytes(std::span(*piece)).subspan(sent - offset));
      sent += written;
      if (written == 0 || sent >= limit) return;
    }
    offset = end_of_piece;
  }
  stream->flush();
}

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
  auto session = std::ranges::find(sessions_, id, &Session::id);
  if (session == sessions_.end() && ack->received == 0)
    session = sessions_.insert(sessions_.end(), Session{.id = id});
  const bool can_resume =
      session != sessions_.end() && ack->received >= session->first && ack->received <= session->end;
  stream->send({can_resume ? &has_session : &has_no_session, 1});
  if (!can_resume) return true;
  session->stream = std::move(stream);
  session->sent = ack->received;
  session->last_heard = now;
  return true;
}

void Uploads::serve(net::Poller& poller) {
  const std::scoped_lock lock(mutex_);
  const Seconds now = poller.now();
  std::erase_if(unassigned_,
                [&](auto& each) { return assign(each.first, now) || now > each.second + lifetime_; });
  for (const auto& [stream, arrival] : unassigned_) stream->watch(poller);
  share();
  for (Session& session : sessions_) {
    if (session.stream) session.read_acknowledgements(now);
    for (; session.marks < session.marks_wanted && session.seconds_per_byte <= max_seconds_per_byte_;
         ++session.marks)
      session.add(std::make_shared<const std::string>());
    if (session.stream && !session.is_over) session.send();
    if (session.stream &&
        (session.stream->is_broken() || session.stream->socket().stalled_for() > lifetime_)) {
      session.stream.reset();
      session.last_heard = now;
    }
    const bool is_too_far_behind =
        session.max_backlog > 0 && session.end - session.first > session.max_backlog;
    session.is_over =
        session.is_over || is_too_far_behind || (!session.stream && now > session.last_heard + lifetime_);
    if (!session.stream || session.is_over) continue;
    session.stream->watch(poller);
    if (session.sent < session.end) poller.watch(session.stream->socket().descriptor(), POLLOUT);
  }
  std::erase_if(sessions_, [](const Session& session) { return session.is_over; });
  if (!shared_.empty() && shared_.front().use_count() == 1) shared_.clear();  // all readers have the snapshot
  if (!sessions_.empty() || !unassigned_.empty()) poller.wake_at(now + Seconds(1));
  const bool is_sending_snapshot = std::ranges::any_of(sessions_, [&](const Session& session) {
    return session.first < session.snapshot_bytes && now < session.last_heard + lifetime_;
  });
  has_new_reader_ = !is_sending_snapshot && std::ranges::any_of(sessions_, [](const Session& session) {
    return session.max_backlog == 0;
  });
  has_readers_ = !sessions_.empty();
  seconds_per_byte_ =
      sessions_.empty()
          ? 0
          : std::ranges::max_element(sessions_, {}, &Session::seconds_per_byte)->seconds_per_byte;
}

void Uploads::hold_back_slower_than(double seconds_per_byte) {
  const std::scoped_lock lock(mutex_);
  max_seconds_per_byte_ = seconds_per_byte;
  interrupt_.raise();
}

void Uploads::share() {
  for (Session& session : sessions_) {
    if (shared_.empty() || session.max_backlog > 0) continue;
    session.add(shared_.front());
    session.snapshot_bytes = session.end;
    session.began = session.last_heard = base::SteadyClock().now();
    for (const Piece& record : std::span(shared_).subspan(1)) session.add(record);
    session.max_backlog = session.end + max_backlog_;
  }
}

void Uploads::begin(std::string snapshot, std::uint64_t max_backlog) {
  const std::scoped_lock lock(mutex_);
  shared_ = {std::make_shared<const std::string>(std::move(snapshot))};
  shared_record_bytes_ = 0;
  max_backlog_ = max_backlog;
  share();
  has_new_reader_ = false;
  interrupt_.raise();
}

void Uploads::stop_sharing() {
  const std::scoped_lock lock(mutex_);
  shared_.clear();
}

void Uploads::append(std::string record) {
  const Piece message = std::make_shared<const std::string>(std::move(record));
  const std::scoped_lock lock(mutex_);
  for (Session& session : sessions_) {
    if (session.max_backlog > 0) session.add(message);
  }
  shared_record_bytes_ += message->size();
  if (!shared_.empty() && shared_record_bytes_ < shared_.front()->size())
    shared_.push_back(message);
  else
    shared_.clear();
  interrupt_.raise();
}

// ---- The reader

Download::Download(std::vector<net::Address> addresses, net::Credentials credentials, Receiver receive,
                   Seconds patience, std::function<void(const std::string&)> report)
    : addresses_(std::move(addresses)),
      credentials_(std::move(credentials)),
      receive_(std::move(receive)),
      patience_(patience),
      report_(std::move(report)) {}

Download::~Download() {
  if (stream_) stream_->send_frame({});
}

void Download::advance(Seconds limit) {
  const std::pair before(has_caught_up_, marks_received_);
  net::Poller poller;
  for (const Seconds deadline = poller.now() + limit; !has_failed_; poller.wait()) {
    if (!stream_) connect(poller);
    if (stream_) read();
    report_progress(poller.now());
    // A source that is up to date has nothing to send, which is no stall.
    if (has_snapshot_ && marks_received_ == marks_wanted_) last_progress_ = poller.now();
    const bool is_stalled = poller.now() > last_progress_ + patience_;
    if (is_stalled || (stream_ && stream_->is_broken())) {
      constexpr int max_stalls = 6;
      // A source that answers is alive, but serves newcomers only between two steps.
      const bool is_source_busy = is_stalled && stream_ && is_confirmed_ && !length_;
      if (is_source_busy && ++idle_connections_ == patiences_before_report)
        report_(
            "waiting to join the run: the rank that provides the model is busy, perhaps with a long step, an "
            "evaluation, a checkpoint or another newcomer");
      has_failed_ = has_failed_ || ++stalls_ - idle_connections_ >= max_stalls;
      last_progress_ = poller.now();
      dial_.reset();
      stream_.reset();
      poller.wake_at(poller.now());
    }
    if (has_failed_ || poller.now() >= deadline || before != std::pair(has_caught_up_, marks_received_))
      return;
    if (stream_) stream_->watch(poller);
    poller.wake_at(deadline);
  }
}

void Download::report_progress(Seconds now) {
  if (!length_ || !message_report_->is_due(now)) return;
  report_(message_report_->next_line(now, has_snapshot_ ? "download of an exchange" : "download of the model",
                                     static_cast<double>(partial_.size()), static_cast<double>(*length_)));
}

void Download::complete(const std::function<void()>& on_progress) {
  if (!has_snapshot_) return;
  const std::uint64_t mark = ++marks_wanted_;
  last_progress_ = base::SteadyClock().now();
  stalls_ = idle_connections_ = 0;
  if (stream_) acknowledge();
  // The other ranks are waiting now, so one new connection is all that it tries.
  while (!has_failed_ && marks_received_ < mark && stalls_ < 2) {
    const std::uint64_t before = received_;
    advance(Seconds(0.1));
    if (received_ != before) on_progress();
  }
}

void Download::connect(net::Poller& poller) {
  if (!dial_) dial_.emplace(addresses_, credentials_, net::Hello{.purpose = net::Purpose::download});
  stream_ = dial_->advance(poller);
  constexpr std::size_t attempts = 5;  // at each address; they take milliseconds
  has_failed_ =
      dial_->failures() >= attempts * addresses_.size() && dial_->failure() != net::Dial::Failure::silent;
  if (!stream_) return;
  has_failed_ = is_confirmed_ = false;
  dial_.reset();
  acknowledge();  // names the session
  acknowledge();  // repeats a request for a mark
}

void Download::acknowledge() {
  Acknowledgement ack{.received = received_, .marks = marks_wanted_};
  std::ranges::copy(id_, ack.session.begin());
  stream_->send_frame({reinterpret_cast<const char*>(&ack), sizeof ack});
  acknowledged_ = received_;
}

void Download::read() {
  stream_->flush();
  if (!is_confirmed_) {
    const std::optional<std::string> answer = stream_->take(1);
    if (!answer) return;
    is_confirmed_ = true;
    has_failed_ = answer->front() != has_session;
  }
  std::array<char, 64 << 10> buffer;  // NOLINT(cppcoreguidelines-pro-type-member-init)
  const std::uint64_t before = received_;
  while (!has_failed_ && received_ < before + max_bytes_at_once) {
    const std::uint64_t size = length_.value_or(sizeof(std::uint64_t));
    if (partial_.size() == size) {
      deliver();
      continue;
    }
    const std::size_t wanted = std::min<std::uint64_t>(buffer.size(), size - partial_.size());
    const std::size_t count = stream_->read(std::as_writable_bytes(std::span(buffer).first(wanted)));
    if (count == 0) break;
    partial_.append(buffer.data(), count);
    received_ += count;
  }
  while (!has_failed_ && partial_.size() == length_.value_or(sizeof(std::uint64_t))) deliver();
  if (received_ == before) return;
  last_progress_ = base::SteadyClock().now();  // only now, since decoding a large model takes minutes
  stalls_ = idle_connections_ = 0;
  if (received_ >= acknowledged_ + acknowledgement_interval) acknowledge();
}

void Download::deliver() {
  std::string bytes = std::exchange(partial_, {});
  if (!length_) {
    std::memcpy(&length_.emplace(), bytes.data(), sizeof *length_);
    // A string that grows would need up to twice the memory of a snapshot.
    try {
      partial_.reserve(*length_);
    } catch (const std::exception&) {
      has_failed_ = true;
    }
    base::prefer_huge_pages(partial_.data(), partial_.capacity());
    message_report_.emplace(
        base::SteadyClock().now(), 0,
        std::min(patiences_before_report * patience_, base::TransferReport::default_delay));
    return;
  }
  length_.reset();
  if (!bytes.empty()) {
    records_since_mark_ += has_snapshot_ ? 1 : 0;
    try {
      receive_(std::move(bytes));
    } catch (const InvalidArgument&) {
      has_failed_ = true;
    }
    if (std::exchange(has_snapshot_, true)) return;
  } else {
    // Each round fetches the records that were made during the one before, so on a link that can keep up with
    // the run, rounds get shorter.
    ++marks_received_;
    const std::uint64_t records = std::exchange(records_since_mark_, 0);
    has_caught_up_ =
        has_caught_up_ || records <= 1 || records >= records_of_last_round_.value_or(records + 1);
    records_of_last_round_ = records;
  }
  if (!has_caught_up_) ++marks_wanted_;
  acknowledge();
}

}  // namespace tutti::membership
