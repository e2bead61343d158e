// Tests the parts of a trace, and its use with join(); trace_test.py has the others.
#include "base/trace.hpp"

#include <fmt/format.h>
#include <sys/resource.h>

#include <algorithm>
#include <cmath>
#include <csignal>
#include <cstdlib>
#include <filesystem>
#include <map>
#include <string>

#include "base/file.hpp"
#include "base/json.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "tracing/clock_offset.hpp"
#include "tracing/trace_file.hpp"
#include "tracing/tracing.hpp"
#include "tutti/error.hpp"
#include "unit/core/session/processes.hpp"

using namespace tutti;
using base::Json;
using base::TraceCategory;
using tracing::ClockOffset;
using tracing::TraceFile;

namespace {

/// Returns "name@row start+duration" for each span of a file.
std::string spans_in(const std::string& path) {
  std::string all;
  for (const Json& event : Json::parse(*base::map_file(path))) {
    if (event.at("ph").get<std::string>() != "X") continue;
    all +=
        fmt::format("{}@{} {}+{}; ", event.at("name").get<std::string>(), event.at("tid").get<int>() % 1000,
                    event.at("ts").get<double>() / 1e6, event.at("dur").get<double>() / 1e6);
  }
  return all;
}

base::TraceBatch batch_with(std::string_view name) {
  base::Trace trace(1, 0, Seconds(0));
  trace.add({TraceCategory::step, name, Seconds(1), Seconds(2)});
  return trace.take();
}

}  // namespace

TEST_CASE("spans that overlap get different rows, and the clock is aligned") {
  const Folder folder;
  base::Trace trace(1, 0, Seconds(-100));
  trace.add({TraceCategory::phase, "a", Seconds(101), Seconds(103)});
  trace.add({TraceCategory::phase, "b", Seconds(102), Seconds(104)});
  trace.add({TraceCategory::phase, "c", Seconds(103), Seconds(105),
             R"("tensor":)" + base::json_string("\"\\\n\xff")});
  TraceFile(folder.path("new/trace.json"), 1.5).append(trace.take());
  CHECK(spans_in(folder.path("new/trace.json")) == "a@0 1+2; b@1 2+2; c@0 3+2; ");
}

TEST_CASE("the rank that starts a collective last is named when all have reported") {
  const Folder folder;
  const std::string path = folder.path("trace.json");
  TraceFile file(path, 1.5);
  for (const auto& [rank, start] : {std::pair(0, 2.0), {2, 5.0}, {1, 1.0}}) {
    CHECK(spans_in(path).empty());
    file.append(
        {"",
         {{.group = 7, .sequence = 3, .ranks = 3, .process = rank + 1, .rank = rank, .seconds = start},
          {.group = 8, .sequence = 3, .ranks = 4, .process = rank + 1, .rank = rank, .seconds = start}}});
  }
  CHECK(spans_in(path) == "rank 2 came last@0 1+4; ");
}

TEST_CASE(
    "no message arrives before it was sent, whatever the clocks say and whichever end is written first") {
  const Folder folder;
  const std::string path = folder.path("trace.json");
  const bool is_send_first = GENERATE(false, true);
  const double clock_error = GENERATE(0.0, -1.0, -4.0);
  base::Trace sender(1, 0, Seconds(0));
  base::Trace receiver(2, 1, Seconds(clock_error));
  sender.add_message(
      {.id = 7, .bytes = 1, .begin = Seconds(10), .end = Seconds(11), .peer = 2, .is_send = 1});
  receiver.add_message(
      {.id = 7, .bytes = 1, .begin = Seconds(9), .end = Seconds(12), .peer = 1, .is_send = 0});
  TraceFile file(path, 1.5);
  file.append((is_send_first ? sender : receiver).take());
  file.append((is_send_first ? receiver : sender).take());

  std::map<std::string, double> arrows;
  double corrected = 0;
  for (const Json& event : Json::parse(*base::map_file(path))) {
    const auto kind = event.at("ph").get<std::string>();
    if (kind == "s" || kind == "f") arrows[kind] = event.at("ts").get<double>() / 1e6;
    if (kind == "X" && event.at("args").contains("corrected_us"))
      corrected += event.at("args").at("corrected_us").get<double>() / 1e6;
  }
  const double backwards = std::max(0.0, -2 - clock_error);
  CHECK(arrows.at("s") < arrows.at("f"));
  CHECK(std::abs(corrected - backwards) < 1e-8);
  CHECK(std::abs(arrows.at("s") - (is_send_first ? 10 : 10 - backwards)) < 1e-8);
  CHECK(std::abs(arrows.at("f") - (12 + clock_error + (is_send_first ? backwards : 0))) < 1e-8);
}

TEST_CASE("processes of one trace append to its file, and another trace replaces it") {
  const Folder folder;
  const std::string path = folder.path("trace.json");
  TraceFile first(path, 1.5);
  first.append(batch_with("a"));
  TraceFile(path, 1.5).append(batch_with("b"));
  first.append(batch_with("c"));
  CHECK(spans_in(path) == "a@0 1+1; b@0 1+1; c@0 1+1; ");
  TraceFile(path, 2.5).append(batch_with("d"));
  CHECK(spans_in(path) == "d@0 1+1; ");
}

TEST_CASE("the next write removes a line that a killed process has cut") {
  const Folder folder;
  const std::string path = folder.path("trace.json");
  TraceFile file(path, 1.5);
  file.append(batch_with("a"));
  file.append(batch_with("b"));
  std::filesystem::resize_file(path, std::filesystem::file_size(path) - 20);
  file.append(batch_with("c"));
  CHECK(spans_in(path) == "a@0 1+1; c@0 1+1; ");
}

TEST_CASE("a trace stays valid when the disk is full") {
  const Folder folder;
  const std::string path = folder.path("trace.json");
  TraceFile file(path, 1.5);
  file.append(batch_with("a"));
  rlimit before{};
  getrlimit(RLIMIT_FSIZE, &before);
  const rlimit small{std::filesystem::file_size(path) + 20, before.rlim_max};
  const auto handler = std::signal(SIGXFSZ, SIG_IGN);
  std::string error;
  setrlimit(RLIMIT_FSIZE, &small);
  try {
    file.append(batch_with("b"));
  } catch (const SystemError& full) {
    error = full.what();
  }
  setrlimit(RLIMIT_FSIZE, &before);
  std::signal(SIGXFSZ, handler);
  CHECK_THAT(error, ContainsSubstring("cannot write the trace"));
  CHECK(spans_in(path) == "a@0 1+1; ");
}

TEST_CASE("a process that has joined a group never opens the file of a peer's trace", "[real-time]") {
  const Folder folder;
  const Rank asker = GENERATE(0, 1);
  const std::string path = folder.path("notes.txt");
  const auto failed = failed_processes(2, [&](Rank rank) {
    if (rank == asker) setenv("TUTTI_TRACE", path.c_str(), 1);  // NOLINT(concurrency-mt-unsafe): one thread
    Communicator group = join(in_folder(folder, rank, 2));
    if (rank == asker) {
      // On another host, the path may name a file of the user.
      std::filesystem::rename(path, folder.path("trace.json"));
      folder.write("notes.txt", "my thesis");
      group.barrier();
      _exit(0);
    }
    try {
      group.barrier();
      group.barrier();
    } catch (const PeerLostError&) {  // NOLINT(bugprone-empty-catch): the trace has an event for it
    }
    tracing::flush();
    return true;
  });
  CHECK(failed.empty());
  CHECK(*base::map_file(path) == "my thesis");
}

TEST_CASE("the offset of a clock follows its drift, but not a queue in one direction") {
  ClockOffset clock(Seconds(0));
  const auto round = [&](double offset, double there, double back) {
    clock.add_ping(Seconds(10), Seconds(10 + there + offset), Seconds(10 + there + back));
    clock.add_ping(Seconds(20), Seconds(20 + 3 * there + offset), Seconds(20 + 3 * there + back));
    return clock.end_round().count();
  };
  CHECK(round(1000, 1, 1) == 1000);
  CHECK_FALSE(clock.is_same_clock());
  CHECK(round(1000.5, 1, 1) == 1000.5);
  CHECK(round(1000.5, 50, 1) == 1000.5);
  CHECK(round(1004, 50, 1) == 1003);  // the nearest one that is possible

  ClockOffset same(Seconds(7));
  same.add_ping(Seconds(0), Seconds(8), Seconds(4));
  CHECK(same.end_round() == Seconds(7));
  CHECK(same.is_same_clock());
}
