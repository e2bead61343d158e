#include "session/world.hpp"

#include <algorithm>
#include <fstream>
#include <sstream>
#include <thread>
#include <utility>

#include "base/error.hpp"
#include "base/host.hpp"
#include "base/wait.hpp"
#include "collectives/communicator_state.hpp"
#include "collectives/tuning_profile.hpp"
#include "cuda/devices.hpp"
#include "schedule/schedule.hpp"
#include "transport/emulated_link.hpp"
#include "transport/network.hpp"
#include "transport/shared_memory.hpp"

namespace tutti {
namespace {

using transport::ThreadLevel;

/// Number of spins of a rank that waits for messages between nodes. Polling the network takes much longer
/// than a spin, and the network software needs the processor.
constexpr std::uint32_t remote_spins = 0;

/// Reads the options of this process. Throws AgreedError on every rank if an option is invalid on any rank,
/// or differs between ranks.
base::CoreOptions agreed_options(const transport::Job& job, const WorldOptions& given) {
  base::CoreOptions options;
  std::string complaint;
  try {
    options = base::CoreOptions::from_environment();
    if (!given.session.emulate_link.empty())
      options.link = base::parse_link(given.session.emulate_link, "link");
    if (given.timeout > Seconds(0)) options.timeout = given.timeout;
    if (!options.algorithm.empty())
      collectives::parse_choice(schedule::Collective::allreduce, options.algorithm);
  } catch (const InvalidArgument& error) {
    complaint = error.what();
  }
  job.throw_if_any_failed(complaint);
  job.require_same(
      "the options of tutti (variables TUTTI_ORDER, TUTTI_ALGORITHM, TUTTI_SEGMENT_BYTES, "
      "TUTTI_MAX_MESSAGE_BYTES, TUTTI_SHM, TUTTI_SHM_CHUNK_BYTES, TUTTI_TCP, TUTTI_EMULATE_LINK)",
      fmt::format("order={} algorithm={} segment={} message={} shared={} cell={} tcp={} link={}",
                  options.any_order ? "any" : "canonical", options.algorithm, options.segment_bytes,
                  options.message_bytes, options.shared_memory, options.shared_cell, options.tcp,
                  options.link ? options.link->text : "none"));
  return options;
}

/// Converts the measured latency and throughput between nodes to parameters of the cost model.
schedule::LinkCost link_cost(const transport::NetworkCost& measured) {
  schedule::LinkCost link = collectives::default_remote_link;
  link.latency_s = measured.latency.count();
  link.seconds_per_byte = measured.seconds_per_byte;
  link.further_message = measured.further_message;
  return link;
}

/// A tuning profile as read from its file.
struct ProfileFile {
  std::string path;
  std::string text;       ///< empty if there is no profile
  std::string complaint;  ///< error message; empty if there is no error
};

/// Reads the profile that TUTTI_TUNING_FILE names, or else the one of this machine in the cache folder.
ProfileFile read_profile(const base::CoreOptions& options, const std::string& machine) {
  ProfileFile file;
  const bool named = !options.profile.empty();
  if (options.link && !named) return file;  // the profile was measured on the real network
  if (options.profile == "off" || (!named && options.cache_folder.empty())) return file;
  file.path = named ? options.profile : collectives::profile_path(options.cache_folder, machine);
  std::ifstream stream(file.path);
  std::ostringstream text;
  if (stream) text << stream.rdbuf();
  file.text = text.str();
  if (named && file.text.empty())
    file.complaint = fmt::format(
        "TUTTI_TUNING_FILE='{}': no such file, or it is empty; create it with `tutti tune`, or set "
        "TUTTI_TUNING_FILE=off",
        file.path);
  return file;
}

/// Returns the tuning profile that rank 0 has read, on all ranks. Returns null if there is none, or if it was
/// measured on another machine and TUTTI_TUNING_FILE does not name it. Collective.
std::shared_ptr<const collectives::TuningProfile> agreed_profile(const transport::Job& job,
                                                                 const base::CoreOptions& options,
                                                                 const base::Log& log) {
  const std::string machine = collectives::fingerprint(job.library());
  ProfileFile file;
  if (job.rank() == 0) file = read_profile(options, machine);
  job.throw_if_any_failed(file.complaint);
  const std::string path = job.broadcast(file.path);
  const std::string text = job.broadcast(file.text);
  if (text.empty()) return nullptr;
  const bool named = job.broadcast(options.profile) == path;
  const bool reports = job.rank() == 0;
  try {
    auto profile =
        std::make_shared<collectives::TuningProfile>(collectives::TuningProfile::parse(text, path));
    if (reports) {
      for (const std::string& warning : profile->warnings) log(base::Level::warning, "{}", warning);
    }
    if (job.all_true(profile->machine == machine)) return profile;
    if (reports) {
      log(base::Level::warning,
          "tuning profile '{}' is for machine '{}', but some ranks are on another one (this rank: '{}'): {}",
          path, profile->machine, machine,
          named ? "used, because TUTTI_TUNING_FILE names it" : "not used; run `tutti tune` here");
    }
    return named ? profile : nullptr;
  } catch (const InvalidArgument& error) {
    if (named) throw base::AgreedError(error.what());
    if (reports) log(base::Level::warning, "{}; it is not used", error.what());
    return nullptr;
  }
}

/// Creates the objects and settings that all communicators share. Collective.
std::shared_ptr<collectives::Runtime> make_runtime(const transport::Job& job, const WorldOptions& options,
                                                   base::CoreOptions&& settings, const base::Log& log,
                                                   const transport::Network& network) {
  auto runtime = std::make_shared<collectives::Runtime>();
  runtime->options = std::move(settings);
  runtime->log = log;
  if (job.thread_level() <= ThreadLevel::funneled) runtime->only_thread = std::this_thread::get_id();
  runtime->processors = job.processors_on_node();
  auto limits =
      base::BackoffLimits::for_load(static_cast<unsigned>(job.ranks_on_node()), runtime->processors);
  // Messages between nodes take longer than any spinning.
  if (job.ranks_on_node() != job.size()) limits.spins = std::min(limits.spins, remote_spins);
  runtime->progress = std::make_shared<collectives::ProgressEngine>(std::make_shared<base::SteadyClock>(),
                                                                    limits, select_progress(job).first);
  runtime->progress->set_poll_library(job.poll());
  runtime->progress->set_sleep(network.sleep);
  if (job.thread_level() == ThreadLevel::multiple) runtime->progress->allow_concurrent_mpi_calls();
  runtime->progress->set_warning([log](const std::string& text) { log(base::Level::warning, "{}", text); });
  if (options.session.use_tuning_profile)
    runtime->profile = agreed_profile(job, runtime->options, runtime->log);
  // Without a tuning profile the network is measured, because networks differ too much for a default.
  if (!runtime->options.link && !(runtime->profile && runtime->profile->remote)) {
    const auto cost = network.cost ? network.cost : job.measure_network(*network.transport);
    if (cost) runtime->remote_link = link_cost(*cost);
  }
  if (!options.uses_gpus) return runtime;
  if (const cuda::CudaSystem system = cuda::open_system(); system.api)
    runtime->devices =
        cuda::make_devices(system.api, system.nccl, system.no_nccl, *runtime->options.cuda_aware);
  return runtime;
}

}  // namespace

std::pair<collectives::ProgressMode, std::string> select_progress(const transport::Job& job) {
  const auto level = job.thread_level();
  if (level == ThreadLevel::multiple)
    return {collectives::ProgressMode::background_thread, "MPI allows calls from any thread"};
  if (level == ThreadLevel::serialized && job.initialized_here())
    return {collectives::ProgressMode::background_thread,
            "only tutti uses the connections between the ranks"};
  return {collectives::ProgressMode::inside_calls,
          fmt::format("the program initialized MPI at thread level {}; use MPI_THREAD_MULTIPLE, "
                      "or let tutti initialize MPI",
                      name_of(level))};
}

Communicator make_world(const transport::Job& job, const WorldOptions& options) {
  base::CoreOptions settings = agreed_options(job, options);
  const base::Log log(base::level_from(settings.log_level),
                      fmt::format("rank {} of {}, {}", job.rank(), job.size(), base::host_name()));
  if (!settings.cuda_aware) settings.cuda_aware = job.supports_gpu_memory();
  // TCP cannot send GPU memory.
  const bool may_use_tcp = settings.tcp && !settings.link && !*settings.cuda_aware;
  transport::Network network = transport::connect_ranks(job, job.all_true(may_use_tcp), log);
  if (settings.message_bytes == 0) settings.message_bytes = network.transport->best_message_bytes();
  auto runtime = make_runtime(job, options, std::move(settings), log, network);
  std::unique_ptr<transport::Transport> transport = std::move(network.transport);
  Rank node = job.node();
  const std::optional<base::EmulatedLink> link = runtime->options.link;
  const bool shares = runtime->options.shared_memory && !link;
  auto memory_factory =
      shares ? transport::make_process_memory_factory(runtime->options.shared_limit) : nullptr;
  // With an emulated link, each rank is a node of its own.
  if (link) {
    node = transport->rank();
    transport = make_emulated_link(std::move(transport), *link, std::make_shared<base::SteadyClock>());
  }
  auto state = std::make_shared<collectives::CommunicatorState>(std::move(runtime), std::move(transport));
  state->runtime().communicators->add(*state);
  state->lay_out(std::move(memory_factory), node);
  // Ranks that have woken each other by messages are often distributed unevenly over the processors.
  if (job.ranks_on_node() > 1) base::move_to_processor(static_cast<unsigned>(job.rank_on_node()));
  return Communicator(std::move(state));
}

}  // namespace tutti
