#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <chrono>
#include <cstdio>
#include <exception>
#include <string>
#include <thread>
#include <vector>

#include "base/error.hpp"
#include "base/host.hpp"
#include "base/options.hpp"
#include "base/spelling.hpp"
#include "tools/command_line.hpp"
#include "tools/device.hpp"
#include "tutti/launcher.hpp"

namespace {

using namespace tutti;
using tools::Command;

constexpr std::array commands{
    Command{"train", "Train a built-in model with data-parallel SGD", tools::describe_train},
    Command{"status", "Show the workers of an elastic run, and whether the run is healthy",
            tools::describe_status},
    Command{"evaluate", "Score a trained model on data with labels", tools::describe_evaluate},
    Command{"predict", "Apply a trained model to new data", tools::describe_predict},
    Command{"export", "Save a trained model as a safetensors file, for PyTorch and NumPy",
            tools::describe_export},
    Command{"bench", "Benchmark collectives, network links or synthetic training steps",
            tools::describe_bench},
    Command{"tune", "Find the fastest algorithms for a set of nodes, and save them for later jobs",
            tools::describe_tune},
    Command{"report", "Create an HTML report from training runs, traces and benchmark results",
            tools::describe_report},
    Command{"registry", "Run a parameter server for independent training jobs", tools::describe_registry},
    Command{"feed", "Compute augmented images once for all training jobs on this node", tools::describe_feed},
    Command{"info", "Show the features of this build, and how the ranks are placed and connected",
            tools::describe_info},
    Command{"verify", "Verify the collective algorithms (default: 1 to 128 ranks)", tools::describe_verify},
    Command{"explain", "Show how a collective runs, or predict its time on a larger cluster",
            tools::describe_explain},
};

/// Throws UsageError for a TUTTI_ variable that is probably a typo.
void check_environment() {
  if (const std::string message = base::misspelled_variable(); !message.empty())
    throw tools::UsageError(message);
}

void require_written_output() {
  if (std::fflush(stdout) != 0)
    base::fail<SystemError>("cannot write to the standard output: {}", base::errno_text(errno));
  if (std::ferror(stdout) != 0) base::fail<SystemError>("cannot write to the standard output");
}

/// Prints an error. Mostly all ranks have the same one. Then only rank 0 prints it, because the launcher ends
/// the other ranks while they wait here, which takes up to two seconds. If `everywhere`, all ranks print
/// theirs at once.
int fail(int status, const std::exception& error, bool everywhere = false) {
  const tutti::Launcher launcher = tutti::find_launcher();
  const int rank = launcher.rank;
  if (everywhere || rank == 0) {
    fmt::print(stderr, "tutti: error: {}\n", tools::message_of(error));
    return status;
  }
  // Without mpirun, the others may live on. They threw this error together with rank 0.
  if (!launcher.offers_mpi && dynamic_cast<const tools::FailedRun*>(&error) != nullptr) return status;
  tools::accept_sigterm();
  std::this_thread::sleep_for(std::chrono::seconds(5));
  fmt::print(stderr, "tutti: error on rank {} ({}): {}\n", rank, base::host_name(), tools::message_of(error));
  return status;
}

}  // namespace

int main(int argc, char* argv[]) {
  try {
    const std::function<int()> run = tools::parse_command_line(commands, argc, argv);
    check_environment();
    const int status = run();
    // Another status says more, for example that a signal has stopped the run after its terminal was closed.
    if (status == 0) require_written_output();
    return status;
  } catch (const tools::FailedRun& error) {
    return fail(tools::FailedRun::status, error);
  } catch (const tools::NoDevice& error) {
    return fail(2, error);
  } catch (const InvalidArgument& error) {  // an option, a variable, or a file that they name
    return fail(2, error);
  } catch (const std::exception& error) {
    return dynamic_cast<const base::Agreed*>(&error) != nullptr ? fail(2, error) : fail(1, error, true);
  }
}
