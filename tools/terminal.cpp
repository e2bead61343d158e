// isatty() alone does not tell whether a person sees the output. Open MPI and `srun --unbuffered` give each
// rank a pseudo-terminal, even if their own output goes to a file. MPICH gives it a pipe, even if its own
// goes to a terminal. So this file follows the output up through the parent processes.
#include "tools/terminal.hpp"

#include <fcntl.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <filesystem>
#include <string>
#include <vector>

#include "base/options.hpp"
#include "base/process.hpp"
#include "tutti/launcher.hpp"

namespace tutti::tools {
namespace {

using base::Process;

bool has_open(const Process& process, const std::filesystem::path& target) {
  std::error_code error;
  for (std::filesystem::directory_iterator at(process.entry("fd"), error), end; at != end;
       at.increment(error)) {
    if (std::filesystem::read_symlink(at->path(), error) == target) return true;
  }
  return false;
}

/// Whether mpirun labels each piece of output, or copies it to files.
bool changes_output(const Process& mpirun, const Process& self) {
  for (const char* name :
       {"OMPI_MCA_orte_tag_output", "OMPI_MCA_orte_timestamp_output", "OMPI_MCA_orte_output_filename"}) {
    if (base::environment(name)) return true;
  }
  std::vector<std::string> options = mpirun.arguments();
  options.resize(options.size() - std::min(options.size(), self.arguments().size()));
  return std::ranges::any_of(options, [](std::string_view option) {
    if (!option.starts_with('-')) return false;
    option.remove_prefix(std::min(option.find_first_not_of('-'), option.size()));
    return option == "l" || option == "output" || option == "tag-output" || option == "timestamp-output" ||
           option.starts_with("output-file") || option.starts_with("prepend-") ||
           option.starts_with("outfile") || option.starts_with("xml");
  });
}

/// Returns the mpirun that copies the output of this process to its own, unchanged. Its id is 0 if there is
/// none.
Process forwarding_mpirun(const Process& self) {
  const std::filesystem::path output = self.target_of("fd/1");
  Process reader = Process::with_id(self.parent);
  while (reader.id != 0 && reader.target_of("fd/1") == output) reader = Process::with_id(reader.parent);
  // A script between the launcher and this process may have redirected the output.
  const bool is_forwarded = reader.is_hydra_proxy() ? has_open(reader, output) : isatty(STDOUT_FILENO) != 0;
  while (reader.is_hydra_proxy()) reader = Process::with_id(reader.parent);
  return is_forwarded && reader.is_mpirun() && !changes_output(reader, self) ? reader : Process{};
}

/// Opens the standard output of a process, if that is a terminal.
transport::Descriptor open_terminal(const Process& process) {
  const std::string device = process.target_of("fd/1").string();
  if (!device.starts_with("/dev/pts/") && !device.starts_with("/dev/tty")) return {};
  // After su or sudo, a process may use the terminal that it has inherited, but not open it again.
  return transport::Descriptor(process.id == Process::self().id
                                   ? fcntl(STDOUT_FILENO, F_DUPFD_CLOEXEC, 0)
                                   : open(process.entry("fd/1").c_str(), O_WRONLY | O_NOCTTY | O_CLOEXEC));
}

}  // namespace

StandardOutput::StandardOutput() {
  const std::string type = base::environment("TERM").value_or("");
  if (type.empty() || type == "dumb") return;
  const Process self = Process::self();
  const Process mpirun = forwarding_mpirun(self);
  Process writer = mpirun.id != 0 ? mpirun : self;
  terminal_ = open_terminal(writer);

  struct stat status {};

  if (!terminal_ || fstat(terminal_.number(), &status) != 0) return;
  // run-mpi and torchrun start their children in sessions of their own, which have no controlling terminal.
  while (writer.id != 0 && writer.terminal != status.st_rdev) writer = Process::with_id(writer.parent);
  job_ = writer.id;
  // The pseudo-terminals of launchers control no process, unlike that of a user.
  const bool may_be_of_launcher =
      base::environment("SLURM_STEP_ID") || (find_launcher().offers_mpi && mpirun.id == 0);
  if (job_ == 0 && may_be_of_launcher) terminal_ = {};
}

void StandardOutput::write(std::string_view text) {
  std::fwrite(text.data(), 1, text.size(), stdout);
  std::fflush(stdout);
}

std::size_t StandardOutput::columns() const {
  winsize size{};
  if (!terminal_ || ioctl(terminal_.number(), TIOCGWINSZ, &size) != 0) return 0;
  if (job_ != 0 && !Process::with_id(job_).is_foreground) return 0;
  return size.ws_col > 0 ? size.ws_col : 80;  // a serial console does not know its size
}

}  // namespace tutti::tools
