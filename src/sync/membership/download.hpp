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

/// Lets a newcomer, the *reader*, follow a model that changes while ranks, its *sources*, go on training.
/// What the messages contain is the business of synchronizer/lockstep/catch_up.hpp.
///
/// 1. The model has `model_parts` parts. The reader asks each source for a few that it lacks.
/// 2. Between two steps, the source answers with a *snapshot* of those parts. From then on, it also sends a
///    *record* of each change to them.
/// 3. When a snapshot begins to arrive, the reader asks that source for more parts. So the uplinks of all
///    sources are used, each as far as it can be, and no record is sent for a part that the reader lacks.
///    At the end, it drops a source if an idle one can send that whole share much sooner than the rest of it
///    would arrive.
/// 4. With all parts, it asks each source for a *mark*, an empty message at the current end of its stream.
///    When that arrives, the reader has everything that the source had at the time of the request.
///
/// Invariant: each part has at most one source, so its snapshot and records arrive in order. If that source
/// fails, or declares its snapshots outdated, the reader lacks these parts again, but keeps the others.
///
/// A *session* is the byte stream from one source to one reader. The reader tells the source how many bytes
/// it has, and the source keeps the rest. So a broken connection is resumed where it has stopped.
namespace tutti::membership {

inline constexpr std::size_t model_parts = 64;
/// Traffic shaping may let so many bytes pass at any rate.
inline constexpr double burst_bytes = 256 << 10;

/// The source's side. The thread of Presence calls accept() and serve(), and the training thread the rest.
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

  /// Readers that need longer for a byte get no marks, so they do not join yet. By default there is no limit.
  /// Download::complete() is exempt.
  void hold_back_slower_than(double seconds_per_byte);

  /// Answers the requests. Readers wait if the snapshots in memory would exceed one model, not counting those
  /// for readers that have frozen.
  void send_snapshots(const Encoder& snapshot_of);
  /// Sends each reader the records for the parts that it has from here; an empty one is omitted. While the
  /// records in memory exceed `max_backlog` bytes, the reader that is furthest behind is dropped. Readers
  /// share records.
  void send_records(const Encoder& record_of, std::uint64_t max_backlog);
  /// Makes the readers ask for their parts again. Call it after a change that has no record.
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

/// The reader's side.
class Download : private base::NonCopyable {
 public:
  /// Gets each snapshot and record. It may throw InvalidArgument to give up on their source.
  using Receiver = std::function<void(std::string message)>;

  /// After `patience` without a byte from a source, it connects again. `report` gets lines for the user about
  /// a wait of more than three times `patience`.
  Download(Receiver receive, Seconds patience, std::function<void(const std::string&)> report);
  ~Download();

  /// Whether there is room for another source, and this one has not been tried. One that was only too slow is
  /// wanted again if no other is left.
  bool wants_source(const std::string& name) const;
  /// `credentials` have the name of the source as their token.
  void add_source(std::vector<net::Address> addresses, net::Credentials credentials);
  /// Drops the other sources. They may be added again.
  void keep_sources(const std::function<bool(const std::string& name)>& is_kept);

  /// A source is dropped if it has lost the session, refuses connections, or is silent for a long time.
  bool has_sources() const { return !sources_.empty(); }

  /// Receives for at most this long, or until it has caught up or lost a source.
  void advance(Seconds limit);
  /// If it has all parts, receives all records that the sources have now. It gives up if that makes no
  /// progress, and otherwise calls `on_progress` now and then.
  void complete(const std::function<void()>& on_progress);

  /// Whether it has all parts, and more waiting would not bring it closer to the sources.
  bool has_caught_up() const;
  /// The time that a byte takes with all sources together. It is 0 unless that has been long enough to tell.
  double seconds_per_byte() const;
  /// The bytes of the parts that have arrived, and of the model. Zeros until a snapshot has begun to arrive.
  std::pair<double, double> progress() const;

 private:
  class Source;

  /// Does what is possible without waiting, except to make requests.
  void receive(net::Poller& poller);
  void make_requests();
  /// Returns whether it has dropped one. Call it after make_requests(), which leaves a source idle only if
  /// all parts are assigned.
  bool drop_outpaced_source(Seconds now);
  std::size_t arrived_parts() const;

  const Receiver receive_;
  const Seconds patience_;
  const std::function<void(const std::string&)> report_;
  std::vector<std::unique_ptr<Source>> sources_;
  std::set<std::string> tried_;     ///< the names of `sources_`, and of those that were dropped
  std::set<std::string> outpaced_;  ///< those of them that were only too slow

  std::uint64_t received_ = 0;              ///< bytes
  Seconds receiving_time_{0};               ///< during which a message was arriving
  std::optional<Seconds> receiving_since_;  ///< empty if none is arriving now
  double bytes_per_part_ = 0;
  base::TransferReport progress_;
};

}  // namespace tutti::membership
