#pragma once

#include <cstdint>
#include <limits>
#include <memory>
#include <string>
#include <string_view>

#include "collectives/backend.hpp"
#include "collectives/task_operation.hpp"
#include "transport/mpi/mpi_collectives.hpp"

namespace tutti::collectives {

/// The collectives of the MPI library. An exchange through tutti precedes each call. So a rank that calls
/// something else, is dead or late is found as in any operation.
class MpiBackend final : public Backend {
 public:
  static constexpr std::string_view own_name = "mpi";

  /// `communicator` must outlive the object.
  explicit MpiBackend(BackendContext& communicator);

  std::string_view name() const override { return own_name; }

  /// MPI executes a call only if its result is the same in every order of additions that the call allows.
  std::string unsupported(const Call& call) const override;

  Seconds predict(const Call& /*call*/) override { return Seconds(std::numeric_limits<double>::infinity()); }

  std::unique_ptr<Operation> start(const NumberedCall& call) override;

  std::string_view reason() const override { return "no other backend supports the call"; }

  std::string connection() const override { return "the MPI library"; }

 private:
  BackendContext& communicator_;
  transport::MpiCollectives* mpi_;  ///< null if the transport does not use MPI
  CallQueue queue_;                 ///< MPI requires that all ranks start its collectives in the same order
};

}  // namespace tutti::collectives
