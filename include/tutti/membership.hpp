#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "tutti/communicator.hpp"
#include "tutti/export.hpp"

/// Fault tolerance for elastic training: the run continues while workers die, hang or join. A worker is a
/// process, or a whole job, that joins and leaves as one; the API calls it a member.
///
/// A failed communicator is never repaired. Instead, the live workers announce themselves in a store, which
/// is a shared directory or etcd, and form a new communicator. The workers of one such communicator are
/// called a *generation*.
///
///     tutti::Membership members(tutti::open_store("/shared/run/members"), {.min_ranks = 2});
///     members.run(step, [&](tutti::Communicator& group) {  // rank 0 has the highest `step`
///       take_state_of_rank_0(group);                       // a broadcast into a copy, then a swap
///       tutti::Reducer reducer(group, parameters, {.shards = 16});
///       for (bool regroup = false; step < steps && !regroup; ++step)
///         regroup = train_step(reducer, members.someone_waits());  // the flag is summed with the gradients
///       return step == steps;
///     });
///
/// A Synchronizer that is given a Membership does all this itself; see tutti/synchronizer.hpp.
namespace tutti {

namespace membership {
class Member;
}

/// A write-once key-value store, in which the workers decide who belongs to each generation. The store must
/// not live in a process that may fail. tutti calls its functions from several threads, and they must throw
/// SystemError while the store is unreachable.
class TUTTI_API Store {
 public:
  Store() = default;
  Store(const Store&) = delete;
  Store& operator=(const Store&) = delete;
  virtual ~Store();

  /// Atomically sets the key unless it is already set, and returns the value that the key has afterwards.
  /// Values are never empty.
  virtual std::string propose(const std::string& key, const std::string& value) = 0;
  /// Returns the key's value, or nullopt if it is not set. Does not wait for it to be set.
  virtual std::optional<std::string> find(const std::string& key) = 0;
  /// Returns the result of find() for each key. Override this function if one request can read all keys,
  /// because each round trip to the store lengthens the pause when a worker fails or joins.
  virtual std::vector<std::optional<std::string>> find_all(std::span<const std::string> keys);

  /// The name or address of a node that all processes can reach, as in JoinOptions::common_host. Empty if
  /// there is none.
  virtual std::string host() const { return {}; }

  /// An identifier of this store, which is equal in all processes and may be empty. With TUTTI_SECRET_FILE,
  /// the signature of each value covers this identifier, so values that were copied from another store are
  /// ignored.
  virtual std::string name() const { return {}; }
};

/// Opens a store. `location` is one of these:
/// - A directory on a shared file system that supports hard links. It is created with mode 0700.
/// - "etcd://HOST:PORT/PREFIX", for etcd 3.4 or later, or "etcds://…" with TLS. For failover, give a
///   comma-separated list of HOST:PORT endpoints. Each run needs its own key prefix.
///
/// etcd needs libcurl, and is configured by the environment variables of etcdctl. The server's certificate is
/// verified against ETCDCTL_CACERT, or else SSL_CERT_FILE, or else the system's authorities. ETCDCTL_CERT and
/// ETCDCTL_KEY name a client certificate. ETCDCTL_USER is USER:PASSWORD. You can also put "USER:PASSWORD@"
/// before the first host name, but other users of the node can read a command line.
///
/// Throws InvalidArgument for an invalid location, and SystemError if the directory cannot be created. The
/// first request throws InvalidArgument if the certificate or the password is refused.
TUTTI_API std::shared_ptr<Store> open_store(const std::string& location);

/// Settings of a Membership. All but `on_wait` should be the same in all processes.
struct MembershipOptions {
  Rank min_ranks = 1;  ///< minimum number of workers; if there are fewer, they wait for more
  Rank max_ranks = 0;  ///< maximum number of workers; further ones wait as spares. 0 means no limit
  /// The number of workers that were launched together. The first generation waits for that many workers, and
  /// starts with fewer only after a timeout.
  Rank expected_ranks = 1;
  /// A multi-line description of the run, such as its options and data. A process whose identity differs is
  /// rejected before it can disturb the others.
  std::string identity = {};
  /// The number of seconds without progress on any worker after which a hung worker is dropped. 0 means
  /// TUTTI_TIMEOUT, or 300 if that variable is not set.
  double timeout = 0;
  /// The number of seconds after which a node that does not respond is considered dead. 0 means
  /// TUTTI_HOST_TIMEOUT, or 20 if that variable is not set.
  ///
  /// When a new generation forms, the workers wait half this time for an unreachable worker. For a worker
  /// that is reachable but busy, they wait until `timeout` has passed since the last step. A wait for the
  /// store, or for `min_ranks` workers, times out after 15 times this value.
  double host_timeout = 0;
  /// Called periodically while this process waits to enter a generation. `has_too_few` is true if fewer than
  /// `min_ranks` workers are left, which is a good time to save a checkpoint. The callback may throw to end
  /// the wait.
  std::function<void(bool has_too_few)> on_wait = {};
};

/// One worker's membership in an elastic run. Only one thread at a time may use it. The destructor leaves the
/// run, and the other workers notice that at once.
///
/// The run cannot split into two groups that both keep training. A collective needs all ranks of its
/// generation, and a new generation needs at least one rank that has left the old generation for good.
///
/// The main exception is a generation whose ranks do not respond, directly or through the store, for 15 times
/// `host_timeout` (five minutes by default). That generation is presumed dead and can be replaced. If its
/// ranks are in fact alive, they abort as soon as they reach the store. docs/guides/fault-tolerance.md
/// describes two more exceptions: a firewall that rejects connections, and a store that loses its data.
///
/// With TUTTI_SECRET_FILE, tutti signs all values in the store, and ignores values without a valid signature.
/// If the store loses its keys, the workers write them again.
///
/// Each process opens two TCP ports: one for the traffic of its generation, and a control port at which
/// others check that it is alive. Without a secret file, both ports accept only loopback connections until a
/// process on another node has announced itself in the store.
class TUTTI_API Membership {
 public:
  /// Does not wait, and does not use the store yet. Throws InvalidArgument and SystemError.
  explicit Membership(std::shared_ptr<Store> store, const MembershipOptions& options = {});
  Membership(const Membership&) = delete;
  Membership& operator=(const Membership&) = delete;
  ~Membership();

  /// Appends lines to MembershipOptions::identity. Throws InvalidArgument after the first call to next().
  void add_identity(std::string_view lines);

  /// Declares how many ranks this process represents, for a program that itself groups several ranks into one
  /// worker. Only `tutti status` uses the number.
  void set_site_size(Rank ranks);

  /// Calls `train` once for each generation that includes this process, until the run ends. `train` must
  /// return true on all ranks when the run is complete, and false to form the next generation. The next
  /// generation also forms if `train` throws PeerLostError, TimeoutError, or an error that reports another
  /// rank's SystemError. Other exceptions propagate. Each call of next() receives the current value of
  /// `step`.
  ///
  /// Returns whether this process took part in completing the run, and therefore has the result. Throws the
  /// same errors as next().
  bool run(const std::uint64_t& step, const std::function<bool(Communicator& group)>& train);

  /// Leaves the current generation, and returns the communicator of the next generation that includes this
  /// process, or null if the run has ended. Before the call, destroy everything that uses the old
  /// communicator or was split from it.
  ///
  /// `step` is the number of training steps that this process's state includes, or 0 if it has no state. The
  /// process with the highest step becomes rank 0. All other ranks must copy the state of rank 0, even if
  /// they are at the same step, because their states may differ. A state from before this process first
  /// joined counts only if this process starts the run, so an unrelated checkpoint never replaces a live
  /// model.
  ///
  /// Throws InvalidArgument if the run has a different identity, version of tutti, secret file or library
  /// options, such as TUTTI_ORDER. Also throws it if the workers cannot connect to this process, for example
  /// because it is behind NAT.
  ///
  /// Throws TimeoutError if the store or the workers stay unreachable, or if too few workers arrive. Also
  /// throws it if three generations in a row fail without completing a step, and either they had the same
  /// workers or this process was joining each of them.
  Communicator* next(std::uint64_t step);

  /// Whether a worker is waiting to join. Call this function once per step; it sends no message. The ranks
  /// learn of the worker at different times, so sum the flag along with the gradients. After a step in which
  /// the sum is nonzero, call next() on all ranks.
  bool someone_waits();

  /// Ends the run for all workers, including spares. Collective over the generation; rank 0 should save the
  /// result first. If `is_complete` is false, workers that start later resume the run.
  ///
  /// Returns false if a newer generation has replaced this one; in that case, call next(). If the store is
  /// unreachable, the function prints a warning, and ends the run only for the ranks of this generation.
  /// Throws the same errors as a barrier.
  bool end(bool is_complete = true);
  /// Whether the run has ended and was marked complete.
  bool is_complete() const;
  /// Whether this worker has left the run for good, through Synchronizer::leave() or because a stop request
  /// has ended its wait for other workers. The run may continue without this worker.
  bool has_left() const;

  /// Aborts the communicator of the current generation, if there is one; see Communicator::abort(). Unlike
  /// the other functions, any thread may call it at any time.
  void abort(std::string_view reason);

  /// This process's rank in the current generation, or 0 outside a generation.
  Rank rank() const;
  /// The number of ranks in the current generation, or 1 outside a generation.
  Rank size() const;
  /// Number of the current generation, starting at 1.
  std::uint64_t generation() const;
  /// Describes how the current generation differs from the previous one, such as "rank 0 (node1, pid 4711)
  /// has ended; 3 ranks continue after step 1200".
  const std::string& change() const;

 private:
  friend class membership::Member;
  std::unique_ptr<membership::Member> member_;
};

}  // namespace tutti
