#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "tutti/communicator.hpp"
#include "tutti/export.hpp"
#include "tutti/join.hpp"

/// Initialization and shutdown. A Session is the first object that a program creates:
///
///     int main(int argc, char* argv[]) {
///       tutti::Session session(&argc, &argv);
///       tutti::Communicator& world = session.world();
///       std::printf("rank %d of %d\n", world.rank(), world.size());
///     }
namespace tutti {

/// How the session uses MPI and threads, as determined at startup.
struct SessionInfo {
  std::string mpi_library;       ///< first line of MPI_Get_library_version, or "none" without MPI
  std::string thread_level;      ///< provided by MPI: "single", "funneled", "serialized" or "multiple"
  bool initialized_mpi = false;  ///< true if this session initialized MPI; it then also finalizes it
  /// Whether a background thread advances asynchronous operations. If not, they advance only inside tutti
  /// calls.
  bool background_progress = false;
  std::string progress_reason;  ///< a human-readable reason for the value of background_progress
};

/// Settings of a session. They override the corresponding environment variables.
struct SessionOptions {
  /// Emulates a slower network, as TUTTI_EMULATE_LINK does. The format is
  /// RATE[,DELAY][,jitter=TIME][,burst=BYTES][,seed=NUMBER], where RATE is the bandwidth, for example
  /// "100mbit,1ms". Every rank then acts as a separate node behind such a link. If empty, the network is used
  /// as it is.
  std::string emulate_link = {};
  /// If true, algorithms are selected by the tuning profile that `tutti tune` wrote, if there is one;
  /// TUTTI_TUNING_FILE names its file. If false, only the built-in cost model selects them.
  bool use_tuning_profile = true;
  /// Runs tutti on a subset of the processes, in a program that has initialized MPI. Pass MPI_Comm_c2f(comm)
  /// of an intracommunicator, which then replaces MPI_COMM_WORLD. Only the processes of `comm` create the
  /// session, and they keep their ranks. The program may keep using `comm`, or free it.
  std::optional<int> mpi_communicator = {};
  /// If true, a session that initializes MPI asks for MPI_THREAD_MULTIPLE instead of MPI_THREAD_SERIALIZED.
  /// The program may then call MPI too, and pass the session to join().
  bool shares_mpi = false;
  /// The number of threads with which this process computes, or 0 if unknown. tutti uses the number only to
  /// warn if the launcher has given the process too few cores.
  int compute_threads = 0;
  /// How long to wait for the other processes to create their sessions, in seconds. Nothing can interrupt
  /// MPI_Init, so a timeout there ends the process with status 1. If 0, MPI_Init has no time limit, and a
  /// start without MPI waits for TUTTI_TIMEOUT seconds, or for five minutes if that variable is not set.
  double start_timeout = 0;
  /// As JoinOptions::on_wait. It is called only in a start without MPI.
  std::function<void()> on_wait = {};
};

/// Owns tutti's state in one process. All processes of the job create it together. A process can have one
/// session at a time.
///
/// Processes started by `mpirun`, or by `srun --mpi`, communicate over MPI. If the program has not
/// initialized MPI, the session initializes it with MPI_THREAD_SERIALIZED and finalizes it in the destructor.
/// The program must then not call MPI itself, unless it has set SessionOptions::shares_mpi.
///
/// A program that calls MPI must initialize it before it creates the session. MPI_THREAD_MULTIPLE is best:
/// with a lower thread level, asynchronous operations make progress only while the program calls tutti.
///
/// Under a plain `srun`, and under launchers that set the variables RANK, WORLD_SIZE, MASTER_ADDR and
/// MASTER_PORT, such as torchrun, the processes use shared memory and TCP. A process that was started alone
/// is the only rank.
class TUTTI_API Session {
 public:
  /// Collective over all processes, and blocking. `argc` and `argv` are passed to MPI_Init_thread. The
  /// TUTTI_* environment variables are read here, and never again.
  ///
  /// Throws InvalidArgument on every rank if an option is invalid on any rank. Also throws it if the launcher
  /// started more processes than MPI reports: then the program was built with another MPI library.
  Session(int* argc, char*** argv, const SessionOptions& options = {});

  /// The same, for programs without access to their command line.
  explicit Session(const SessionOptions& options = {}) : Session(nullptr, nullptr, options) {}

  Session(const Session&) = delete;
  Session& operator=(const Session&) = delete;
  /// Collective if the session initialized MPI, like MPI_Finalize. If only some ranks are unwinding from an
  /// exception, it gives up after two seconds, so that the launcher can terminate the job.
  ~Session();

  /// The communicator of all ranks of the job. With MPI it is a duplicate of MPI_COMM_WORLD, so its messages
  /// cannot match those of the program. The reference is valid as long as the session.
  Communicator& world();
  /// How this session uses MPI and threads.
  const SessionInfo& info() const;

  /// Terminates all processes of the job with this exit status, like MPI_Abort. Use it for errors that the
  /// other ranks cannot detect. Without MPI it terminates only this process, and operations on the other
  /// ranks throw PeerLostError.
  [[noreturn]] void abort(int status);

 private:
  friend Communicator join(const Rendezvous& rendezvous, const JoinOptions& options);

  class Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace tutti
