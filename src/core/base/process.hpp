#pragma once

#include <sys/types.h>

#include <filesystem>
#include <string>
#include <string_view>
#include <vector>

namespace tutti::base {

/// What /proc says about a process of this machine.
struct Process {
  pid_t id = 0;  ///< 0 if the process does not exist, or is hidden
  pid_t parent = 0;
  std::string name = {};       ///< of its program; at most 15 characters
  dev_t terminal = 0;          ///< its controlling terminal; 0 if it has none
  bool is_foreground = false;  ///< whether it belongs to the foreground job of that terminal

  static Process with_id(pid_t id);
  static Process self();

  /// Returns the path of an entry such as "fd/1".
  std::filesystem::path entry(const char* file) const;
  /// Returns the target of such an entry; empty if the process belongs to another user.
  std::filesystem::path target_of(const char* link) const;
  /// Returns its command line, beginning with the program.
  std::vector<std::string> arguments() const;
  /// Returns the entries NAME=VALUE with which it was started.
  std::vector<std::string> environment() const;
  /// Whether one of its threads has this name.
  bool has_thread(std::string_view thread_name) const;

  /// Whether it is the mpirun that the user has started.
  bool is_mpirun() const;
  /// Whether it belongs to Hydra, the launcher of MPICH and Intel MPI, and starts the ranks of one host.
  bool is_hydra_proxy() const;
  /// Whether it is a part of any MPI library's launcher.
  bool is_mpi_launcher() const;
};

}  // namespace tutti::base
