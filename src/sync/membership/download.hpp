#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <list>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "base/non_copyable.hpp"
#include "base/range.hpp"
#include "base/transfer_report.hpp"
#include "net/handshake.hpp"

/// Lets a newcomer, the *reader*, download a model from several ranks, its *sources*, while those ranks keep
/// training and changing the model. This corresponds to live recovery in torchft. This layer only transports
/// the messages; synchronizer/lockstep/catch_up.hpp defines their contents.
///
/// 1. The model is divided into `model_parts` parts. The reader asks each source for a few missing parts.
/// 2. Between two steps, the source answers with a *snapshot* of those parts. From then on, the source also
///    sends a *record* of each update to those parts.
/// 3. When a snapshot begins to arrive, the reader asks the same source for more parts. So each source
///    contributes as much as its bandwidth allows, and no record is sent for a part that the reader lacks.
///    Near the end, the reader drops a slow source if an idle source can resend all of its parts much sooner.
/// 4. Once the reader has all parts, it asks each source for a *mark*, which is an empty message at the
///    current end of the source's stream. When the mark arrives, the reader has everything that the source
///    had at the time of the request.
///
/// Invariant: each part has at most one source, so the snapshot and the records of a part arrive in order. If
/// a source fails, or declares its snapshots outdated, the reader must fetch the parts of that source again,
/// but keeps all other parts.
///
/// A *session* is the byte stream from one source to one reader. The reader acknowledges the bytes that it
/// has received, and the source keeps the unacknowledged bytes. So a broken connection resumes where it
/// stopped.
namespace tutti::membership {

inline constexpr std::size_t model_parts = 64;
/// A rate limiter may let a burst of this many bytes through at full speed.
inline constexpr double burst_bytes = 256 << 10;

/// The source's side of all downloads. The thread of ControlEndpoint calls accept() and serve(), and the
/// training thread calls the other functions.
class Uploads : private base::NonCopyable {
 public:
  /// Returns the message for some consecutive parts. It is called without a lock.
  using Encoder = std::function<std::string(base::Range parts)>;

  /// `interrupt` wakes the thread that calls serve(). A session without a connection ends after `lifetime`.
  Uploads(const net::Interrupt& interrupt, Seconds lifetime) : interrupt_(interrupt), lifetime_(lifetime) {}

  void accept(std::unique_ptr<net::Stream> stream);
  void serve(net::Poller& poller);

  /// Whether a reader waits for send_snapshots(). Like has_readers(), it takes no lock.
  bool has_request() const { return has_request_.load(std::memory_order_relaxed); }

  bool has_readers() const { return has_readers_.load(std::memory_order_relaxed); }

  /// Download::seconds_per_byte() of the slowest reader. It takes no lock.
  double seconds_per_byte() const { return seconds_per_byte_.load(std::memory_order_relaxed); }

  /// Withholds the marks from readers that need more than this time per byte, so that those readers do not
  /// join yet. By default there is no limit. The last mark, for Download::complete(), is always sent.
  void hold_back_slower_than(double seconds_per_byte);

  /// Answers the pending requests for snapshots. A request has to wait if the snapshots in memory would
  /// exceed the size of one model. Snapshots for readers that have stopped responding do not count toward
  /// that limit.
  void send_snapshots(const Encoder& snapshot_of);
  /// Sends each reader a record for the parts that it has received from this source. Empty records are not
  /// sent, and readers of the same parts share one copy. While the records in memory exceed `max_backlog`
  /// bytes, the reader that is furthest behind is dropped.
  void send_records(const Encoder& record_of, std::uint64_t max_backlog);
  /// Makes the readers request their parts again. Call it after a change of the model that no record
  /// describes.
  void invalidate();

 private:
  struct Session;

  /// Returns false while the first request of a connection has not arrived.
  bool assign(std::unique_ptr<net::Stream>& stream, Seconds now);
  /// Returns a session whose request can be answered now, or null.
  std::shared_ptr<Session> next_to_answer() const;
  void limit_backlog(std::uint64_t max_backlog);

  const net::Interrupt& interrupt_;
  const Seconds lifetime_;
  std::atomic<bool> has_request_ = false;
  std::atomic<bool> has_readers_ = false;
  std::atomic<double> seconds_per_byte_ = 0;
  std::mutex mutex_;
  /// Connections, with the time of their arrival.
  std::list<std::pair<std::unique_ptr<net::Stream>, Seconds>> unassigned_;
  std::vector<std::shared_ptr<Session>> sessions_;
  double max_seconds_per_byte_ = std::numeric_limits<double>::infinity();
};

/// The newcomer's side of a download.
class Download : private base::NonCopyable {
 public:
  /// Is called with each snapshot and record. It may throw InvalidArgument to drop the source of the message.
  using Receiver = std::function<void(std::string message)>;

  /// The download reconnects to a source that has sent nothing for `patience`. If a wait exceeds three times
  /// `patience`, `report` is called with a message for the user.
  Download(Receiver receive, Seconds patience, std::function<void(const std::string&)> report);
  ~Download();

  /// Whether there is room for another source, and this source has not been tried yet. A source that was
  /// dropped only for being slow is accepted again if no other source is left.
  bool wants_source(const std::string& name) const;
  /// `credentials` have the name of the source as their token.
  void add_source(std::vector<net::Address> addresses, net::Credentials credentials);
  /// Drops the sources for which `is_kept` returns false. They may be added again.
  void keep_sources(const std::function<bool(const std::string& name)>& is_kept);

  /// A source is dropped if it has lost the session, refuses connections, or is silent for a long time.
  bool has_sources() const { return !sources_.empty(); }

  /// Receives until `limit` has passed, the download has caught up, or a source is lost.
  void advance(Seconds limit);
  /// If all parts have arrived, receives all records that the sources have made so far. Calls `on_progress`
  /// periodically while data arrives, and gives up if the transfer stalls.
  void complete(const std::function<void()>& on_progress);

  /// Whether all parts have arrived, and waiting longer would not reduce the backlog of records.
  bool has_caught_up() const;
  /// The inverse of the combined bandwidth of all sources, or 0 if the transfer has been too short to measure
  /// it.
  double seconds_per_byte() const;
  /// Returns the bytes that have arrived and the size of the model. Both are 0 until the first snapshot
  /// begins to arrive.
  std::pair<double, double> progress() const;

 private:
  class Source;

  /// Reads from all sources without blocking. Sends no new requests.
  void receive(net::Poller& poller);
  void make_requests();
  /// Returns whether a source was dropped. Call it after make_requests(), which leaves a source idle only if
  /// all parts are assigned.
  bool drop_outpaced_source(Seconds now);
  std::size_t arrived_parts() const;

  const Receiver receive_;
  const Seconds patience_;
  const std::function<void(const std::string&)> report_;
  std::vector<std::unique_ptr<Source>> sources_;
  std::set<std::string> tried_;     ///< the names of `sources_`, and of those that were dropped
  std::set<std::string> outpaced_;  ///< the sources that were dropped only for being slow

  std::uint64_t received_ = 0;              ///< bytes
  Seconds receiving_time_{0};               ///< the total time during which a message was arriving
  std::optional<Seconds> receiving_since_;  ///< empty if no message is arriving now
  double bytes_per_part_ = 0;
  base::TransferReport progress_;
};

}  // namespace tutti::membership
