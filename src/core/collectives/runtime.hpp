#pragma once

#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include "base/log.hpp"
#include "base/options.hpp"
#include "base/wait.hpp"
#include "collectives/devices.hpp"
#include "collectives/progress_engine.hpp"
#include "collectives/thresholds.hpp"
#include "collectives/tuning_profile.hpp"
#include "schedule/cost.hpp"
#include "tutti/network.hpp"

namespace tutti::collectives {

class CommunicatorState;

/// Lists the communicators that the program has created and not yet destroyed. Internal ones, such as those
/// of the hierarchical backend, are not listed: they end together with the communicator that they belong to.
/// Thread-safe.
class OpenCommunicators {
 public:
  void add(CommunicatorState& state);
  void remove(CommunicatorState& state);
  /// Ends all of them; see CommunicatorState::end().
  void end_all();

 private:
  std::mutex mutex_;
  std::vector<CommunicatorState*> open_;
};

/// Objects and settings that all communicators of a session share.
struct Runtime {
  base::CoreOptions options;
  std::shared_ptr<ProgressEngine> progress;
  /// The only thread that may call tutti, if MPI was initialized for one thread. By default every thread may.
  std::thread::id only_thread = {};
  base::Log log{base::Level::warning, "tutti"};
  std::shared_ptr<const TuningProfile> profile = {};  ///< null if there is no tuning profile
  /// Cost of messages between nodes, measured when the session started. Empty if the tuning profile contains
  /// it.
  std::optional<schedule::LinkCost> remote_link = {};
  NetworkInfo network = {};                         ///< of the communicator of all ranks
  bool uses_mpi = false;                            ///< whether any of its messages go by MPI
  unsigned processors = base::usable_processors();  ///< number that the ranks of this node may use together
  SizeThresholds thresholds = SizeThresholds::for_this_processor();
  std::shared_ptr<Devices> devices = {};           ///< null if there is no GPU
  std::string no_devices = "none was looked for";  ///< why there is none, for error messages
  std::shared_ptr<OpenCommunicators> communicators = std::make_shared<OpenCommunicators>();
};

}  // namespace tutti::collectives
