#include "membership/ledger.hpp"

#include <algorithm>
#include <tuple>
#include <utility>

#include "base/error.hpp"
#include "base/json.hpp"
#include "base/named_options.hpp"
#include "base/settings.hpp"
#include "base/stored_format.hpp"
#include "net/handshake.hpp"

namespace tutti::membership {
namespace {

/// The version changes with the format of entries, decisions or keys, and not with the network protocol.
/// Every version must begin its values with "tutti VERSION, " and sign them alike, so that others recognize
/// them.
constexpr base::StoredFormat store_format{"elastic store", 3};
constexpr std::string_view header_start = "tutti ";
constexpr std::size_t prefix_size = 16;
constexpr int max_invalid_values = 256;

/// The header includes a fingerprint of the secret, which tells the values of a run with another secret from
/// forged ones. Of a secret that might be guessed, it reveals only two bytes.
std::string header_for(const std::optional<net::PreSharedKey>& secret) {
  return fmt::format(
      "{}{}, TUTTI_SECRET_FILE {}\n", header_start, store_format.version,
      secret ? "with the fingerprint " + secret->sign("fingerprint").substr(0, secret->is_random ? 16 : 4)
             : "not set");
}

std::string header_in(const std::string& stored) {
  return stored.substr(0, stored.find('\n') + 1);
}

/// Returns the version of the format that a value names, or 0 if it names none.
std::uint64_t version_in(std::string_view value) {
  if (!value.starts_with(header_start)) return 0;
  value.remove_prefix(header_start.size());
  std::uint64_t number = 0;
  return base::read_number(value.substr(0, value.find(',')), number) ? number : 0;
}

std::string checksum_of(std::string_view text) {
  return fmt::format("{:016x}", base::hash_string(text));
}

/// Returns the key that replaces another one after this many invalid values.
std::string substitute(const std::string& key, int invalid_values) {
  if (invalid_values > max_invalid_values)
    base::fail<SystemError>("somebody keeps writing invalid values to the key '{}' of the store", key);
  return invalid_values == 0 ? key : fmt::format("{}~{}", key, invalid_values);
}

std::string root_key(std::size_t number) {
  return fmt::format("root/{}", number);
}

std::string decision_key(const Position& position, std::uint64_t generation) {
  return fmt::format("{}/{}/decision", position.prefix, generation);
}

std::optional<Decision> successor_in(const std::string& value, const Position& from) {
  Decision next = Decision::decode(value);
  return next.may_follow(from.decision) ? std::optional(std::move(next)) : std::nullopt;
}

/// Decides which of two live runs keeps the store: the run whose lineage began first. The number of ancestors
/// does not count, because an attacker can show a starting process any ancestors that were recorded earlier.
/// A wrong clock costs at most as much training time as the clock is off. If both runs have the same lineage,
/// the later generation wins.
bool has_priority(const Position& one, const Position& other) {
  return std::tuple(one.decision.lineage, other.generation, one.decision.token) <
         std::tuple(other.decision.lineage, one.generation, other.decision.token);
}

}  // namespace

std::string Position::key(std::string_view name) const {
  return fmt::format("{}/{}/{:x}/{}", prefix, generation, decision.lineage, name);
}

std::string Position::next_key(std::string_view name) const {
  return fmt::format("{}/{}/{:x}/{}", prefix, generation + 1, decision.lineage, name);
}

Ledger::Ledger(std::shared_ptr<Store> store, std::optional<net::PreSharedKey> secret, base::Log log)
    : store_(std::move(store)), secret_(secret), header_(header_for(secret_)), log_(std::move(log)) {}

// ---- Signatures

std::string Ledger::signed_text(std::string_view header, const std::string& key,
                                std::string_view content) const {
  return fmt::format("{}{}\n{}\n{}", header, store_->name(), key, content);
}

std::string Ledger::sign(const std::string& key, const std::string& content) const {
  const std::string text = signed_text(header_, key, content);
  return fmt::format("{}{}\n{}", header_, secret_ ? secret_->sign(text) : checksum_of(text), content);
}

std::optional<std::string> Ledger::verify(const std::string& key, const std::string& stored) const {
  const std::string header = header_in(stored);
  const std::size_t end = stored.find('\n', header.size());
  const std::uint64_t stored_version = version_in(header);
  if (end != std::string::npos && (header == header_ || stored_version > store_format.version)) {
    const std::string signature = stored.substr(header.size(), end - header.size());
    std::string content = stored.substr(end + 1);
    const std::string text = signed_text(header, key, content);
    // The ledger of another secret has to believe the values with its header.
    const bool is_believed = !secret_ && is_signed() && header == header_;
    if (secret_ ? secret_->verify(text, signature) : is_believed || signature == checksum_of(text)) {
      // A later release has continued the run. Ignoring its values would start a second run next to it.
      base::require_known_version(store_format, stored_version, "the store");
      return content;
    }
  }
  const bool is_other_root = key.starts_with("root/") && stored_version != 0 && header != header_;
  if (is_other_root) return std::nullopt;
  log_.once(base::Level::warning,
            "the store has a value for '{}' that no process of this run has signed; such values are ignored",
            key);
  return std::nullopt;
}

std::string Ledger::propose(const std::string& key, const std::string& value) {
  const std::string stored = sign(key, value);
  for (int invalid = 0;; ++invalid) {
    if (auto winner = verify(key, store_->propose(substitute(key, invalid), stored)))
      return std::move(*winner);
  }
}

Ledger::Values Ledger::find_all(const std::vector<std::string>& keys) {
  Values values = store_->find_all(keys);
  values.resize(keys.size());
  for (std::size_t i = 0; i < keys.size(); ++i) {
    std::optional<std::string> stored = std::exchange(values[i], std::nullopt);
    for (int invalid = 1; stored && !(values[i] = verify(keys[i], *stored)); ++invalid)
      stored = store_->find(substitute(keys[i], invalid));
  }
  return values;
}

bool Ledger::is_signed() const {
  return header_ != header_for(std::nullopt);
}

std::string Ledger::describe_secret() const {
  std::string line = header_.substr(0, 80);
  std::erase_if(line, [](char letter) { return letter < ' ' || letter > '~'; });
  // The header names the variable also for the default secret.
  if (const std::size_t at = line.find(" with the fingerprint"); at != std::string::npos)
    return "a secret" + line.substr(at);
  return line.substr(std::min(line.find(',') + 2, line.size()));
}

// The first root of each secret has the first substitute of root/0 that was free.
std::vector<Ledger::Other> Ledger::others() {
  std::vector<Other> found;
  bool has_passed_own = false;
  for (int slot = 0;; slot += 2) {
    const std::vector<std::string> keys{substitute(root_key(0), slot), substitute(root_key(0), slot + 1)};
    Values values = store_->find_all(keys);
    values.resize(keys.size());
    for (const std::optional<std::string>& stored : values) {
      if (!stored) return found;
      const std::string header = header_in(*stored);
      const std::uint64_t stored_version = version_in(header);
      has_passed_own = has_passed_own || header == header_;
      if (stored_version == 0 || header == header_) continue;
      if (!has_passed_own) {
        base::require_known_version(store_format, stored_version, "the store");
        base::require(
            stored_version == store_format.version,
            "the store is older than tutti 0.4; keep the checkpoints, and give the run a new store");
      }
      Ledger other(store_, std::nullopt, base::Log(base::Level::error, "store"));
      other.header_ = header;
      if (stored_version == store_format.version) found.push_back({std::move(other), !has_passed_own});
    }
  }
}

void Ledger::continue_from(const Position& other) {
  const Decision& last = other.decision;
  // Nothing that could admit a process is copied, because the other run could not be verified. All processes
  // derive the same prefix, so it does not matter how many of them do this.
  const Position copy{.prefix = checksum_of(header_ + last.token), .generation = other.generation};
  const Decision end{.kind = last.ranks.empty() ? last.kind : Decision::Kind::stopped,
                     .identity = last.identity,
                     .token = net::make_token(),
                     .run_id = last.run_id,
                     .lineage = last.lineage + 1,  // so that the copy counts as the later run
                     .last_step = last.ranks.empty() ? last.last_step : last.ranks.front().step};
  propose(decision_key(copy, copy.generation), end.encode());
  add_root(0, {copy});
}

// ---- Roots

Ledger::Root Ledger::decode_root(std::size_t number, const std::string& encoded) {
  try {
    const base::Json fields = base::Json::parse(encoded);
    return {{.root = number,
             .prefix = fields.at("prefix").get<std::string>(),
             .generation = fields.at("generation").get<std::uint64_t>()},
            fields.at("overrules").get<std::uint64_t>()};
  } catch (const base::Json::Error& error) {
    base::fail<SystemError>("the store has an invalid root: {}", error.what());
  }
}

std::vector<Ledger::Root> Ledger::read_roots() {
  std::vector<Root> roots;
  for (;;) {
    for (const auto& value : find_all({root_key(roots.size()), root_key(roots.size() + 1)})) {
      if (!value) return roots;
      roots.push_back(decode_root(roots.size(), *value));
    }
  }
}

void Ledger::add_root(std::size_t number, const Root& root) {
  propose(root_key(number), base::Json{{"prefix", root.start.prefix},
                                       {"generation", root.start.generation},
                                       {"overrules", root.overruled_lineage}}
                                .dump());
}

// Generations have no gaps, so a galloping search finds the last: the stride doubles until a key is missing,
// and then halves.
Position Ledger::follow(Position position) {
  std::optional<std::string> found = position.generation > 0
                                         ? find_all({decision_key(position, position.generation)}).front()
                                         : std::nullopt;
  bool is_galloping = true;
  for (std::uint64_t stride = 1; stride > 0; stride = is_galloping ? 2 * stride : stride / 2) {
    std::optional<std::string> value =
        find_all({decision_key(position, position.generation + stride)}).front();
    is_galloping = is_galloping && value;
    if (!value) continue;
    position.generation += stride;
    found = std::move(value);
  }
  if (found) position.decision = Decision::decode(*found);
  return position;
}

std::optional<Position> Ledger::read_newest() {
  const std::vector<Root> roots = read_roots();
  return roots.empty() ? std::nullopt : std::optional(follow(roots.back().start));
}

Position Ledger::locate(const Position& known, bool is_rank) {
  constexpr int max_attempts = 4;
  for (int attempt = 0; attempt < max_attempts; ++attempt) {
    const std::vector<Root> roots = read_roots();
    if (roots.empty() && !is_rank) {
      add_root(0, {{.prefix = net::make_token().substr(0, prefix_size)}});
      continue;
    }
    std::uint64_t other_lineage = 0;
    if (!roots.empty()) {
      Position newest = follow(roots.back().start);
      const Decision& found = newest.decision;
      // The decision is lost, and its ranks will restore it.
      if (!is_rank && found.token.empty() && newest.generation > 0) break;
      if (!is_rank || found.token == known.decision.token || newest.follows(known)) return newest;
      // The prefix of a copy is derived from our token, so only processes that knew our decision can have
      // continued under that prefix.
      if (newest.prefix == checksum_of(known.decision.token) && newest.generation > known.generation)
        return newest;
      const bool has_answered =
          !found.token.empty() && roots.back().overruled_lineage == known.decision.lineage;
      if (has_answered && has_priority(newest, known)) return newest;
      other_lineage = found.lineage;
    }
    // All ranks derive the same prefix, so it does not matter how many of them do this.
    Position copy = known;
    copy.prefix = checksum_of(known.decision.token);
    propose(decision_key(copy, copy.generation), known.decision.encode());
    if (roots.empty() || roots.back().start.prefix != copy.prefix)
      add_root(roots.size(), {copy, other_lineage});
    log_(base::Level::warning,
         "the store has lost the keys of this run; generation {} is written to it again", known.generation);
  }
  throw SystemError("the store keeps losing the keys of this run");
}

std::optional<Decision> Ledger::decide(const Position& from, const Decision& proposal) {
  return successor_in(propose(decision_key(from, from.generation + 1), proposal.encode()), from);
}

Ledger::View Ledger::look(const Position& from, std::vector<std::string> keys) {
  const std::size_t count = keys.size();
  keys.insert(keys.end(),
              {root_key(from.root), root_key(from.root + 1), decision_key(from, from.generation + 1)});
  Values values = find_all(keys);
  View view{.is_intact = values[count] &&
                         decode_root(from.root, *values[count]).start.prefix == from.prefix &&
                         !values[count + 1]};
  if (view.is_intact && values.back()) {
    view.next = successor_in(*values.back(), from);
    view.is_intact = view.next.has_value();
  }
  values.resize(count);
  view.values = std::move(values);
  return view;
}

}  // namespace tutti::membership
