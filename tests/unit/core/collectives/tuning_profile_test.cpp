#include "collectives/tuning_profile.hpp"

#include <memory>
#include <span>
#include <string>
#include <vector>

#include "collectives/communicator/state.hpp"
#include "collectives/selector.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;
using namespace tutti::collectives;
using schedule::Collective;

namespace {

std::string with_rules(const std::string& rules) {
  return R"({"tutti_profile": 2, "machine": "here", "rules": [)" + rules + "]}";
}

/// Returns what ranks without shared memory select for a call, with a tuning profile of these rules.
std::string chosen(const std::string& rules, const Call& call, Rank ranks = 3) {
  LocalOptions options{.shared_memory = true, .nodes = {}};
  for (Rank r = 0; r < ranks; ++r) options.nodes.push_back(r);
  options.profile = std::make_shared<TuningProfile>(TuningProfile::parse(with_rules(rules), "test"));
  std::string text;
  run_local(ranks, options, [&](Communicator& world) {
    if (world.rank() == 0) {
      const Selector::Selection selected = collectives::state_of(world).selector().select(call);
      text = selected.rule == nullptr ? "no rule" : text_of(selected.choice);
    }
    world.barrier();
  });
  return text;
}

Call call_of(std::size_t count, DType type = DType::f32, bool any_order = false) {
  return {.count = count, .type = type, .order = any_order ? Order::any : Order::levels};
}

}  // namespace

TEST_CASE("a written tuning profile is read with the same contents") {
  TuningProfile profile{.machine = "a \"machine\"", .path = {}, .rules = {}, .warnings = {}};
  profile.local = schedule::LinkCost{1e-6, 2e-10, 3e-11};
  profile.memory = schedule::LinkCost{2e-7, 1e-10, 3e-11};
  profile.rules.push_back({.collective = Collective::broadcast,
                           .ranks = 4,
                           .nodes = 2,
                           .any_order = true,
                           .types = {DType::bf16, DType::i8},
                           .ops = {Op::max},
                           .min_bytes = 17,
                           .max_bytes = 4711,
                           .algorithm = parse_choice(Collective::broadcast, "binomial:radix=8"),
                           .measured_seconds = 0.25});
  profile.rules.push_back({.algorithm = {.backend = "mpi"}});
  const TuningProfile read = TuningProfile::parse(profile.to_json(), "there");
  CHECK(read.to_json() == profile.to_json());
  CHECK(read.path == "there");
  CHECK(read.warnings.empty());
  CHECK(read.local->seconds_per_byte == 2e-10);
  CHECK_FALSE(read.remote);
  CHECK(read.rules[0].algorithm == profile.rules[0].algorithm);
  CHECK(read.rules[1].max_bytes == ~std::uint64_t{0});
}

TEST_CASE("an invalid tuning profile is refused, and an unknown rule is skipped with a warning") {
  for (const char* text :
       {"", "{", "[]", R"({"tutti_profile": 1, "machine": "here", "rules": []})",
        R"({"machine": "here", "rules": []})", R"({"tutti_profile": 2, "machine": "here"})",
        R"({"tutti_profile": 2, "machine": 5, "rules": []})",
        R"({"tutti_profile": 2, "machine": "here", "rules": [], "links": {"local": {"latency_s": 1}}})",
        R"({"tutti_profile": 2, "machine": "here", "rules": [], "links": {"local":
            {"latency_s": -1, "seconds_per_byte": 1e-10, "reduce_seconds_per_byte": 1e-10}}})"})
    CHECK_THROWS_WITH(TuningProfile::parse(text, "file.json"),
                      ContainsSubstring("'file.json' is not a valid tuning profile"));
  const std::string good = R"({"collective": "allreduce", "algorithm": "ring"})";
  for (const char* bad :
       {R"({"collective": "allreduce"})", R"({"algorithm": "ring"})",
        R"({"collective": "scan", "algorithm": "ring"})",
        R"({"collective": "allreduce", "algorithm": "rung"})",
        R"({"collective": "allreduce", "algorithm": "ring", "color": 3})",
        R"({"collective": "allreduce", "algorithm": "ring", "min_bytes": 9, "max_bytes": 8})",
        R"({"collective": "allreduce", "algorithm": "ring", "types": ["f17"]})",
        R"({"collective": "allreduce", "algorithm": "ring", "order": "some"})", "17"}) {
    const TuningProfile profile =
        TuningProfile::parse(with_rules(good + "," + bad + "," + good), "file.json");
    CHECK(profile.rules.size() == 2);
    REQUIRE(profile.warnings.size() == 1);
    CHECK_THAT(profile.warnings[0], ContainsSubstring("'file.json': ignored rule 2"));
  }
}

TEST_CASE("the first matching rule is used") {
  const std::string rules = R"({"collective": "allreduce", "max_bytes": 1000, "algorithm": "one_shot"},
      {"collective": "allreduce", "min_bytes": 900, "max_bytes": 5000, "algorithm": "direct"},
      {"collective": "reduce", "algorithm": "binomial"},
      {"collective": "allreduce", "types": ["i32"], "algorithm": "ring"},
      {"collective": "allreduce", "ranks": 2, "algorithm": "recursive_doubling"},
      {"collective": "allreduce", "order": "any", "algorithm": "double_tree"})";
  CHECK(chosen(rules, call_of(1)) == "one_shot");
  CHECK(chosen(rules, call_of(250)) == "one_shot");
  CHECK(chosen(rules, call_of(251)) == "direct");
  CHECK(chosen(rules, call_of(1250)) == "direct");
  CHECK(chosen(rules, call_of(1251)) == "no rule");
  CHECK(chosen(rules, call_of(2000, DType::i32)) == "ring");
  CHECK(chosen(rules, call_of(2000, DType::f64, true)) == "double_tree");
  CHECK(chosen(rules, call_of(2000), 2) == "recursive_doubling");
  CHECK(chosen(rules, call_of(0)) == "no rule");
}

TEST_CASE("rules that the call cannot or must not use are skipped") {
  const std::string ring = R"({"collective": "allreduce", "algorithm": "ring"})";
  CHECK(chosen(ring, call_of(100)) == "no rule");  // ring does not add in canonical order
  CHECK(chosen(ring, call_of(100, DType::f32, true)) == "ring");
  CHECK(chosen(ring, call_of(100, DType::i8)) == "ring");
  CHECK(chosen(ring, call_of(100), 2) == "ring");
  const auto use = [](const std::string& name) {
    return R"({"collective": "allreduce", "algorithm": ")" + name + "\"}";
  };
  CHECK(chosen(use("halving_doubling") + "," + ring, call_of(9, DType::i8)) == "halving_doubling");
  // Each rank is a node of its own and MPI is not available, so these rules are skipped.
  for (const char* way : {"shm", "hierarchical", "mpi"})
    CHECK(chosen(use(way) + "," + use("one_shot"), call_of(9)) == "one_shot");
}

TEST_CASE("a tuning profile does not change the bits of results") {
  LocalOptions options{.shared_memory = true, .nodes = {0, 1, 2}};
  options.profile = std::make_shared<TuningProfile>(TuningProfile::parse(
      with_rules(R"({"collective": "allreduce", "algorithm": "direct:segment=64:in-flight=3"})"), "test"));
  std::vector<float> expected;
  for (const bool tuned : {false, true}) {
    LocalOptions these = options;
    if (!tuned) these.profile = nullptr;
    run_local(3, these, [&](Communicator& world) {
      std::vector<float> data(1000);
      for (std::size_t i = 0; i < data.size(); ++i)
        data[i] = 1.0F / static_cast<float>(i + 1 + 7 * static_cast<std::size_t>(world.rank()));
      world.allreduce(data, Op::average);
      if (world.rank() != 0) return;
      if (expected.empty()) expected = data;
      CHECK(data == expected);
    });
  }
}
