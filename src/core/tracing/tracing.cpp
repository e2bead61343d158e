#include "tracing/tracing.hpp"

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdlib>
#include <filesystem>
#include <functional>
#include <mutex>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/host.hpp"
#include "base/json.hpp"
#include "base/random.hpp"
#include "net/addresses.hpp"
#include "net/handshake.hpp"
#include "tracing/trace_writer.hpp"
#include "tutti/launcher.hpp"

namespace tutti::tracing {
namespace {

using base::Trace;
using net::Contact;

std::atomic<TraceWriter*> writer_of_process = nullptr;
/// Held while a writer is created, but never during a collective.
std::mutex creation_mutex;

/// Null without a trace, and in a forked child, which lacks the thread.
TraceWriter* active_writer() {
  TraceWriter* const writer = writer_of_process;
  return writer != nullptr && !writer->process().is_inherited() ? writer : nullptr;
}

void finish_at_exit(int status, void*) {
  TraceWriter* const writer = active_writer();
  if (writer == nullptr) return;
  writer->record_end("tutti_exit", fmt::format(R"("status":{})", static_cast<std::uint8_t>(status)));
  writer->flush(true);
}

void activate(std::unique_ptr<TraceWriter> writer) {
  writer->start();
  // A forked child inherits the handler. Failing to register it loses only the last events.
  if (writer_of_process.exchange(writer.release()) == nullptr) on_exit(finish_at_exit, nullptr);
}

double seconds_since_1970() {
  return Seconds(std::chrono::system_clock::now().time_since_epoch()).count();
}

std::uint64_t random_id() {
  return transport::trace_id(std::hash<std::string>()(net::make_token()));
}

/// Returns the rank by which the trace names this process. If the group is only a part of the launcher's job,
/// that is the rank in the job, since other parts may write to the same file.
Rank name_of_rank(const bootstrap::Job& job, bool is_generation) {
  const Launcher launcher = find_launcher();
  return !is_generation && launcher.size > job.size() ? launcher.rank : job.rank();
}

/// The trace pid is rank + 1 in the first group of a file. Later groups reuse ranks, so they get random pids.
std::unique_ptr<TraceWriter> make_writer(const std::string& own_path, double start_date, Rank rank,
                                         bool is_first_group, const base::Log& log) {
  const auto process =
      is_first_group ? rank + 1 : static_cast<base::TraceProcess>(1'000'000 + random_id() % 999'000'000);
  const Seconds offset_by_date = Seconds(seconds_since_1970() - start_date) - Trace::now();
  return std::make_unique<TraceWriter>(own_path, start_date, process, rank, offset_by_date, log);
}

/// Makes this process write the file, unless it has a trace. Returns whether the file has no other events.
bool begin_trace(const std::string& path, Rank rank, const base::Log& log) {
  const std::scoped_lock lock(creation_mutex);
  if (active_writer() != nullptr) return false;
  const double now = seconds_since_1970();
  auto file = std::make_unique<TraceFile>(path, now);
  const bool is_new = file->start() == now;
  auto writer = make_writer(path, file->start(), rank, is_new, log);
  writer->use_file(std::move(file));
  activate(std::move(writer));
  return is_new;
}

/// Returns the address at which the other ranks reach this one. Empty if it has several, or is behind a NAT.
std::string own_address(const bootstrap::Job& job, const base::NetworkOptions& options) {
  const transport::ProcessWatch* const watch = job.any_watch();
  if (watch == nullptr || !options.address.empty()) return "";
  const std::vector<std::string>& hosts = watch->connector().contact(job.rank()).hosts;
  return hosts.size() == 1 ? hosts.front() : "";
}

/// Opens a port for the processes that have no trace yet, as long as `port` exists. Returns what they need to
/// know.
std::string invite(const bootstrap::Job& job, bool is_one_host, std::shared_ptr<void>& port,
                   const base::Log& log) {
  TraceWriter& writer = *active_writer();
  Contact contact = Contact::of_this_process();
  try {
    const auto options = base::NetworkOptions::from_environment();
    port = writer.listen(contact.listen(is_one_host ? "127.0.0.1" : own_address(job, options), options));
  } catch (const Error& error) {
    log(base::Level::warning,
        "cannot collect the trace: {}; each process that was given a file appends to it by itself",
        error.what());
  }
  return base::Json{{"start", writer.start_date()},
                    {"contact", contact.encode()},
                    {"token", writer.token()},
                    {"offset", writer.trace().offset().count()}}
      .dump();
}

/// Connects the processes that have no trace to the trace that `root` records. Collective.
void extend_trace(const bootstrap::Job& job, Rank root, const std::string& own_path, Rank rank,
                  bool is_first_group, const base::Log& log) {
  const Contact own = Contact::of_this_process();
  const bool is_one_host = job.all_true(job.broadcast(own.stack) == own.stack);
  const bool is_root = job.rank() == root;
  std::shared_ptr<void> port;
  const auto invitation =
      base::Json::parse(job.broadcast(is_root ? invite(job, is_one_host, port, log) : "", root));
  if (const std::scoped_lock lock(creation_mutex); active_writer() == nullptr) {
    auto writer = make_writer(own_path, invitation.at("start").get<double>(), rank, is_first_group, log);
    // The other ranks wait for this one meanwhile, under the timeout of the job.
    const Seconds limit = job.setup_timeout() > Seconds(0)
                              ? std::min(job.setup_timeout() / 2, bootstrap::own_connection_limit)
                              : bootstrap::own_connection_limit;
    const Contact collector = Contact::decode(invitation.at("contact").get<std::string>());
    const auto token = invitation.at("token").get<std::string>();
    if (collector.port != 0 && net::is_token(token))
      writer->use_collector(collector.addresses_for(own), token,
                            Seconds(invitation.at("offset").get<double>()), limit);
    activate(std::move(writer));
  }
  job.all_true(true);  // keeps the port open until all have connected
}

}  // namespace

bool is_active() {
  const TraceWriter* const writer = active_writer();
  return writer != nullptr && !writer->is_orphaned();
}

std::shared_ptr<const transport::TracedGroup> start(const bootstrap::Job& job, Rank root,
                                                    const std::string& path, bool is_generation,
                                                    const NetworkInfo& network, const base::Log& log) {
  const Rank rank = name_of_rank(job, is_generation);
  // The file may be opened much later, when the program has changed its working directory.
  std::error_code no_directory;
  const std::string absolute = path.empty() ? "" : std::filesystem::absolute(path, no_directory).string();
  const std::string& own_path = no_directory ? path : absolute;
  bool is_first_group = true;
  std::string error_message;
  try {
    if (job.rank() == root) is_first_group = begin_trace(own_path, rank, log);
  } catch (const Error& error) {
    error_message = fmt::format("{}; give --trace or TUTTI_TRACE another file", error.what());
    if (is_generation) log(base::Level::warning, "{}. The run continues without tracing", error_message);
  }
  if (!is_generation) job.throw_if_any_failed(error_message);
  if (is_generation && !job.all_true(error_message.empty())) return nullptr;
  if (!job.all_true(active_writer() != nullptr))
    extend_trace(job, root, own_path, rank, job.all_true(is_first_group), log);

  Trace& trace = active_writer()->trace();
  const auto [processes, id] = job.allgather_with_id(trace.process(), random_id());
  const std::string args = fmt::format(R"("group":{})", id);
  trace.add_metadata("tutti_group_created",
                     fmt::format(R"({},"transport":{},"interface":{})", args,
                                 base::Json(network.transport).dump(), base::Json(network.interface).dump()));
  // A program may end by _exit() after it has destroyed its group, as the children of Python's
  // multiprocessing do.
  return {new transport::TracedGroup{trace, id, 0, {processes.begin(), processes.end()}},
          [args](const transport::TracedGroup* group) {
            delete group;
            if (TraceWriter* const writer = active_writer())
              writer->record_end("tutti_group_destroyed", args);
            flush();
          }};
}

void flush() {
  if (TraceWriter* const writer = active_writer()) writer->flush(false);
}

}  // namespace tutti::tracing
