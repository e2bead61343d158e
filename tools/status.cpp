#include "membership/status.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <filesystem>
#include <memory>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "base/host.hpp"
#include "base/json.hpp"
#include "membership/stores.hpp"
#include "tools/command_line.hpp"
#include "tools/stop_signal.hpp"

namespace tutti::tools {
namespace {

using membership::Activity;
using membership::MemberStatus;
using membership::RunStatus;

struct StatusOptions {
  std::string store;
  bool as_json = false;
  double timeout = 3;
};

const char* word_for(RunStatus::State state) {
  constexpr std::array words{"training", "degraded", "complete", "stopped"};
  return words[static_cast<std::size_t>(state)];
}

/// Unlike open_store(), this creates no folder.
std::shared_ptr<Store> open_existing_store(const std::string& location) {
  if (location.find("://") != std::string::npos) return open_store(location);
  base::require(std::filesystem::is_directory(location),
                "there is no directory '{}'; expected the store of an elastic run, or the --output-dir of "
                "tutti train --elastic",
                location);
  const std::string of_trainer = location + "/members";
  return open_store(std::filesystem::is_directory(of_trainer) ? of_trainer : location);
}

base::Json json_of_member(const MemberStatus& member) {
  base::Json fields{{"member", member.rank ? base::Json(*member.rank) : base::Json()},
                    {"host", member.entry.contact.location},
                    {"state", member.state}};
  if (!member.activity) return fields;
  const Activity& now = *member.activity;
  fields.update({{"ranks", now.ranks},
                 {"step", now.step},
                 {"planned_steps", now.planned_steps},
                 {"step_seconds", now.step_time.count()},
                 {"pace", now.pace},
                 {"last_exchange", now.last_exchange},
                 {"exchanges", now.exchanges},
                 {"exchanges_due", now.exchanges_due},
                 {"drops", now.drops},
                 {"transferred_bytes", now.transferred_bytes},
                 {"transfer_bytes", now.transfer_bytes},
                 {"is_uploading", now.is_uploading}});
  return fields;
}

std::string json_of_run(const RunStatus& run) {
  base::Json members = base::Json::array();
  for (const MemberStatus& member : run.members) members.push_back(json_of_member(member));
  return base::Json{{"run", fmt::format("{:016x}", run.decision.run_id)},
                    {"state", word_for(run.state)},
                    {"generation", run.generation},
                    {"step", run.step},
                    {"members", members},
                    {"findings", run.findings}}
      .dump(2);
}

std::string describe_transfers(const Activity& now) {
  std::string text;
  if (now.transfer_bytes > 0)
    text = fmt::format("{} of {}", base::text_of_bytes(now.transferred_bytes),
                       base::text_of_bytes(now.transfer_bytes));
  if (now.is_uploading) text += text.empty() ? "upload" : ", upload";
  return text;
}

std::vector<std::string> cells_of(const MemberStatus& member) {
  std::vector<std::string> cells{member.rank ? std::to_string(*member.rank) : "-",
                                 member.entry.contact.location, member.state};
  if (!member.activity) return cells;
  const Activity& now = *member.activity;
  cells.insert(cells.end(),
               {std::to_string(now.ranks), std::to_string(now.step),
                now.step_time > Seconds(0) ? fmt::format("{:.3f}", now.step_time.count()) : "-",
                fmt::format("{:.2f}", now.pace),
                now.last_exchange > 0 ? std::to_string(now.last_exchange) : "-", describe_transfers(now)});
  return cells;
}

std::string table_of_members(const RunStatus& run) {
  std::vector<std::vector<std::string>> rows{
      {"member", "host", "state", "ranks", "step", "s/step", "pace", "last exchange", "transfers"}};
  for (const MemberStatus& member : run.members) rows.push_back(cells_of(member));
  std::vector<std::size_t> widths(rows.front().size());
  for (const auto& row : rows) {
    for (std::size_t i = 0; i < row.size(); ++i) widths[i] = std::max(widths[i], row[i].size());
  }
  std::string text;
  for (const auto& row : rows) {
    text += '\n';
    for (std::size_t i = 0; i < row.size(); ++i) text += fmt::format("{:<{}}  ", row[i], widths[i]);
    text.erase(text.find_last_not_of(' ') + 1);
  }
  return text;
}

std::string text_of_run(const RunStatus& run) {
  std::string text = word_for(run.state);
  const auto reporter =
      std::ranges::find_if(run.members, [](const MemberStatus& each) { return each.rank && each.activity; });
  if (reporter != run.members.end()) {
    const Activity& now = *reporter->activity;
    text += fmt::format(" at step {}{}, with {} of {} exchanges made", run.step,
                        now.planned_steps > 0 ? fmt::format(" of {}", now.planned_steps) : "", now.exchanges,
                        now.exchanges_due);
  } else if (run.step > 0) {
    text += fmt::format(" after step {}{}", run.step, run.decision.ranks.empty() ? "" : " or later");
  }
  if (run.generation > 0)
    text += fmt::format(" (run {:016x}, generation {})", run.decision.run_id, run.generation);
  if (!run.members.empty()) text += '\n' + table_of_members(run);
  if (!run.findings.empty()) text += '\n';
  for (const std::string& finding : run.findings) text += '\n' + finding;
  if (run.state == RunStatus::State::stopped)
    text += "\n\nTo resume the run, start its members again, with their checkpoints.";
  // Host names come from the store, and must not control the terminal.
  std::ranges::replace_if(
      text, [](char letter) { return letter != '\n' && (letter < ' ' || letter > '~'); }, '?');
  return text;
}

int run_status(const StatusOptions& options) {
  base::require(!options.store.empty(), "name the store of the run, as in: tutti status /shared/run/store");
  base::require(options.timeout > 0 && options.timeout <= 3600,
                "--timeout {}: expected more than 0 and at most 3600 seconds", options.timeout);
  const std::optional<RunStatus> run = membership::read_status(
      open_existing_store(options.store), base::NetworkOptions::from_environment(), Seconds(options.timeout));
  base::require(run.has_value(), "no elastic run has used the store '{}'; check its path or prefix",
                membership::without_password(options.store));
  fmt::print("{}\n", options.as_json ? json_of_run(*run) : text_of_run(*run));
  if (run->state == RunStatus::State::degraded) return FailedRun::status;
  return run->state == RunStatus::State::stopped ? stopped_early : 0;
}

}  // namespace

Subcommand describe_status() {
  const auto o = std::make_shared<StatusOptions>();
  return {
      .options = {{"STORE", &o->store, "",
                   "Read the run from this rendezvous store: a directory, etcd://HOST:PORT/PREFIX, or the "
                   "--output-dir of tutti train --elastic"},
                  {"--json", &o->as_json, "", "Print a JSON object instead of the table"},
                  {"--timeout", &o->timeout, "SECONDS", "Wait this many seconds for the workers to answer"}},
      .notes =
          "Run this command on a node that can reach the workers, and with the same secret as "
          "the\n"
          "run. The command does not change the run. Its output calls a worker a member.\n"
          "\n"
          "Exit status:\n"
          "    0   the run is training or complete\n"
          "    1   the store is unreachable\n"
          "    2   there is no such run, or its secret or version differs\n"
          "    3   the run is degraded\n"
          "    75  the run has stopped, and can be resumed\n"
          "\n"
          "Example:\n"
          "  tutti status etcd://10.95.0.1:2379/first-run",
      .run = [o] { return run_status(*o); }};
}

}  // namespace tutti::tools
