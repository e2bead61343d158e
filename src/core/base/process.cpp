#include "base/process.hpp"

#include <fmt/format.h>

#include <fstream>
#include <sstream>

namespace tutti::base {
namespace {

std::vector<std::string> strings_in(const std::filesystem::path& path) {
  std::ifstream file(path);
  std::vector<std::string> all;
  for (std::string text; std::getline(file, text, '\0');) all.push_back(text);
  return all;
}

}  // namespace

Process Process::with_id(pid_t id) {
  // The line is "ID (NAME) STATE PARENT GROUP SESSION TERMINAL FOREGROUND_GROUP …"; a name may contain ')'.
  Process process{.id = id};
  std::string line;
  std::getline(std::ifstream(process.entry("stat")), line);
  const std::size_t open = line.find('(');
  const std::size_t close = line.rfind(')');
  if (open == std::string::npos || close == std::string::npos) return {};
  process.name = line.substr(open + 1, close - open - 1);
  char state = 0;
  pid_t group = 0;
  pid_t session = 0;
  pid_t foreground = 0;
  std::istringstream(line.substr(close + 1)) >> state >> process.parent >> group >> session >>
      process.terminal >> foreground;
  process.is_foreground = group == foreground;
  return process;
}

Process Process::self() {
  // /proc may belong to another PID namespace, in which getpid() names another process.
  std::error_code ignored;
  pid_t id = 0;
  std::istringstream(std::filesystem::read_symlink("/proc/self", ignored).string()) >> id;
  return with_id(id);
}

std::filesystem::path Process::entry(const char* file) const {
  return fmt::format("/proc/{}/{}", id, file);
}

std::filesystem::path Process::target_of(const char* link) const {
  std::error_code ignored;
  return std::filesystem::read_symlink(entry(link), ignored);
}

std::vector<std::string> Process::arguments() const {
  return strings_in(entry("cmdline"));
}

std::vector<std::string> Process::environment() const {
  return strings_in(entry("environ"));
}

bool Process::has_thread(std::string_view thread_name) const {
  std::error_code error;
  for (std::filesystem::directory_iterator thread(entry("task"), error), end; !error && thread != end;
       thread.increment(error)) {
    std::string line;
    if (std::getline(std::ifstream(thread->path() / "comm"), line) && line == thread_name) return true;
  }
  return false;
}

bool Process::is_mpirun() const {
  return name.starts_with("mpirun") || name.starts_with("mpiexec") || name == "orterun" ||
         name == "prterun" || name == "prte";
}

bool Process::is_hydra_proxy() const {
  return name.starts_with("hydra");
}

bool Process::is_mpi_launcher() const {
  return is_mpirun() || is_hydra_proxy() || name == "orted" || name == "prted";
}

}  // namespace tutti::base
