#pragma once

#include <memory>
#include <optional>
#include <string>

#include "tutti/communicator.hpp"
#include "tutti/export.hpp"

/// Starting and ending tutti in a process. This is the first object that a program creates:
///
///     int main(int argc, char* argv[]) {
///       tutti::Session session(&argc, &argv);
///       tutti::Communicator& world = session.world();
///       std::printf("rank %d of %d\n", world.rank(), world.size());
///     }
namespace tutti {

/// Facts about the connections between the ranks, determined when the session started.
struct SessionInfo {
  std::string mpi_library;       ///< first line of MPI_Get_library_version, or "none" without MPI
  std::string thread_level;      ///< provided by MPI: "single", "funneled", "serialized" or "multiple"
  bool initialized_mpi = false;  ///< true if this session initialized MPI; it then also finalizes it
  /// Whether a thread of tutti advances asynchronous operations. Otherwise only calls of tutti do so.
  bool background_progress = false;
  std::string progress_reason;  ///< why background_progress is true or false, as a phrase
};

/// Settings of a session. They take precedence over the environment variables of the same meaning.
struct SessionOptions {
  /// Emulates a slower network, as TUTTI_EMULATE_LINK does:
  /// RATE[,DELAY][,jitter=TIME][,burst=BYTES][,seed=NUMBER], for example "100mbit,1ms". Every rank then acts
  /// as a node of its own behind such a link. If empty, the network is used as it is.
  std::string emulate_link = {};
  /// If true, algorithms are selected by the tuning profile that `tutti tune` wrote, if there is one;
  /// TUTTI_TUNING_FILE names its file. If false, only the built-in cost model selects them.
  bool use_tuning_profile = true;
  /// For a program that has initialized MPI: MPI_Comm_c2f(comm) of an intracommunicator that replaces
  /// MPI_COMM_WORLD. Only its processes create the session, and they keep their ranks. The program may go on
  /// using it, or free it.
  std::optional<int> mpi_communicator = {};
};

/// The use of tutti by one process. All processes of the job create it together. A process can have one
/// session at a time.
///
/// If `mpirun` has started the processes, they communicate by MPI. If the program has not initialized MPI,
/// the session does it with MPI_THREAD_SERIALIZED, and finalizes MPI in the destructor. The program must then
/// not call MPI itself.
///
/// A program that calls MPI must initialize it before it creates the session. MPI_THREAD_MULTIPLE is best:
/// with a lower thread level, asynchronous operations make progress only while the program calls tutti.
///
/// Other launchers, such as torchrun, set the variables RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT. The
/// processes then use shared memory and TCP. A process that was started alone is the only rank.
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
  /// Collective if the session initialized MPI, as MPI_Finalize is. If an exception ends only some ranks, the
  /// destructor gives up after two seconds, so that the launcher can end the job.
  ~Session();

  /// The communicator of all ranks of the job. With MPI it is a duplicate of MPI_COMM_WORLD, so its messages
  /// cannot match those of the program. The reference is valid as long as the session.
  Communicator& world();
  /// Facts about the connections between the ranks.
  const SessionInfo& info() const;

  /// Ends all processes of the job at once, with this exit status, as MPI_Abort does. Use it for errors that
  /// the other ranks cannot detect. Without MPI it ends only this process, and operations of the others throw
  /// PeerLostError.
  [[noreturn]] void abort(int status);

 private:
  class Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace tutti
