#pragma once

#include <mpi.h>

#include <cstddef>
#include <optional>

#include "choice.hpp"
#include "tutti/communicator.hpp"

/// Finds tutti's communicator for one of MPI. It is kept in an attribute, and so ends in MPI_Comm_free.
namespace tutti::preload {

/// What the library knows about an MPI communicator. Only one thread at a time may call collectives on it, so
/// it needs no lock.
class Counterpart {
 public:
  /// Never fails: for a null communicator, or while MPI is not running, the result passes all calls on.
  static Counterpart& of(MPI_Comm comm);

  /// Ends all of tutti's communicators, and passes all later calls on. MPI_Finalize still calls the program's
  /// functions that delete attributes, and those may call collectives.
  static void end_all();

  /// Tells that communicators may from now on have processes of other jobs, which may lack this library.
  static void note_other_jobs();

  explicit Counterpart(Verdict refusal) : refusal_(refusal) {}

  explicit Counterpart(MPI_Comm comm);
  Counterpart(const Counterpart&) = delete;
  Counterpart& operator=(const Counterpart&) = delete;
  ~Counterpart();

  /// The number of ranks, or 0 if no call can be taken.
  std::size_t size() const { return size_; }

  /// Returns tutti's communicator if it takes the call, and otherwise null. `bytes` is empty if tutti cannot
  /// take these arguments. Collective, since it may set tutti up.
  Communicator* choose(Function function, std::optional<std::size_t> bytes);

 private:
  Verdict decide(Function function, std::optional<std::size_t> bytes);
  void set_up_if_worthwhile(Function function, std::size_t bytes);
  void set_up(bool is_free);

  MPI_Comm comm_ = MPI_COMM_NULL;
  std::size_t size_ = 0;
  std::optional<Verdict> refusal_;  ///< why all calls go to MPI
  std::optional<Communicator> engine_;
  bool has_several_nodes_ = false;  ///< known from the first vote on
  std::size_t weight_ = 0;          ///< of the calls that tutti would have taken so far
  std::size_t next_vote_ = 0;       ///< the weight at which the ranks consider a setup again
};

}  // namespace tutti::preload
