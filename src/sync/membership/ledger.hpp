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
  std::size_t root = 0;     ///< the number of the root under which the decision was found
  std::string prefix = {};  ///< the prefix of all keys under that root; empty before the first read
  std::uint64_t generation = 0;
  Decision decision = {};

  /// Whether this position is a later generation that descends from `earlier`.
  bool follows(const Position& earlier) const {
    return generation > earlier.generation && decision.may_follow(earlier.decision);
  }

  /// A key of this generation.
  std::string key(std::string_view name) const;
  /// A key of the roll call that ends this generation.
  std::string next_key(std::string_view name) const;
};

/// Keeps the decisions of a run in a store that strangers may write to, and that may lose its data.
/// Thread-safe. Functions throw SystemError while the store is unreachable, and base::NewerFormat if a later
/// release has written to it in a newer format.
///
/// **Signatures.** Each value begins with an HMAC of its key and content, or with a checksum if the run has
/// no secret. A key K with an invalid value counts as unset, and K~1, K~2, … take its place in turn. So a
/// stranger can slow down readers and writers, but they all still agree on the first valid value.
///
/// **Roots.** The keys root/0, root/1, … each name a prefix for all other keys, and the generation at which
/// to start reading. Only the last root counts, and normally there is only one. If the ranks of a generation
/// can no longer find their decision from the last root, they copy the decision to a new prefix, and add a
/// root that points to the copy.
///
/// **Replays.** A signature does not prove that a value is new, since an attacker can copy values from an
/// earlier run. So a rank gives up its decision only for a decision that names the rank's token or lineage,
/// which no earlier run could know. There are two such cases:
/// - A later generation descends from the rank's decision.
/// - The decision belongs to an older lineage, and its root says that it overrules the rank's lineage. This
///   settles a conflict between two live runs, as when a second run has started in an emptied store. Each run
///   overrules any root that it does not know, and the younger run gives way once the older run has overruled
///   it by name. A replayed run can never do that.
///
/// All other keys also contain the lineage, or the random name of a process.
class Ledger {
 public:
  using Values = std::vector<std::optional<std::string>>;

  /// The result of look(), which is a single request to the store.
  struct View {
    bool is_intact = true;  ///< false if the store no longer leads to the position; then call locate()
    std::optional<Decision> next = {};  ///< the next decision, if there is one
    Values values = {};                 ///< the values of the requested keys
  };

  Ledger(std::shared_ptr<Store> store, std::optional<net::PreSharedKey> secret, base::Log log);

  /// Returns the newest decision, as a process that starts now would find it. With `is_rank`, the function
  /// first restores `known` if the store has lost it.
  Position locate(const Position& known, bool is_rank);
  /// Like locate() without a known position, but it writes nothing. Empty if no run with this secret has
  /// used the store.
  std::optional<Position> read_newest();
  View look(const Position& from, std::vector<std::string> keys);
  /// See Store::find_all().
  Values find_all(const std::vector<std::string>& keys);
  /// See Store::propose().
  std::string propose(const std::string& key, const std::string& value);
  /// Proposes the decision that follows a position, and returns the decision that the store has kept. Returns
  /// nothing if that decision does not descend from the position; then call locate().
  std::optional<Decision> decide(const Position& from, const Decision& proposal);

  struct Other;

  bool has_root() { return !read_roots().empty(); }

  /// Returns a ledger for each other secret that has been used with the store; see other_secrets.hpp. Such a
  /// ledger cannot verify or make signatures. Throws InvalidArgument if the store has only an older format.
  std::vector<Other> others();
  /// Begins the first root with the end of the run that had this position under another secret.
  void continue_from(const Position& other);
  bool is_signed() const;
  /// Returns words such as "TUTTI_SECRET_FILE not set".
  std::string describe_secret() const;

 private:
  struct Root {
    Position start;                       ///< without a decision
    std::uint64_t overruled_lineage = 0;  ///< 0 if none
  };

  static Root decode_root(std::size_t number, const std::string& encoded);
  std::string signed_text(std::string_view header, const std::string& key, std::string_view content) const;
  std::string sign(const std::string& key, const std::string& content) const;
  /// Returns the content of a stored value, or nothing if its signature is wrong.
  std::optional<std::string> verify(const std::string& key, const std::string& stored) const;

  std::vector<Root> read_roots();
  void add_root(std::size_t number, const Root& root);
  /// Advances from a root to the newest decision under it.
  Position follow(Position position);

  std::shared_ptr<Store> store_;
  std::optional<net::PreSharedKey> secret_;
  std::string header_;  ///< the first line of each value, which says how the value is signed
  base::Log log_;
};

struct Ledger::Other {
  Ledger ledger;
  bool is_earlier = false;  ///< whether its first root precedes that of the ledger that has found it
};

}  // namespace tutti::membership
