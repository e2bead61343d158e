#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/log.hpp"
#include "membership/roll_call.hpp"
#include "net/tls.hpp"
#include "tutti/membership.hpp"

namespace tutti::membership {

/// A decision, and where it is in the store.
struct Position {
  std::size_t root = 0;     ///< number of the root that has led to it
  std::string prefix = {};  ///< of all keys under that root; empty before the store has been read
  std::uint64_t generation = 0;
  Decision decision = {};

  /// Whether the run has gone on from another position to this one.
  bool follows(const Position& earlier) const {
    return generation > earlier.generation && decision.may_follow(earlier.decision);
  }

  /// A key of this generation.
  std::string key(std::string_view name) const;
  /// A key of the roll call that ends this generation.
  std::string next_key(std::string_view name) const;
};

/// The decisions of a run, kept in a store that others may write to, and that may lose its data. Thread-safe.
/// Functions throw SystemError while the store is unreachable.
///
/// **Signatures.** Each value begins with an HMAC of its key and content, or without a secret with a
/// checksum. A key K whose value is not valid counts as unset, and K~1, K~2, … take its place in turn. So a
/// stranger can make readers and writers take longer, but all of them still agree on the first valid value.
///
/// **Roots.** root/0, root/1, … each name a prefix for all other keys and a generation, and the last root
/// counts. Normally there is only one. If the ranks of a generation can no longer find it from the last root,
/// they copy their decision to a new prefix, and add a root for that.
///
/// **Replays.** A signature does not show that a value is new. So a rank gives up its decision only for one
/// that names its token or lineage, which no earlier run could know:
/// - a later generation that descends from that decision;
/// - that of an older lineage whose root says that it overrules this one. This settles a contest between two
///   live runs, as when a second one has begun in an emptied store. Each overrules a root that it does not
///   know, and the younger gives way when the older has answered. A replayed run never answers.
/// Keys other than those of decisions contain the lineage too, or the random name of a process.
class Ledger {
 public:
  using Values = std::vector<std::optional<std::string>>;

  /// What one request shows from a position.
  struct View {
    bool is_intact = true;  ///< if false, the position is no longer that of the store; call locate()
    std::optional<Decision> next = {};  ///< the decision that follows
    Values values = {};                 ///< of the keys that were asked for
  };

  Ledger(std::shared_ptr<Store> store, std::optional<net::PreSharedKey> secret, base::Log log);

  /// Returns the newest decision, as a process that starts now would find it. With `is_rank`, it first writes
  /// `known` again if the store has lost it. Throws InvalidArgument if `known` is empty, and the store is
  /// used with another secret or protocol.
  Position locate(const Position& known, bool is_rank);
  /// Like locate() without a known position, but it writes nothing. Empty if no run has used the store.
  std::optional<Position> read_newest();
  View look(const Position& from, std::vector<std::string> keys);
  /// See Store::find_all().
  Values find_all(const std::vector<std::string>& keys);
  /// See Store::propose().
  std::string propose(const std::string& key, const std::string& value);
  /// Proposes the decision that follows a position, and returns the one that counts. If it returns nothing,
  /// call locate().
  std::optional<Decision> decide(const Position& from, const Decision& proposal);

 private:
  struct Root {
    Position start;                       ///< without a decision
    std::uint64_t overruled_lineage = 0;  ///< 0 if none
  };

  static Root decode_root(std::size_t number, const std::string& encoded);
  std::string signed_text(const std::string& key, std::string_view content) const;
  std::string sign(const std::string& key, const std::string& content) const;
  /// Returns the content of a stored value, or nothing if its signature is wrong.
  std::optional<std::string> verify(const std::string& key, const std::string& stored) const;
  void require_same_header();

  std::vector<Root> read_roots();
  void add_root(std::size_t number, const Root& root);
  /// Advances from a root to the newest decision under it.
  Position follow(Position position);

  const std::shared_ptr<Store> store_;
  const std::optional<net::PreSharedKey> secret_;
  const std::string header_;  ///< begins each value, and says how it is signed
  const base::Log log_;
};

}  // namespace tutti::membership
