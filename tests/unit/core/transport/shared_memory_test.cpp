// Tests shared memory between processes that this test forks.
#include "transport/shared_memory.hpp"

#include <fcntl.h>
#include <fmt/format.h>
#include <poll.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cstring>
#include <functional>
#include <string>
#include <vector>

#include "fork_node.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "transport/descriptor.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::transport;

TEST_CASE("processes share memory that is zeroed and has no name in the file system", "[real-time]") {
  // A rank that gets a wrong process ID is in the same position as one in another PID namespace.
  const Rank first_without_proc = GENERATE(1, 3, 4);
  bool own = false;
  const int failed = run_node(
      4,
      [&](const LocalRank& place) {
        LocalRank misled = place;
        misled.gather = [&](const SetupRecord& mine) {
          std::vector<SetupRecord> all = place.gather(mine);
          if (all[0][0] == '+' && place.rank >= first_without_proc) std::strchr(all[0].data(), ' ')[1] = '-';
          return all;
        };
        const auto memory = make_process_memory_factory(0)->allocate(misled, 8192, 0);
        auto* const words = reinterpret_cast<volatile std::uint64_t*>(memory->data());
        bool good = memory->bytes() == 4 * 8192;
        for (std::size_t i = 0; i < memory->bytes() / 8; ++i) good = good && words[i] == 0;
        place.gather(SetupRecord{});
        words[static_cast<std::size_t>(place.rank) * 1024] = 100 + static_cast<std::uint64_t>(place.rank);
        place.gather(SetupRecord{});
        for (std::uint64_t r = 0; r < 4; ++r) good = good && words[r * 1024] == 100 + r;
        place.gather(SetupRecord{});
        return good;
      },
      own);
  CHECK(own);
  CHECK(failed == 0);
}

TEST_CASE("if there is too little memory, the error on every rank contains the required bytes",
          "[real-time]") {
  bool own = false;
  const int failed = run_node(
      3,
      [](const LocalRank& place) {
        try {
          make_process_memory_factory(20'000)->allocate(place, 8192, 0);
        } catch (const SystemError& error) {
          const std::string text = error.what();
          return text.find("24576 bytes") != text.npos && text.find("20000") != text.npos;
        }
        return false;
      },
      own);
  CHECK(own);
  CHECK(failed == 0);
}

TEST_CASE("a peer that claims to be rank 0 of the node gets no other file or memory opened", "[real-time]") {
  constexpr std::size_t part_bytes = 4096;
  const std::string content(2 * part_bytes, 'x');
  const Folder folder;
  const Descriptor notes(open(folder.write("notes", content).c_str(), O_RDWR | O_CLOEXEC));
  const Descriptor of_other_job = create_memory(content.size());
  REQUIRE(write(of_other_job.number(), content.data(), content.size()) == std::ssize(content));
  const DescriptorServer feed(fmt::format("tutti-feed-{}", getpid()));
  const std::string guessed = "tutti-" + std::string(32, '0');
  for (const std::string& offer :
       {fmt::format("{} {} {}", guessed, getpid(), notes.number()),
        fmt::format("{} self ../root{}", guessed, folder.path("notes")),
        fmt::format("{} {} {}", guessed, getpid(), of_other_job.number()),
        fmt::format("tutti {} {}", getpid(), of_other_job.number()), fmt::format("{} 1 1", feed.name())}) {
    INFO(offer);
    int gathers = 0;
    const LocalRank place{.rank = 1, .ranks = 2, .gather = [&](const SetupRecord& own) {
                            SetupRecord of_peer{};
                            if (++gathers == 1) ("+" + offer).copy(of_peer.data(), of_peer.size() - 1);
                            return std::vector{of_peer, own};
                          }};
    CHECK_THROWS_WITH(make_process_memory_factory(0)->allocate(place, part_bytes, 0),
                      ContainsSubstring("cannot open the shared memory of rank 0"));
  }
  for (const Descriptor* const file : {&notes, &of_other_job}) {
    std::string found(content.size(), '\0');
    CHECK(pread(file->number(), found.data(), found.size(), 0) == std::ssize(found));
    CHECK(found == content);
  }
  pollfd called{feed.socket().number(), POLLIN, 0};
  CHECK(poll(&called, 1, 0) == 0);
  const Descriptor offered = create_memory(part_bytes, 0, guessed);
  CHECK(open_memory(getpid(), offered.number(), guessed));
}

TEST_CASE("the end of another process is detected", "[real-time]") {
  bool own = false;
  const int failed = run_node(
      3,
      [](const LocalRank& place) {
        const ProcessMonitor watch(place);
        if (place.rank == 2) return true;
        const auto is_last = [](Rank rank) { return rank == 2; };
        for (int i = 0; i < 2000 && !watch.ended_rank(is_last); ++i) usleep(1000);
        return watch.ended_rank(is_last) == Rank{2};
      },
      own);
  CHECK(own);
  CHECK(failed == 0);
}

TEST_CASE("on a large node, the end of any process is detected, whether or not its parent has waited for it",
          "[real-time]") {
  constexpr Rank ranks = 30;
  const pid_t child = fork();
  if (child == 0) _exit(0);
  for (const int flags : {WEXITED | WNOWAIT, WEXITED}) {
    siginfo_t status{};
    REQUIRE(waitid(P_PID, static_cast<id_t>(child), &status, flags) == 0);
    for (Rank ended = 1; ended < ranks; ++ended) {
      // The lower ranks have ended too, but after they had done their part.
      const auto gather = [&](const SetupRecord& own) {
        std::vector<SetupRecord> all;
        for (Rank rank = 0; rank < ranks; ++rank)
          fmt::format_to(all.emplace_back().data(), "{}{}", rank <= ended ? child : 1,
                         std::strchr(own.data(), ' '));
        return all;
      };
      const ProcessMonitor monitor({.rank = 0, .ranks = ranks, .gather = gather});
      std::optional<Rank> found;
      for (Rank call = 0; call < ranks && !found; ++call)
        found = monitor.ended_rank([&](Rank rank) { return rank >= ended; });
      CHECK(found == ended);
    }
  }
}

TEST_CASE("a descriptor is sent only to a process that knows the name of the server", "[real-time]") {
  const DescriptorServer server;
  CHECK_FALSE(connect_to(server.name() + "x"));
  const Descriptor connection = connect_to(server.name());
  REQUIRE(connection);
  PipeEnds pipe;
  server.serve(pipe.ends[0], 1);
  const Descriptor received = receive_from(connection);
  REQUIRE(received);
  CHECK(write(pipe.ends[1], "x", 1) == 1);
  char byte = 0;
  CHECK(read(received.number(), &byte, 1) == 1);
  CHECK(byte == 'x');
}
