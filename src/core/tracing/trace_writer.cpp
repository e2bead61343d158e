#include "tracing/trace_writer.hpp"

#include <pthread.h>

#include <algorithm>
#include <csignal>
#include <cstring>
#include <thread>
#include <utility>

#include "base/error.hpp"
#include "base/host.hpp"

namespace tutti::tracing {
namespace {

using base::Trace;
using base::TraceBatch;
using net::Poller;
using net::Stream;

constexpr Seconds write_interval{0.1};
/// If the thread oversleeps by more than this, the process counts as frozen. Scheduling delays are shorter.
constexpr Seconds shortest_freeze{0.1};
constexpr Seconds flush_limit{2};
/// A collector whose host has vanished closes no connection.
constexpr Seconds longest_silence{20};
/// Clocks drift apart by some microseconds in a second.
constexpr Seconds round_interval{2};
/// A round ends after this many pings, or on a long link after this time.
constexpr int pings_per_round = 16;
constexpr Seconds longest_round{0.3};
constexpr std::size_t max_request_bytes = std::size_t{1} << 29U;

/// The answer to each request.
struct Answer {
  double seconds;  ///< the aligned clock of the collector
  std::uint64_t is_stopped;
};

template <class Record>
void append_records(std::string& request, const std::vector<Record>& records) {
  const std::uint64_t count = records.size();
  request.append(reinterpret_cast<const char*>(&count), sizeof count);
  if (count > 0) request.append(reinterpret_cast<const char*>(records.data()), count * sizeof(Record));
}

/// Returns false if the request is too short.
template <class Record>
bool take_records(std::string_view& request, std::vector<Record>& records) {
  std::uint64_t count = 0;
  if (request.size() < sizeof count) return false;
  std::memcpy(&count, request.data(), sizeof count);
  request.remove_prefix(sizeof count);
  if (count > request.size() / sizeof(Record)) return false;
  records.resize(count);
  if (count > 0) std::memcpy(records.data(), request.data(), count * sizeof(Record));
  request.remove_prefix(count * sizeof(Record));
  return true;
}

/// A request has the arrivals and the messages, each after their number, and then the events. A ping is an
/// empty batch.
std::string encoded(const TraceBatch& batch) {
  std::string request;
  append_records(request, batch.arrivals);
  append_records(request, batch.messages);
  return request += batch.events;
}

std::optional<TraceBatch> decoded(std::string_view request) {
  TraceBatch batch;
  if (!take_records(request, batch.arrivals) || !take_records(request, batch.messages)) return std::nullopt;
  batch.events = request;
  return batch;
}

void send_answer(Stream& stream, const Answer& answer) {
  stream.send({reinterpret_cast<const char*>(&answer), sizeof answer});
  stream.flush();
}

}  // namespace

TraceWriter::TraceWriter(std::string own_path, double start_date, base::TraceProcess process, Rank rank,
                         Seconds offset, base::Log log)
    : own_path_(std::move(own_path)),
      start_date_(start_date),
      log_(std::move(log)),
      credentials_(net::Credentials::create(base::NetworkOptions::from_environment(false))),
      trace_(process, rank, offset) {}

void TraceWriter::use_collector(std::vector<net::Address> addresses, const std::string& token,
                                Seconds their_offset, Seconds limit) {
  net::Credentials theirs = credentials_;
  theirs.token = token;
  net::Dial dial(std::move(addresses), theirs, {.purpose = net::Purpose::trace});
  Poller poller;
  const Seconds deadline = poller.now() + limit;
  // The first round of pings is complete before any event is recorded.
  for (; poller.now() < deadline; poller.wait()) {
    if (upstream_) {
      receive_answer(poller);
      if (!upstream_) return;  // it has hung up
    } else if (std::unique_ptr<Stream> stream = dial.advance(poller)) {
      upstream_.emplace(Upstream{std::move(stream), ClockOffset(their_offset)});
    }
    if (upstream_ && !upstream_->awaits_answer) {
      if (!is_ping_due(poller.now())) return;
      send_request({});
    }
    if (upstream_) upstream_->stream->watch(poller);
    poller.wake_at(deadline);
  }
  if (upstream_) return;
  log_(base::Level::warning,
       "cannot connect to the process that writes the trace: {}; {}. TUTTI_PORTS and TUTTI_INTERFACE choose "
       "ports and network",
       dial.problem().empty() ? "no answer" : dial.problem(), describe_fallback());
  if (own_path_.empty()) stop();
}

void TraceWriter::start() {
  std::thread([this] { run(); }).detach();
}

std::shared_ptr<void> TraceWriter::listen(net::Socket socket) {
  const std::scoped_lock lock(mutex_);
  const auto listener = listeners_.emplace(listeners_.end(), std::move(socket), credentials_, log_);
  wake_.raise();
  return {&*listener, [this, listener](void*) {
            const std::scoped_lock closing(mutex_);
            listeners_.erase(listener);
            wake_.raise();
          }};
}

void TraceWriter::record_end(std::string_view name, std::string_view args) {
  const std::scoped_lock lock(mutex_);
  if (has_destination_) trace_.add_metadata(name, args);
}

void TraceWriter::flush(bool is_exiting) {
  std::unique_lock lock(mutex_);
  const std::uint64_t own = ++requested_flushes_;
  const auto pass_on_all = [&] {
    wake_.raise();
    return changed_.wait_for(lock, flush_limit, [&] { return completed_flushes_ >= own; });
  };
  const bool is_complete = pass_on_all();
  if (!is_exiting) return;
  is_out_of_time_ = !is_complete;
  if (!is_complete && !pass_on_all())
    log_(base::Level::warning, "the trace lacks the last events of this process");
  changed_.wait_for(lock, flush_limit, [this] { return !has_senders_; });
  if (trace_.dropped() > 0)
    log_(base::Level::warning, "the trace lacks {} events, which could not be written in time",
         trace_.dropped());
}

void TraceWriter::run() {
  base::mark_library_thread();
  sigset_t all;  // signals are for the program
  sigfillset(&all);
  pthread_sigmask(SIG_BLOCK, &all, nullptr);
  Seconds next_write{0};
  std::uint64_t begun_flushes = 0;
  for (Poller poller;; sleep(poller)) {
    wake_.reset();
    std::unique_lock lock(mutex_);
    const std::uint64_t requested = requested_flushes_;
    lock.unlock();
    const auto is_free = [this] { return !upstream_ || !upstream_->awaits_answer; };
    try {
      serve(poller);
      if (upstream_) receive_answer(poller);
      if (!upstream_ && own_path_.empty()) {
        is_orphaned_ = true;
        unanswered_senders_.clear();
        senders_.clear();
      }
      const bool is_due =
          requested > begun_flushes || poller.now() >= next_write || !unanswered_senders_.empty();
      if (is_free() && is_due) {
        begun_flushes = requested;
        next_write = poller.now() + write_interval;
        pass_on(trace_.take());
      }
      if (upstream_ && is_free() && is_ping_due(poller.now())) send_request({});
    } catch (const std::exception& error) {
      log_(base::Level::warning, "{}; the run continues without tracing", error.what());
      stop();
    }
    if (upstream_) upstream_->stream->watch(poller);
    poller.watch(wake_.descriptor());
    poller.wake_at(is_free() ? next_write : poller.now() + write_interval);
    lock.lock();
    if (!upstream_ || upstream_->unanswered.empty()) completed_flushes_ = begun_flushes;
    has_senders_ = !senders_.empty();
    has_destination_ = upstream_ || file_;
    changed_.notify_all();
  }
}

// A process that is stopped, swapped out or paused with its virtual machine delays the messages to it, as a
// slow link would. Only this span lets the report tell the two apart.
void TraceWriter::sleep(Poller& poller) {
  const Seconds latest = Trace::now() + write_interval;
  poller.wait();
  if (const Seconds now = Trace::now(); now > latest + shortest_freeze)
    trace_.add({base::TraceCategory::pause, "frozen", latest, now});
}

void TraceWriter::serve(Poller& poller) {
  std::unique_lock lock(mutex_);
  for (net::Listener& listener : listeners_) {
    for (net::Caller& caller : listener.advance(poller)) {
      listener.welcome(*caller.stream);
      senders_.push_back(std::move(caller.stream));
    }
  }
  lock.unlock();
  std::erase_if(senders_, [&](const std::unique_ptr<Stream>& sender) {
    const bool may_have_input = !poller.is_quiet(sender->socket().descriptor()) || sender->has_input();
    if (const auto request = may_have_input ? sender->take_frame(max_request_bytes) : std::nullopt) {
      const std::optional<TraceBatch> batch = decoded(*request);
      if (!batch) {
        sender->reject();
      } else if (batch->empty()) {
        send_answer(*sender, {(Trace::now() + trace_.offset()).count(), is_stopped_ ? 1U : 0U});
      } else {
        trace_.add(*batch);
        unanswered_senders_.push_back(sender.get());
      }
    }
    sender->flush();
    const bool has_ended = sender->end() != Stream::End::none;
    if (has_ended) std::erase(unanswered_senders_, sender.get());
    if (!has_ended) sender->watch(poller);
    return has_ended;
  });
}

void TraceWriter::receive_answer(Poller& poller) {
  Upstream& upstream = *upstream_;
  upstream.stream->flush();
  const std::optional<std::string> bytes = upstream.stream->take(sizeof(Answer));
  const Seconds now = Trace::now();
  if (!bytes) {
    const bool has_sent_more =
        std::exchange(upstream.written, upstream.stream->written()) != upstream.stream->written();
    if (has_sent_more || !upstream.awaits_answer) upstream.moved_at = now;
    const bool is_silent = now - upstream.moved_at >= longest_silence || is_out_of_time_;
    if (upstream.stream->end() == Stream::End::none && !is_silent) return;
    if (is_silent) {
      log_(base::Level::warning, "the process that writes the trace does not answer; {}",
           describe_fallback());
      if (own_path_.empty()) stop();
    }
    TraceBatch unanswered = std::move(upstream.unanswered);
    upstream_.reset();
    poller.wake_at(now);
    return write(std::move(unanswered));
  }
  Answer answer{};
  std::memcpy(&answer, bytes->data(), sizeof answer);
  upstream.awaits_answer = false;
  if (answer.is_stopped != 0) stop();
  if (!std::exchange(upstream.unanswered, {}).empty()) return;
  upstream.clock.add_ping(upstream.sent_at, Seconds(answer.seconds), now);
  if (upstream.pings++ == 0) upstream.round_began = upstream.sent_at;
  if (upstream.pings < pings_per_round && now - upstream.round_began < longest_round) return;
  upstream.pings = 0;
  trace_.set_offset(upstream.clock.end_round());
}

bool TraceWriter::is_ping_due(Seconds now) const {
  if (is_stopped_ || upstream_->clock.is_same_clock()) return false;
  return upstream_->pings > 0 || upstream_->round_began == Seconds(0) ||
         now >= upstream_->round_began + round_interval;
}

void TraceWriter::send_request(TraceBatch batch) {
  const std::string request = encoded(batch);
  upstream_->unanswered = std::move(batch);
  upstream_->awaits_answer = true;
  upstream_->sent_at = Trace::now();
  upstream_->stream->send_frame(request);
  upstream_->stream->flush();
}

void TraceWriter::pass_on(TraceBatch batch) {
  if (upstream_ && !batch.empty())
    send_request(std::move(batch));
  else
    write(std::move(batch));
  for (Stream* const sender : std::exchange(unanswered_senders_, {}))
    send_answer(*sender, {0, is_stopped_ ? 1U : 0U});
}

void TraceWriter::write(TraceBatch batch) {
  if (batch.empty() || is_stopped_) return;
  if (!file_) {
    log_(own_path_.empty() ? base::Level::warning : base::Level::info,
         "no other process collects the trace; {}", describe_fallback());
    if (own_path_.empty()) return stop();
    file_ = std::make_unique<TraceFile>(own_path_, start_date_);
  }
  file_->append(std::move(batch));
}

void TraceWriter::stop() {
  is_stopped_ = true;
  trace_.stop();
}

std::string TraceWriter::describe_fallback() const {
  if (own_path_.empty()) return "this one stops tracing, because it has neither --trace nor TUTTI_TRACE";
  return fmt::format("this one appends to '{}' by itself, and its clock is no longer aligned", own_path_);
}

}  // namespace tutti::tracing
