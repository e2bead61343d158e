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

/// Elastic training: the run continues while processes die, hang or join. A failed communicator is never
/// repaired. Instead, the processes answer a roll call in a store, and those listed form the next
/// *generation*.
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

/// A write-once key-value store. Every membership decision goes through it, so it must not live in a process
/// that may fail. Its functions are called from several threads, and throw SystemError while it is
/// unreachable.
class TUTTI_API Store {
 public:
  Store() = default;
  Store(const Store&) = delete;
  Store& operator=(const Store&) = delete;
  virtual ~Store();

  /// Atomically sets the key unless it is already set, and returns the value that won. Values are never
  /// empty.
  virtual std::string propose(const std::string& key, const std::string& value) = 0;
  /// Returns the key's value, or nullopt if it is not set. Does not wait for it to be set.
  virtual std::optional<std::string> find(const std::string& key) = 0;
  /// Returns the result of find() for each key. Override it if one request can read them all, since each
  /// round trip to the store prolongs a change of members.
  virtual std::vector<std::optional<std::string>> find_all(std::span<const std::string> keys);

  /// A host that all processes can reach, as in JoinOptions::common_host. Empty if there is none.
  virtual std::string host() const { return {}; }

  /// An identifier of this store, equal in all processes; may be empty. With TUTTI_SECRET_FILE it is signed
  /// together with each value, so values that were copied from another store are ignored.
  virtual std::string name() const { return {}; }
};

/// Opens a store. `location` is one of these:
/// - A directory on a shared file system that supports hard links. It is created with mode 0700.
/// - "etcd://HOST:PORT/PREFIX", for etcd 3.4 or later, or "etcds://…" with TLS. For failover, give a
///   comma-separated list of HOST:PORT endpoints. Each run needs its own key prefix.
///
/// etcd needs libcurl, and takes the variables of etcdctl. The server's certificate is verified against
/// ETCDCTL_CACERT, or else SSL_CERT_FILE, or else the system's authorities. ETCDCTL_CERT and ETCDCTL_KEY name
/// a client certificate. ETCDCTL_USER is USER:PASSWORD; "USER:PASSWORD@" before the first host works too, but
/// other users of the machine can read a command line.
///
/// Throws InvalidArgument for an invalid location, and SystemError if the folder cannot be created. The
/// first request throws InvalidArgument if the certificate or the password is refused.
TUTTI_API std::shared_ptr<Store> open_store(const std::string& location);

/// Settings of a Membership. All but `on_wait` should be the same in all processes.
struct MembershipOptions {
  Rank min_ranks = 1;  ///< minimum size of a generation; with fewer processes, they wait for more
  Rank max_ranks = 0;  ///< maximum size; further processes wait as spares. 0 means no limit
  /// Number of processes that were launched together. The first roll call waits for them until it times out.
  Rank expected_ranks = 1;
  /// A multi-line description of the run, such as its options and data. A process whose identity differs is
  /// rejected before it can disturb the others.
  std::string identity = {};
  /// Seconds without progress on any rank, after which a hung rank is dropped. 0 means TUTTI_TIMEOUT, or 300
  /// if that is not set.
  double timeout = 0;
  /// Seconds of silence after which a host is considered dead. 0 means TUTTI_HOST_TIMEOUT, or 20 if that is
  /// not set. A roll call waits half this long for an unreachable process; for a rank that is merely busy, it
  /// waits until `timeout` has passed since the last step. Waiting for the store or for `min_ranks` processes
  /// times out after 15 times this value.
  double host_timeout = 0;
  /// Called periodically while this process waits to enter a generation. `has_too_few` is true if fewer than
  /// `min_ranks` processes are left, which is a good time for a checkpoint. It may throw to end the wait.
  std::function<void(bool has_too_few)> on_wait = {};
};

/// One process's membership in an elastic run. Only one thread at a time may use it. Destroying it leaves the
/// run, and the others notice that at once.
///
/// At most one generation can complete a collective at any time: a collective needs all ranks, and a new
/// generation needs a rank that has left the old one for good. There is one exception: if no rank of a
/// generation responds, either directly or through the store, for 15 times `host_timeout` (five minutes by
/// default), it is presumed dead and can be replaced. If its ranks are in fact alive, they abort once they
/// reach the store.
///
/// With TUTTI_SECRET_FILE, all values in the store are signed, and others are ignored. If the store loses its
/// keys, the ranks write them again.
///
/// Each process has two TCP ports: one for its generation, and one that proves that it is alive. Without a
/// secret, both accept only loopback connections until a process on another host has announced itself in the
/// store.
class TUTTI_API Membership {
 public:
  /// Does not wait, and does not use the store yet. Throws InvalidArgument and SystemError.
  explicit Membership(std::shared_ptr<Store> store, const MembershipOptions& options = {});
  Membership(const Membership&) = delete;
  Membership& operator=(const Membership&) = delete;
  ~Membership();

  /// Appends lines to MembershipOptions::identity. Throws InvalidArgument after the first call to next().
  void add_identity(std::string_view lines);

  /// Says for how many ranks this process stands, if the program forms a site by itself. Only `tutti status`
  /// uses the number.
  void set_site_size(Rank ranks);

  /// Calls `train` once for each generation that includes this process, until the run ends. `train` returns
  /// true, on all ranks, when the run is complete, and false to form the next generation. PeerLostError,
  /// TimeoutError and an error that reports another rank's SystemError also start the next generation; other
  /// exceptions propagate. The current value of `step` is passed to each next().
  ///
  /// Returns whether this process took part in completing the run, and therefore has the result. Throws the
  /// same errors as next().
  bool run(const std::uint64_t& step, const std::function<bool(Communicator& group)>& train);

  /// Leaves the current generation, and returns the communicator of the next one that includes this process,
  /// or null if the run has ended. First destroy everything that uses the old communicator or was split from
  /// it.
  ///
  /// `step` is the number of steps that this process's state includes, or 0 if it has no state. The process
  /// with the highest step becomes rank 0. All others must copy its state, even at the same step, since
  /// theirs may differ. A state that this process had before it first joined counts only if it starts the
  /// run, so an unrelated checkpoint never replaces a live model.
  ///
  /// Throws InvalidArgument if the run has a different identity, version of tutti, secret file or library
  /// options, such as TUTTI_ORDER, or if its ranks cannot connect to this process, as behind NAT. Throws
  /// TimeoutError if the store or the ranks stay unreachable, if too few processes arrive, or after three
  /// failures without a completed step, either of the same processes or of generations that this process
  /// joins.
  Communicator* next(std::uint64_t step);

  /// Whether a process is waiting to join. Call it once per step; it sends no message. Ranks find out at
  /// different times, so sum the flag along with the gradients, and call next() on all ranks after a step in
  /// which the sum is nonzero.
  bool someone_waits();

  /// Ends the run for all processes, including spares. Collective over the generation; rank 0 should save the
  /// result first. If `is_complete` is false, processes that start later resume the run. Returns false if the
  /// others have moved on without this generation; in that case, call next(). If the store is
  /// unreachable, it warns, and the run ends for its ranks only. Throws the same errors as a barrier.
  bool end(bool is_complete = true);
  /// Whether the run has ended and was marked complete.
  bool is_complete() const;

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
