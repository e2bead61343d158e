#include "collectives/tuning_profile.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <fstream>
#include <utility>

#include "base/error.hpp"
#include "base/host.hpp"
#include "base/json.hpp"
#include "base/settings.hpp"
#include "base/stored_format.hpp"
#include "tutti/version.hpp"

namespace tutti::collectives {

using base::Json;

namespace {

/// An unknown key could restrict the rule in a newer version, so a rule that has one must not be used.
TuningRule rule_from(const Json& json) {
  static constexpr std::string_view known[] = {"collective",
                                               "ranks",
                                               "nodes",
                                               "sites",
                                               "order",
                                               "types",
                                               "ops",
                                               "min_bytes",
                                               "max_bytes",
                                               "algorithm",
                                               "measured_seconds",
                                               "comment"};
  for (const std::string& key : json.keys())
    base::require(std::ranges::find(known, key) != std::end(known), "unknown key '{}'", key);
  TuningRule rule;
  rule.collective = schedule::parse_collective(json.at("collective").get<std::string>());
  rule.ranks = json.value("ranks", 0);
  rule.nodes = json.value("nodes", 0);
  rule.sites = json.value("sites", 1);
  if (json.contains("order")) {
    const auto order = json.at("order").get<std::string>();
    base::require(order == "any" || order == "canonical", "invalid order '{}'; expected any or canonical",
                  order);
    rule.any_order = order == "any";
  }
  for (const auto& name : json.value("types", std::vector<std::string>{}))
    rule.types.push_back(dtype_from(name));
  for (const auto& name : json.value("ops", std::vector<std::string>{})) rule.ops.push_back(op_from(name));
  rule.min_bytes = json.value("min_bytes", rule.min_bytes);
  rule.max_bytes = json.value("max_bytes", rule.max_bytes);
  base::require(rule.min_bytes <= rule.max_bytes,
                "invalid size range: the smallest size {} is above the largest size {}", rule.min_bytes,
                rule.max_bytes);
  rule.algorithm = parse_choice(rule.collective, json.at("algorithm").get<std::string>());
  rule.measured_seconds = json.value("measured_seconds", 0.0);
  return rule;
}

/// Conditions that match every call are omitted, as parse() expects.
Json json_of(const TuningRule& rule) {
  Json json;
  json["collective"] = schedule::name_of(rule.collective);
  if (rule.ranks != 0) json["ranks"] = rule.ranks;
  if (rule.nodes != 0) json["nodes"] = rule.nodes;
  if (rule.sites != 1) json["sites"] = rule.sites;
  if (rule.any_order) json["order"] = *rule.any_order ? "any" : "canonical";
  for (const DType type : rule.types) json["types"].push_back(name_of(type));
  for (const Op op : rule.ops) json["ops"].push_back(name_of(op));
  json["min_bytes"] = rule.min_bytes;
  json["max_bytes"] = rule.max_bytes;
  json["algorithm"] = text_of(rule.algorithm);
  if (rule.measured_seconds != 0) json["measured_seconds"] = rule.measured_seconds;
  return json;
}

/// The measured costs with this name, or nothing if the profile has none. The limits only detect damaged
/// files.
std::optional<schedule::LinkCost> link_from(const Json& json, const char* name) {
  if (!json.contains("links") || !json.at("links").contains(name)) return std::nullopt;
  const auto& link = json.at("links").at(name);
  const schedule::LinkCost result{.latency_s = link.at("latency_s"),
                                  .seconds_per_byte = link.at("seconds_per_byte"),
                                  .reduce_seconds_per_byte = link.at("reduce_seconds_per_byte")};
  const auto sane = [](double value, double max) { return value > 0 && value < max; };
  base::require(sane(result.latency_s, 10) && sane(result.seconds_per_byte, 1) &&
                    sane(result.reduce_seconds_per_byte, 1),
                "link '{}': expected a latency between 0 and 10 s, and between 0 and 1 s for each byte",
                name);
  return result;
}

Json json_of(const schedule::LinkCost& link) {
  return {{"latency_s", link.latency_s},
          {"seconds_per_byte", link.seconds_per_byte},
          {"reduce_seconds_per_byte", link.reduce_seconds_per_byte}};
}

/// The model name of the processor, as Linux prints it on x86.
std::string processor() {
  std::ifstream file("/proc/cpuinfo");
  for (std::string line; std::getline(file, line);) {
    if (line.starts_with("model name")) return line.substr(std::min(line.find(':') + 2, line.size()));
  }
  return "unknown processor";
}

}  // namespace

bool TuningRule::matches(const Call& call, std::uint64_t bytes) const {
  if (call.on_device || call.collective != collective || bytes < min_bytes || bytes > max_bytes) return false;
  if (any_order && *any_order != (call.order == Order::any)) return false;
  const auto among = [](const auto& list, auto value) {
    return list.empty() || std::ranges::find(list, value) != list.end();
  };
  return among(types, call.type) && (!schedule::is_reduction(collective) || among(ops, call.op));
}

std::uint64_t message_bytes(const Call& call, Rank ranks) {
  const bool blocks = schedule::is_by_rank(call.collective) && call.counts.empty();
  const std::size_t copies = blocks ? static_cast<std::size_t>(ranks) : 1;
  return call.count * call.element_bytes() * copies;
}

TuningProfile TuningProfile::parse(std::string_view text, const std::string& path) {
  TuningProfile profile{
      .machine = {}, .path = path, .hash = base::hash_string(text), .rules = {}, .warnings = {}};
  try {
    const auto json = Json::parse(text);
    const auto schema = json.at("tutti_profile").get<std::uint64_t>();
    base::require_known_version({"tuning profile", profile_schema}, schema, fmt::format("'{}'", path),
                                json.value("release", ""));
    base::require(schema == profile_schema,
                  "its format has version {}, but this program reads version {}; run `tutti tune` again",
                  schema, profile_schema);
    profile.machine = json.at("machine").get<std::string>();
    profile.local = link_from(json, "local");
    profile.remote = link_from(json, "remote");
    profile.memory = link_from(json, "memory");
    // An error in one rule must not disable the others.
    std::size_t number = 0;
    for (const auto& rule : json.at("rules")) {
      ++number;
      try {
        profile.rules.push_back(rule_from(rule));
      } catch (const std::exception& error) {
        profile.warnings.push_back(
            fmt::format("tuning profile '{}': ignored rule {}: {}", path, number, error.what()));
      }
    }
  } catch (const base::NewerFormat&) {
    throw;
  } catch (const std::exception& error) {
    base::fail<InvalidArgument>("'{}' is not a valid tuning profile: {}", path, error.what());
  }
  return profile;
}

std::string TuningProfile::to_json() const {
  Json json;
  json["tutti_profile"] = profile_schema;
  json["release"] = version;
  json["machine"] = machine;
  if (local) json["links"]["local"] = json_of(*local);
  if (remote) json["links"]["remote"] = json_of(*remote);
  if (memory) json["links"]["memory"] = json_of(*memory);
  json["rules"] = Json::array();
  for (const TuningRule& rule : rules) json["rules"].push_back(json_of(rule));
  return json.dump(1) + "\n";
}

std::string fingerprint(const std::string& mpi_library) {
  return fmt::format("{}, {} cores, {}", processor(), base::installed_processors(), mpi_library);
}

std::string profile_path(const std::string& folder, const std::string& machine) {
  return fmt::format("{}/profile-{:016x}.json", folder, base::hash_string(machine));
}

}  // namespace tutti::collectives
