#pragma once

#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <functional>
#include <list>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/non_copyable.hpp"
#include "transport/tcp/connector.hpp"
#include "tutti/types.hpp"

namespace tutti::transport {

/// Why a rank can no longer take part.
struct Loss {
  enum class Kind : std::uint8_t {
    ended,    ///< its process has ended without leaving the group
    silent,   ///< its host has not answered for the host timeout
    reset,    ///< a connection was reset, and nobody has seen the process end
    stalled,  ///< a connection delivers nothing, although the host answers
    corrupt,  ///< a connection has delivered bytes that the peer cannot have sent
  };

  Rank rank = 0;
  Rank witness = 0;  ///< the rank that detected the loss
  Kind kind = Kind::ended;
};

/// The failure detector for processes and hosts, with and without MPI. It tells every rank of a group which
/// ranks are lost, and why.
///
/// The ranks form a binomial tree of otherwise idle TCP connections, so each watches at most log2(size)
/// neighbors. TcpConnections contributes what it sees on the data connections. The rank that detects a loss
/// (the witness) floods a report through the tree. All this runs on the connector's thread, so it works
/// while the program is computing. There are three symptoms:
///
/// - **Process exit:** the connections close without the goodbye message of a clean shutdown. The neighbors
///   that notice probe the other tree neighbors of that rank, which may have died at the same time.
/// - **Unreachable host:** TCP keep-alive probes go unanswered. The kernel answers them, so a slow or stopped
///   process is never reported. While a connection is stalled, the host is probed with new connections,
///   because exponential retransmission backoff can make a partition look twice as long.
/// - **Connection reset:** a process that exits with unread data also causes an RST. So a reset is reported
///   as such only if no rank reports that exit within two seconds.
///
/// When a rank loses its parent, it repairs the tree by connecting to the next lower rank that answers.
///
/// Invariants:
/// - A parent has a lower rank than its child, even after repairs. So there is no cycle, and flooding ends.
/// - A loss is final, and the first report about a rank wins. Later ones are neither recorded nor forwarded.
/// - Both ends of a new link send all losses that they know, so no report is missed during a repair.
///   Messages passed to relay() are not repeated.
/// - A rank never considers itself lost. If it hears that it is unreachable, it records the witness as lost
///   instead. So the two sides of a partition disagree; agreeing on the survivors is Membership's job.
///
/// Thread-safe.
class ProcessWatch final : private Connector::Client, private base::NonCopyable {
 public:
  /// Begins to watch. All ranks of the connector must do so.
  explicit ProcessWatch(std::shared_ptr<Connector> connector);
  /// Unless leave() was called before, the other processes report this one as ended.
  ~ProcessWatch() override;

  Connector& connector() const { return *connector_; }

  /// Waits until this rank is connected to its parent. Returns what is wrong if that fails or takes longer
  /// than `timeout`, and "" otherwise. The group must not be used before all ranks have succeeded, since
  /// nobody would notice the end of one that has no connection.
  std::string await_parent(Seconds timeout);

  /// Returns the address at which the ranks of other hosts reach this one, or "" if there are none. If it
  /// listens on several, that is the one which a connection has been seen to use.
  std::string outside_address() const;

  /// Whether any rank is lost. It takes no lock.
  bool has_losses() const { return has_losses_.load(std::memory_order_acquire); }

  /// Returns the lost ranks in the order in which this rank has learned of them, so a cause precedes its
  /// effects.
  std::vector<Loss> losses() const;
  /// Describes the loss of a rank in a sentence. `name` is what to call it, such as "rank 3 (node7, pid
  /// 4711)".
  std::string describe_loss(Rank rank, std::string_view name) const;

  /// Calls `check` about ten times per second from the thread, as soon as a rank is lost. An empty function
  /// stops this; the last call has returned then.
  void after_loss(std::function<void()> check);

  /// Announces an orderly end, which the other processes do not report as a failure, and stops watching.
  void leave();

  // For the other connections of the group. Callers hold the mutex of the connector.

  std::optional<Loss> loss_of(Rank rank) const;

  /// Time between two keep-alive packets, and between two calls of check() for a connection.
  Seconds interval() const { return interval_; }

  /// Examines an open connection for a silent host. If the peer `is_behind_nat`, new connections to it
  /// prove nothing. Only the connection itself can then show that it is back, which takes up to twice as
  /// long. The links of the tree do not need that time, since they are idle and keep-alive does not back off.
  void check(Rank peer, const net::Stream& stream, bool is_behind_nat = false);
  /// Reports a connection that has ended without a goodbye.
  void connection_lost(Rank peer, net::Stream::End end);

  /// Reports a host that has not answered a connection attempt within the host timeout.
  void host_is_silent(Rank peer) { report_loss(peer, Loss::Kind::silent); }

  /// Sends a short message to all other ranks along the tree, for when there may be no direct connection.
  void relay(std::string_view message);

  /// Sets the function that receives these. It returns whether the message is still new to other ranks.
  void on_relayed(std::function<bool(std::string_view)> receive) { receive_relayed_ = std::move(receive); }

 private:
  enum class Report : char { hello = 'h', goodbye = 'f', loss = 'l', relayed = 'r' };

  /// A connection to a neighbor in the tree.
  struct Link {
    Rank peer = 0;
    std::unique_ptr<net::Stream> stream;
    /// Whether the peer is known to have finished the handshake. Until then, it may leave without a goodbye,
    /// so EOF is not a loss.
    bool is_confirmed = false;
    bool has_left = false;
  };

  /// The state of a host whose connection is stalled.
  struct Suspect {
    Seconds since;          ///< when a connection was first found stalled
    Seconds last_answer;    ///< when a new connection last succeeded; at first, `since`
    Seconds last_check{0};  ///< when one was last found stalled
    std::unique_ptr<net::Stream> probe = {};
    std::size_t probes = 0;
  };

  bool accepts(Rank peer, std::uint8_t number) const override;
  void connected(Rank peer, std::uint8_t number, std::unique_ptr<net::Stream> stream,
                 bool is_outgoing) override;
  void is_failing(Rank peer, std::uint8_t number, net::Dial::Failure failure) override;
  void unreachable(Rank peer, std::uint8_t number, net::Dial::Failure failure,
                   const std::string& problem) override;
  void serve(net::Poller& poller) override;

  void report_unexplained_resets(net::Poller& poller);
  void drop_dead_links();
  void read(Link& link);
  void receive(Link& link, std::string_view frame);
  void send(Report report, std::string_view content, const Link* except = nullptr);
  void report_loss(Rank peer, Loss::Kind kind);
  bool record(Loss loss);
  void probe_neighbors_of(Rank ended);
  void adopt_next_parent(Seconds delay);
  void probe(Rank peer, Suspect& suspect);
  void stop();

  const std::shared_ptr<Connector> connector_;
  const Seconds interval_;
  bool is_watching_ = true;
  Rank parent_;                                ///< the rank above this one in the tree; -1 for the root
  std::optional<std::string> startup_result_;  ///< result of await_parent(); unset while connecting
  std::condition_variable_any has_connected_;
  std::list<Link> links_;
  std::vector<Loss> losses_;
  std::vector<bool> is_lost_;  ///< by rank
  std::atomic<bool> has_losses_ = false;
  std::map<Rank, Suspect> suspects_;
  std::map<Rank, Seconds> reset_deadlines_;  ///< ranks whose connection was reset, and when to report that
  Seconds next_check_{0};
  std::function<void()> after_loss_;
  std::function<bool(std::string_view)> receive_relayed_;
};

}  // namespace tutti::transport
