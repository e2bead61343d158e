#pragma once

#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <list>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/fork.hpp"
#include "base/log.hpp"
#include "base/non_copyable.hpp"
#include "base/trace.hpp"
#include "net/handshake.hpp"
#include "net/socket.hpp"
#include "tracing/clock_offset.hpp"
#include "tracing/trace_file.hpp"

namespace tutti::tracing {

/// Takes the events of this process ten times a second, on its own thread, and brings them into the
/// file.
///
/// One process, the *collector*, writes the file. The others send it their events over TCP connections that
/// carry nothing else, so hosts need no shared folder, and gradients never queue up behind events. A process
/// sends one request at a time: a ping, which is answered with the time, or a batch, which is answered when
/// it has been passed on. If the collector is gone or silent, a process appends to the file that its own
/// user has named, beginning with the unanswered batch. With a shared folder, that may be the same file. A
/// process whose user has named none is then *orphaned*: it stops tracing, and hangs up on those that send to
/// it. No path is ever sent, because a peer must not choose which file this process overwrites.
///
/// The object is never destroyed, since operations may still record events while the process exits.
class TraceWriter : private base::NonCopyable {
 public:
  /// `own_path` may be empty. `start_date` is TraceFile::start(), and `offset` a first guess for
  /// Trace::offset(). Throws InvalidArgument if the secret file is invalid.
  TraceWriter(std::string own_path, double start_date, base::TraceProcess process, Rank rank, Seconds offset,
              base::Log log);

  // Call one of these two, and then start().
  void use_file(std::unique_ptr<TraceFile> file) { file_ = std::move(file); }

  /// Connects to a collector, and aligns the clock. `their_offset` is its Trace::offset(). Logs a warning if
  /// that fails.
  void use_collector(std::vector<net::Address> addresses, const std::string& token, Seconds their_offset,
                     Seconds limit);
  void start();

  double start_date() const { return start_date_; }

  bool is_orphaned() const { return is_orphaned_; }

  const base::OwningProcess& process() const { return process_; }

  base::Trace& trace() { return trace_; }

  /// What processes must present to be accepted.
  const std::string& token() const { return credentials_.token; }

  /// Accepts processes at this socket, as long as the result exists.
  [[nodiscard]] std::shared_ptr<void> listen(net::Socket socket);

  /// Records the end of a group or of the process, unless this process would have to open the file only for
  /// that. Long after the collector has exited, the file may belong to another run.
  void record_end(std::string_view name, std::string_view args);

  /// Waits until all events so far have been passed on, but at most two seconds. If the process `is_exiting`,
  /// it then writes the rest by itself, and waits as long for the end of the processes that send to this one.
  void flush(bool is_exiting);

 private:
  /// The connection to the collector.
  struct Upstream {
    std::unique_ptr<net::Stream> stream;
    ClockOffset clock;
    bool awaits_answer = false;
    base::TraceBatch unanswered = {};  ///< empty if the request is a ping
    Seconds sent_at{0};
    std::uint64_t written = 0;  ///< bytes that the socket had taken at `moved_at`
    Seconds moved_at{0};
    int pings = 0;  ///< answered in this round
    Seconds round_began{0};
  };

  [[noreturn]] void run();
  /// Sleeps until the next write or I/O event. Records a `frozen` span if it wakes up far too late.
  void sleep(net::Poller& poller);
  void serve(net::Poller& poller);
  /// Reads the answer to the last request, or notices that the collector is gone.
  void receive_answer(net::Poller& poller);
  bool is_ping_due(Seconds now) const;
  void send_request(base::TraceBatch batch);
  void pass_on(base::TraceBatch batch);
  void write(base::TraceBatch batch);
  void stop();
  /// Says what this process does without a collector, for warnings.
  std::string describe_fallback() const;

  const base::OwningProcess process_;
  const std::string own_path_;
  const double start_date_;
  const base::Log log_;
  const net::Credentials credentials_;
  base::Trace trace_;
  net::Interrupt wake_;
  std::atomic<bool> is_orphaned_ = false;

  // Only the thread uses these, after start().
  std::unique_ptr<TraceFile> file_;
  std::optional<Upstream> upstream_;
  std::list<std::unique_ptr<net::Stream>> senders_;
  std::vector<net::Stream*> unanswered_senders_;
  bool is_stopped_ = false;
  std::atomic<bool> is_out_of_time_ = false;  ///< set at exit, to give up a collector that does not answer

  std::mutex mutex_;  ///< guards the members below
  std::list<net::Listener> listeners_;
  std::uint64_t requested_flushes_ = 0;
  std::uint64_t completed_flushes_ = 0;
  bool has_senders_ = false;
  bool has_destination_ = true;  ///< a collector or an open file
  std::condition_variable changed_;
};

}  // namespace tutti::tracing
