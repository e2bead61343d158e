// Fills the store of an elastic run with any values, and reads it as a member and `tutti status` do. The
// values are either a stranger's bytes, or have a valid checksum, as anybody can write without a secret. They
// must be refused by an exception of tutti, or lead to a generation that others can read.
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "driver.hpp"
#include "membership/ledger.hpp"
#include "membership/status.hpp"
#include "tutti/error.hpp"

namespace tutti::fuzz {
namespace {

using namespace membership;

struct MemoryStore final : Store {
  std::string propose(const std::string& key, const std::string& value) override {
    return values.try_emplace(key, value).first->second;
  }

  std::optional<std::string> find(const std::string& key) override {
    return values.contains(key) ? std::optional(values.at(key)) : std::nullopt;
  }

  std::map<std::string, std::string> values;
};

/// The action of a step selects one of these keys. With its highest bit, the value gets no checksum.
const std::vector<std::string> all_keys{"root/0",  "root/1",  "p/1/decision", "p/2/decision",
                                        "entry/0", "entry/1", "entry/2",      "activity"};

Entry entry_named(char letter, std::uint64_t step) {
  return {.name = std::string(net::Credentials::token_size, letter),
          .contact = {.location = "node", .machine = "node", .stack = "1", .hosts = {"10.0.0.1"}},
          .step = step,
          .run_id = 7,
          .cannot_reach = {std::string(net::Credentials::token_size, 'c')}};
}

void take_roll_call(Ledger& ledger, const Position& position, std::uint8_t setting) {
  RollCall call{.previous = position.decision, .reaches_all = setting % 2 == 1};
  for (const auto& value : ledger.look(position, {"entry/0", "entry/1", "entry/2"}).values) {
    if (value) call.entries.push_back(Entry::decode(*value));
  }
  const Rules rules{.max_ranks = setting / 2 % 3};
  call.is_over(rules);
  std::optional<Decision> next = call.decide(rules);
  if (!next) return;
  next->token = std::string(net::Credentials::token_size, 'n');
  check(!next->ranks.empty() && Decision::decode(next->encode()).ranks.size() == next->ranks.size(),
        "a generation has ranks, and can be read");
  describe_change(position.decision, *next, {}, "");
  ledger.decide(position, *next);
}

}  // namespace

std::vector<Input> examples() {
  const Decision first{.kind = Decision::Kind::generation,
                       .token = std::string(net::Credentials::token_size, 'd'),
                       .run_id = 7,
                       .lineage = 2,
                       .ancestors = {1},
                       .ranks = {entry_named('a', 0), entry_named('b', 0)}};
  return {{0,
           {{0, R"({"prefix":"p","generation":0,"overrules":0})"},
            {128 + 2, "tutti"},
            {2, first.encode()},
            {4, entry_named('a', 5).encode()},
            {5, entry_named('c', 0).encode()},
            {7, Activity{.phase = Activity::Phase::computing}.encode()}}}};
}

void run(const Input& input) {
  const auto store = std::make_shared<MemoryStore>();
  Ledger ledger(store, std::nullopt, base::Log(base::Level::error, ""));
  try {
    for (const auto& [action, bytes] : input.steps) {
      const std::string& key = all_keys[action % all_keys.size()];
      action < 128 ? ledger.propose(key, bytes) : store->propose(key, bytes);
    }
    const Position position = ledger.locate({}, false);
    take_roll_call(ledger, position, input.setting);
    if (!position.decision.ranks.empty()) ledger.locate(position, true);

    RunStatus status{.decision = position.decision};
    if (const auto activity = ledger.find_all({"activity"}).front())
      status.members.push_back({.rank = 0, .activity = Activity::decode(*activity)});
    diagnose(status);
  } catch (const Error&) {
    // The store was refused.
  }
}

}  // namespace tutti::fuzz
