#pragma once

#include <sys/wait.h>
#include <unistd.h>

#include <chrono>
#include <filesystem>
#include <functional>
#include <sstream>
#include <string>
#include <thread>
#include <vector>

#include "base/error.hpp"
#include "support/folder.hpp"
#include "tutti/join.hpp"

/// Groups of processes without MPI, for tests. The test forks them; a folder is their store.
namespace tutti {

/// Returns the place of a process in a group that uses the files of a folder as its store.
inline Rendezvous in_folder(const Folder& folder, Rank rank, Rank size) {
  return {.rank = rank,
          .size = size,
          .put =
              [&folder](const std::string& key, const std::string& value) {
                std::filesystem::rename(folder.write(key + ".new", value), folder.path(key));
              },
          .get =
              [&folder](const std::string& key) {
                while (!std::filesystem::exists(folder.path(key)))
                  std::this_thread::sleep_for(std::chrono::milliseconds(1));
                std::ostringstream value;
                value << std::ifstream(folder.path(key)).rdbuf();
                return value.str();
              }};
}

/// Runs `body` in so many processes, and returns the ranks for which it returned false or threw.
inline std::vector<Rank> failed_processes(Rank size, const std::function<bool(Rank)>& body) {
  std::vector<pid_t> children;
  for (Rank rank = 0; rank < size; ++rank) {
    children.push_back(fork());
    if (children.back() != 0) continue;
    alarm(600);
    try {
      _exit(body(rank) ? 0 : 1);
    } catch (const std::exception& error) {
      fmt::print(stderr, "rank {}: {}\n", rank, error.what());
      _exit(2);
    }
  }
  std::vector<Rank> failed;
  for (Rank rank = 0; rank < size; ++rank) {
    int status = 0;
    waitpid(children[static_cast<std::size_t>(rank)], &status, 0);
    if (status != 0) failed.push_back(rank);
  }
  return failed;
}

/// Whether an allreduce gives the right sum.
inline bool adds_up(Communicator& group, std::size_t count) {
  std::vector<float> values(count, static_cast<float>(group.rank() + 1));
  group.allreduce(values, Op::sum);
  const auto size = static_cast<float>(group.size());
  return values == std::vector<float>(count, size * (size + 1) / 2);
}

}  // namespace tutti
