#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <functional>
#include <limits>
#include <list>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "base/non_copyable.hpp"
#include "base/transfer_report.hpp"
#include "net/handshake.hpp"

/// Lets a newcomer follow a rank that goes on training: it gets a *snapshot*, and then a *record* of each
/// later change. What these contain is the business of synchronizer/lockstep/catch_up.hpp.
///
/// A session is a byte stream of messages, each after its length. The reader tells the source how many bytes
/// it has, and the source keeps the rest. So a broken connection is resumed where it has stopped. The reader
/// can also ask for a *mark*, an empty message at the current end of the stream. When that arrives, it has
/// everything that the source had at the time of the request.
///
/// While a reader is receiving a snapshot, later readers share it and the records since, so they cost the
/// source no memory and no pause. Once those records are as large as the snapshot, later readers wait until
/// nobody needs it any more. So there is a second snapshot only beside a reader that has frozen.
namespace tutti::membership {

/// The source's side. The thread of Presence calls accept() and serve(), and the training thread the rest.
class Uploads : private base::NonCopyable {
 public:
  /// `interrupt` wakes the thread that calls serve(). A session without a connection ends after `lifetime`.
  Uploads(const net::Interrupt& interrupt, Seconds lifetime) : interrupt_(interrupt), lifetime_(lifetime) {}

  void accept(std::unique_ptr<net::Stream> stream);
  void serve(net::Poller& poller);

  /// Whether a reader waits for begin(). Like has_readers(), it takes no lock.
  bool has_new_reader() const { return has_new_reader_.load(std::memory_order_relaxed); }

  bool has_readers() const { return has_readers_.load(std::memory_order_relaxed); }

  /// The time that the slowest reader needs for a byte of its snapshot. It is 0 unless one has taken long
  /// enough to tell. It takes no lock.
  double seconds_per_byte() const { return seconds_per_byte_.load(std::memory_order_relaxed); }

  /// Readers that need longer for a byte get no marks, so they do not join yet. By default there is no limit.
  void hold_back_slower_than(double seconds_per_byte);

  /// Gives the waiting readers their snapshot. One that falls more than `max_backlog` bytes behind is
  /// dropped.
  void begin(std::string snapshot, std::uint64_t max_backlog);
  /// Sends a record to the readers that have a snapshot.
  void append(std::string record);
  /// Later readers wait for begin(). Call it after a change that has no record.
  void stop_sharing();

 private:
  using Piece = std::shared_ptr<const std::string>;

  struct Session {
    std::string id;
    std::unique_ptr<net::Stream> stream = {};
    Seconds last_heard{0};
    std::deque<Piece> pieces = {};  ///< what the reader has not acknowledged
    std::uint64_t first = 0;        ///< offset of `pieces` in the stream
    std::uint64_t sent = 0;
    std::uint64_t end = 0;
    std::uint64_t max_backlog = 0;  ///< 0 before the snapshot
    std::uint64_t snapshot_bytes = 0;
    Seconds began{0};  ///< when the snapshot was added
    double seconds_per_byte = 0;
    std::uint64_t marks_wanted = 0;
    std::uint64_t marks = 0;
    bool is_over = false;

    void add(const Piece& message);
    void read_acknowledgements(Seconds now);
    void send();
  };

  /// Returns false while the first request of a connection has not arrived.
  bool assign(std::unique_ptr<net::Stream>& stream, Seconds now);

  /// Gives `shared_` to the readers that have no snapshot.
  void share();

  const net::Interrupt& interrupt_;
  const Seconds lifetime_;
  std::atomic<bool> has_new_reader_ = false;
  std::atomic<bool> has_readers_ = false;
  std::atomic<double> seconds_per_byte_ = 0;
  std::mutex mutex_;
  std::list<std::pair<std::unique_ptr<net::Stream>, Seconds>>
      unassigned_;  ///< with the time of their arrival
  std::list<Session> sessions_;
  std::vector<Piece> shared_;  ///< the last snapshot and the records since, or nothing
  std::uint64_t shared_record_bytes_ = 0;
  std::uint64_t max_backlog_ = 0;  ///< of the last begin()
  double max_seconds_per_byte_ = std::numeric_limits<double>::infinity();
};

/// The reader's side of one session.
class Download : private base::NonCopyable {
 public:
  /// Gets each message. It may throw InvalidArgument to give up.
  using Receiver = std::function<void(std::string message)>;

  /// `credentials` have the name of the source as their token. After `patience` without a byte, it connects
  /// again. `report` gets lines for the user about a wait of more than three times `patience`.
  Download(std::vector<net::Address> addresses, net::Credentials credentials, Receiver receive,
           Seconds patience, std::function<void(const std::string&)> report);
  ~Download();

  const std::string& source() const { return credentials_.token; }

  /// Receives for at most this long, or until the state below changes.
  void advance(Seconds limit);
  /// Receives all that the source has now. It gives up if that makes no progress, and otherwise calls
  /// `on_progress` now and then.
  void complete(const std::function<void()>& on_progress);

  /// Whether the source has lost the session, refuses connections, or has not answered for a long time.
  bool has_failed() const { return has_failed_; }

  /// Whether at most one record is missing, or more waiting would not get closer.
  bool has_caught_up() const { return has_caught_up_; }

 private:
  void connect(net::Poller& poller);
  void read();
  void deliver();
  void acknowledge();
  void report_progress(Seconds now);

  const std::vector<net::Address> addresses_;
  const net::Credentials credentials_;
  const Receiver receive_;
  const Seconds patience_;
  const std::function<void(const std::string&)> report_;
  const std::string id_ = net::make_token();
  std::optional<net::Dial> dial_;
  std::unique_ptr<net::Stream> stream_;
  bool is_confirmed_ = false;  ///< whether the source has said on this connection that it has the session
  Seconds last_progress_ = base::SteadyClock().now();
  int stalls_ = 0;            ///< connections in a row that have brought no byte
  int idle_connections_ = 0;  ///< how many of them the source has confirmed

  std::uint64_t received_ = 0;  ///< bytes of the stream
  std::uint64_t acknowledged_ = 0;
  std::optional<std::uint64_t> length_;  ///< of the message that is arriving
  std::string partial_;                  ///< what has arrived of that length or message
  bool has_snapshot_ = false;
  std::optional<base::TransferReport> message_report_;  ///< set together with `length_`

  std::uint64_t marks_wanted_ = 0;
  std::uint64_t marks_received_ = 0;
  std::uint64_t records_since_mark_ = 0;
  std::optional<std::uint64_t> records_of_last_round_;
  bool has_caught_up_ = false;
  bool has_failed_ = false;
};

}  // namespace tutti::membership
