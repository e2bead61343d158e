#pragma once

#include <sys/wait.h>
#include <unistd.h>

#include <functional>
#include <vector>

#include "support/catch.hpp"
#include "transport/shared_memory.hpp"

/// Runs ranks as processes. The test forks, and the processes exchange set-up data through pipes.
namespace tutti::transport {

struct PipeEnds {
  PipeEnds() { REQUIRE(pipe(ends) == 0); }

  int ends[2]{};
};

/// Runs `body` on the ranks of a node. This process is rank 0, and child processes are the others. Returns
/// the number of children that failed.
inline int run_node(Rank ranks, const std::function<bool(const LocalRank&)>& body, bool& own) {
  std::vector<PipeEnds> up(static_cast<std::size_t>(ranks));
  std::vector<PipeEnds> down(static_cast<std::size_t>(ranks));
  const auto place_of = [&](Rank rank) {
    return LocalRank{
        .rank = rank, .ranks = ranks, .gather = [&, rank](const SetupRecord& mine) {
          std::vector<SetupRecord> all(static_cast<std::size_t>(ranks));
          const auto bytes = all.size() * sizeof(SetupRecord);
          const auto r = static_cast<std::size_t>(rank);
          if (rank != 0) {
            CHECK(write(up[r].ends[1], mine.data(), sizeof mine) == sizeof mine);
            std::size_t got = 0;
            while (got < bytes) {
              const auto n = read(down[r].ends[0], reinterpret_cast<char*>(all.data()) + got, bytes - got);
              if (n <= 0) _exit(9);
              got += static_cast<std::size_t>(n);
            }
            return all;
          }
          all[0] = mine;
          for (std::size_t other = 1; other < all.size(); ++other)
            CHECK(read(up[other].ends[0], all[other].data(), sizeof(SetupRecord)) == sizeof(SetupRecord));
          for (std::size_t other = 1; other < all.size(); ++other)
            CHECK(write(down[other].ends[1], all.data(), bytes) == static_cast<ssize_t>(bytes));
          return all;
        }};
  };
  std::vector<pid_t> children;
  for (Rank rank = 1; rank < ranks; ++rank) {
    const pid_t child = fork();
    if (child == 0) _exit(body(place_of(rank)) ? 0 : 1);
    children.push_back(child);
  }
  own = body(place_of(0));
  int failed = 0;
  for (const pid_t child : children) {
    int status = 0;
    waitpid(child, &status, 0);
    failed += status != 0 ? 1 : 0;
  }
  return failed;
}

}  // namespace tutti::transport
