#pragma once

#include <exception>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "base/options.hpp"
#include "base/wait.hpp"
#include "collectives/devices.hpp"
#include "collectives/thresholds.hpp"
#include "collectives/tuning_profile.hpp"
#include "support/faulty.hpp"
#include "support/loopback.hpp"
#include "tutti/communicator.hpp"

namespace tutti {

/// Options of in-process ranks.
struct LocalOptions {
  base::CoreOptions core = {};
  Protocol protocol = Protocol::eager;
  /// Ranks are connected by TCP instead of the loopback transport. If `nodes` is set, only those of different
  /// nodes are.
  bool tcp = false;
  bool shared_memory = false;  ///< ranks share memory like processes of one node
  collectives::SizeThresholds thresholds = collectives::SizeThresholds::for_this_processor();
  std::vector<std::int32_t> nodes = {};             ///< the node of each rank; empty: one node
  unsigned processors = base::usable_processors();  ///< number of CPU cores of each simulated node
  bool background_thread = false;               ///< a thread of each rank advances asynchronous operations
  std::optional<base::EmulatedLink> link = {};  ///< emulated link of every rank
  FaultPlan faults = {};                        ///< faults on every rank
  std::shared_ptr<const collectives::TuningProfile> profile = {};
  std::function<std::shared_ptr<collectives::Devices>(Rank rank)> devices =
      {};                                 ///< devices of each rank; null: none
  std::vector<std::int32_t> sites = {};   ///< the site of each rank; empty: one site
  SendObserver on_send = {};              ///< for the loopback transport
  std::vector<std::int32_t> caches = {};  ///< the L3 cache of each rank; empty: unknown
  bool is_encrypted = false;              ///< only sets Runtime::is_encrypted
};

/// The thresholds of all kinds of processors, and small ones with which short calls use every method.
std::vector<collectives::SizeThresholds> all_thresholds();

/// Runs `body` on `ranks` ranks. Each rank is a thread of this process, and its communicator uses the
/// loopback transport. Returns when all ranks have ended.
/// If a rank throws, operations of the others fail with PeerLostError. The function then throws an Error with
/// the messages of all ranks.
void run_local(Rank ranks, const LocalOptions& options, const std::function<void(Communicator&)>& body);

/// Runs `body` like run_local(), but returns the exception of each rank, or null. It is for
/// tests of failures.
std::vector<std::exception_ptr> run_local_catching(Rank ranks, const LocalOptions& options,
                                                   const std::function<void(Communicator&)>& body);

/// Does the same, and returns the error message of each rank, or "".
std::vector<std::string> local_errors(Rank ranks, const LocalOptions& options,
                                      const std::function<void(Communicator&)>& body);

/// The message of an error that a rank has thrown, or "nothing".
std::string text_of(const std::exception_ptr& error);

}  // namespace tutti
