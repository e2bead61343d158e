#include "session/tracing.hpp"

#include <atomic>
#include <chrono>
#include <cstdlib>
#include <filesystem>
#include <functional>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/host.hpp"
#include "base/json.hpp"
#include "base/random.hpp"
#include "session/trace_writer.hpp"
#include "transport/addresses.hpp"

namespace tutti::tracing {
namespace {

using base::Trace;
using transport::Contact;

std::atomic<TraceWriter*> writer_of_process = nullptr;

/// Null without a trace, and in a forked child, which lacks the thread.
TraceWriter* active_writer() {
  TraceWriter* const writer = writer_of_process;
  return writer != nullptr && !writer->process().is_inherited() ? writer : nullptr;
}

TraceWriter* activate(std::unique_ptr<TraceWriter> writer) {
  writer->start();
  // A forked child inherits the handler. Failing to register it loses only the last events.
  if (writer_of_process.exchange(writer.get()) == nullptr)
    static_cast<void>(std::atexit([] {
      if (TraceWriter* const last = active_writer()) last->flush(true);
    }));
  return writer.release();
}

double seconds_since_1970() {
  return Seconds(std::chrono::system_clock::now().time_since_epoch()).count();
}

std::uint64_t random_id() {
  return transport::trace_id(std::hash<std::string>()(transport::make_token()));
}

TraceWriter* begin_trace(const std::string& path, Rank rank, const base::Log& log) {
  std::error_code ignored;  // TraceFile reports it
  const TraceIdentity identity{std::filesystem::absolute(path, ignored),
                               transport::make_token().substr(0, 16), seconds_since_1970()};
  auto writer = std::make_unique<TraceWriter>(identity, rank + 1, rank, -Trace::now(), log);
  writer->use_file(std::make_unique<TraceFile>(identity.path, identity.id));
  return activate(std::move(writer));
}

/// Opens a port for the processes that have no trace yet, and returns what they need to know.
std::string invite(TraceWriter& writer, bool is_one_host, const base::Log& log) {
  Contact contact = Contact::of_this_process();
  try {
    writer.listen(contact.listen(is_one_host ? "127.0.0.1" : "", base::NetworkOptions::from_environment()));
  } catch (const Error& error) {
    log(base::Level::warning, "cannot collect the trace: {}; each process appends to the file by itself",
        error.what());
  }
  const TraceIdentity& identity = writer.identity();
  return base::Json{{"id", identity.id},
                    {"start of time", identity.start_of_time},
                    {"contact", contact.encode()},
                    {"token", writer.token()},
                    {"offset", writer.trace().offset().count()}}
      .dump();
}

TraceWriter* accept(const base::Json& invitation, const std::string& path, base::TraceProcess process,
                    Rank rank, const base::Log& log) {
  const TraceIdentity identity{path, invitation.at("id").get<std::string>(),
                               invitation.at("start of time").get<double>()};
  const Seconds offset_by_date = Seconds(seconds_since_1970() - identity.start_of_time) - Trace::now();
  auto writer = std::make_unique<TraceWriter>(identity, process, rank, offset_by_date, log);
  if (const Contact collector = Contact::decode(invitation.at("contact").get<std::string>());
      collector.port != 0)
    writer->use_collector(collector.addresses_for(Contact::of_this_process()),
                          invitation.at("token").get<std::string>(),
                          Seconds(invitation.at("offset").get<double>()));
  return activate(std::move(writer));
}

/// Connects the processes that have no trace to that of `root`. Collective.
void extend_trace(const transport::Job& job, Rank root, bool has_just_begun, const base::Log& log) {
  const std::string stack = Contact::of_this_process().stack;
  const bool is_one_host = job.all_true(job.broadcast(stack) == stack);
  TraceWriter* const collector = job.rank() == root ? active_writer() : nullptr;
  const std::shared_ptr<void> closes_port(nullptr, [collector](void*) {
    if (collector != nullptr) collector->listen({});
  });
  const std::string invitation =
      job.broadcast(collector != nullptr ? invite(*collector, is_one_host, log) : "", root);
  const std::string path = job.broadcast(collector != nullptr ? collector->identity().path : "", root);
  // A process that joins later may have the rank of an earlier one.
  const auto process = static_cast<base::TraceProcess>(
      has_just_begun ? job.rank() + 1 : 1'000'000 + random_id() % 999'000'000);
  if (!is_active()) accept(base::Json::parse(invitation), path, process, job.rank(), log);
  job.all_true(true);
}

}  // namespace

bool is_active() {
  return active_writer() != nullptr;
}

std::shared_ptr<const transport::TracedGroup> start(const transport::Job& job, Rank root,
                                                    const std::string& path, const base::Log& log) {
  const bool begins = job.all_true(!is_active());
  std::string complaint;
  try {
    if (begins && job.rank() == root) begin_trace(path, root, log);
  } catch (const Error& error) {
    complaint = fmt::format("{}; give --trace or TUTTI_TRACE another file", error.what());
  }
  if (begins) job.throw_if_any_failed(complaint);
  if (!job.all_true(is_active())) extend_trace(job, root, begins, log);

  Trace& trace = active_writer()->trace();
  // An allgather: the last value is the ID of the group, and the smallest proposal wins.
  std::vector<std::int64_t> values(static_cast<std::size_t>(job.size()) + 1, INT64_MAX);
  values[static_cast<std::size_t>(job.rank())] = trace.process();
  values.back() = static_cast<std::int64_t>(random_id());
  job.minimize(values);
  const auto id = static_cast<std::uint64_t>(values.back());
  values.pop_back();
  // A program may end by _exit() after it has destroyed its group, as the children of Python's
  // multiprocessing do.
  return {new transport::TracedGroup{trace, id, 0, {values.begin(), values.end()}},
          [](const transport::TracedGroup* group) {
            delete group;
            flush();
          }};
}

void flush() {
  if (TraceWriter* const writer = active_writer()) writer->flush(false);
}

}  // namespace tutti::tracing
