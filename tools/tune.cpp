#include <fmt/format.h>

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <filesystem>
#include <fstream>
#include <memory>
#include <optional>
#include <span>
#include <sstream>
#include <string>
#include <vector>

#include "base/clock.hpp"
#include "base/error.hpp"
#include "base/file.hpp"
#include "base/options.hpp"
#include "base/stored_format.hpp"
#include "bench/tune.hpp"
#include "collectives/communicator/state.hpp"
#include "tools/command_line.hpp"
#include "tools/launch.hpp"
#include "tools/progress.hpp"
#include "tools/terminal.hpp"
#include "train/replica/memory_check.hpp"
#include "tutti/session.hpp"

namespace tutti::tools {
namespace {

struct TuneArguments {
  std::vector<std::string> collectives;  ///< empty for all of them
  bench::TuneOptions tune;
  std::string output;
};

/// --output, or else the path that sessions read.
std::string target_of(const TuneArguments& options, const base::CoreOptions& core,
                      const std::string& machine) {
  if (!options.output.empty()) return options.output;
  if (!core.profile.empty() && core.profile != "off") return core.profile;
  base::require(!core.cache_folder.empty(),
                "neither HOME nor XDG_CACHE_HOME is set: set the path of the profile with --output");
  return collectives::profile_path(core.cache_folder, machine);
}

/// Returns the profile in a file, or nothing if there is no such file. Throws InvalidArgument.
std::optional<collectives::TuningProfile> existing_profile(const std::string& path) {
  std::ifstream file(path);
  if (!file) return std::nullopt;
  std::ostringstream text;
  text << file.rdbuf();
  return collectives::TuningProfile::parse(text.str(), path);
}

/// Adds the rules of the existing file that are for the same machine, but for other calls or layouts.
void keep_others(collectives::TuningProfile& profile, const std::string& path) {
  std::optional<collectives::TuningProfile> old;
  try {
    old = existing_profile(path);
  } catch (const base::NewerFormat&) {
    throw;
  } catch (const InvalidArgument& error) {
    fmt::print(stderr, "tutti tune: {}; the file will be replaced\n", error.what());
  }
  if (!old || old->machine != profile.machine) return;
  const std::vector<collectives::TuningRule> fresh = profile.rules;
  for (const collectives::TuningRule& rule : old->rules) {
    const bool replaced = std::ranges::any_of(fresh, [&](const collectives::TuningRule& measured) {
      return measured.collective == rule.collective && measured.ranks == rule.ranks &&
             measured.nodes == rule.nodes && measured.sites == rule.sites;
    });
    if (!replaced) profile.rules.push_back(rule);
  }
  if (!profile.local) profile.local = old->local;
  if (!profile.remote) profile.remote = old->remote;
  if (!profile.memory) profile.memory = old->memory;
}

std::string times(const bench::SizeResult& race, std::size_t which) {
  const bench::Candidate& candidate = race.candidates[which];
  return fmt::format("{:<26} {:>11.2f}", text_of(candidate.choice), candidate.median * 1e6);
}

std::string row_of(const bench::SizeResult& race) {
  const std::string mpi = race.mpi_seconds == 0 ? "-"
                                                : fmt::format("{:.2f}{}", race.mpi_seconds * 1e6,
                                                              race.is_behind_mpi ? " (faster)" : "");
  return fmt::format("{:>14} {:>10}  {}  {}  {}", schedule::name_of(race.collective), race.bytes,
                     times(race, race.winner[0]), times(race, race.winner[1]), mpi);
}

/// Writes the profile on rank 0. Returns the error instead of throwing it, so that all ranks learn of it.
std::string save(collectives::TuningProfile profile, const std::string& path) {
  try {
    keep_others(profile, path);
    const std::string text = profile.to_json();
    base::write_atomically(path, {std::as_bytes(std::span(text))});
    return {};
  } catch (const std::exception& error) {
    return error.what();
  }
}

/// Returns why the profile cannot be written to this path. Empty if it can.
std::string write_error(const std::string& path) {
  try {
    base::require_writable(path);
    existing_profile(path);
    return {};
  } catch (const SystemError& error) {
    return error.what();
  } catch (const base::NewerFormat& error) {
    return error.what();
  } catch (const InvalidArgument&) {
    return {};  // an invalid file is replaced
  }
}

/// Throws AgreedError on every rank if rank 0 has a problem with the file of the profile. Collective.
void agree(Communicator& world, const std::string& problem) {
  std::uint8_t failed = problem.empty() ? 0 : 1;
  world.broadcast(failed, 0);
  if (failed != 0)
    base::fail<base::AgreedError>(
        "the tuning profile cannot be written: {}; choose another file with --output",
        problem.empty() ? "see the message of rank 0" : problem);
}

int run_tune(TuneArguments options) {
  if (options.collectives.empty()) {
    for (const schedule::Collective collective : schedule::backend_collectives)
      options.collectives.emplace_back(schedule::name_of(collective));
  }
  options.tune.collectives.clear();
  for (const std::string& name : options.collectives)
    options.tune.collectives.push_back(schedule::parse_collective(name));
  Session session({.use_tuning_profile = false});
  Communicator& world = session.world();
  const bool is_root = world.rank() == 0;
  base::require(world.size() > 1, "tutti tune needs at least two ranks: start it with mpirun");
  base::require(!collectives::state_of(world).runtime().options.link,
                "tutti tune cannot measure an emulated link: unset TUTTI_EMULATE_LINK");
  const std::string machine = collectives::fingerprint(session.info().mpi_library);
  const std::string path = target_of(options, collectives::state_of(world).runtime().options, machine);
  train::MemoryCheck::require_buffers(world, options.tune.end);
  agree(world, is_root ? write_error(path) : std::string());
  const base::SteadyClock clock;
  if (is_root) {
    fmt::print("# {}\n# {} ranks, {}\n", machine, world.size(),
               collectives::state_of(world).selector().connection());
    fmt::print("#{:>13} {:>10}  {:<26} {:>11}  {:<26} {:>11}  {}\n", "collective", "bytes", "fixed order",
               "(us)", "any order", "(us)", "MPI's own (us)");
  }
  StandardOutput output;
  ProgressMeter progress(clock, output, "# ", "");
  constexpr std::uint64_t whole = 1'000'000'000;
  if (is_root) progress.update(0, whole);
  std::size_t compared = 0;
  std::size_t behind = 0;
  const collectives::TuningProfile profile =
      bench::tune(world, clock, options.tune, machine, [&](const bench::SizeResult& race) {
        if (is_root) {
          progress.print(row_of(race));
          progress.update(static_cast<std::uint64_t>(race.progress * whole), whole);
        }
        if (race.mpi_seconds > 0) ++compared;
        if (race.is_behind_mpi) ++behind;
      });
  progress.reset();
  if (is_root && compared > 0) fmt::print("# MPI's own call is faster in {} of {} rows\n", behind, compared);
  agree(world, is_root ? save(profile, path) : std::string());
  if (is_root) fmt::print("# profile: {} ({} rules)\n", path, profile.rules.size());
  return 0;
}

}  // namespace

Subcommand describe_tune() {
  const auto o = std::make_shared<TuneArguments>();
  return with_ranks(
      {.options =
           {{"--collective", &o->collectives, "NAME...",
             "Tune only these collectives. The default is all of them: " + schedule::collective_names()},
            {"-b,--minbytes", &o->tune.begin, "BYTES", "Start at this message size, such as 4, 64K or 1M"},
            {"-e,--maxbytes", &o->tune.end, "BYTES", "End at this message size"},
            {"-f,--stepfactor", &o->tune.factor, "FACTOR",
             "Multiply the message size by this factor after each measurement"},
            {"--seconds", &o->tune.seconds, "SECONDS",
             "Spend at most about this long on one trial of one algorithm at one size"},
            {"--output", &o->output, "FILE",
             "Write the tuning profile to this file. The default is the file that jobs read: "
             "TUTTI_TUNING_FILE if that is set, or else a file in the cache directory"}},
       .notes = "Start this command on the same nodes and ranks as your job. It times all algorithms, and "
                "writes the\n"
                "fastest one for each message size to a tuning profile. Later jobs with the same nodes and "
                "ranks use\n"
                "the profile, unless you set TUTTI_TUNING_FILE=off.\n"
                "\n"
                "To see which algorithm is then selected for a message size, run:\n"
                "  mpirun -n 4 tutti explain --bytes 1M",
       .run = [o] { return run_tune(*o); }});
}

}  // namespace tutti::tools
