#pragma once

#include <sys/types.h>

#include <cstddef>
#include <string_view>

#include "tools/progress.hpp"
#include "transport/descriptor.hpp"

namespace tutti::tools {

/// The standard output of this process. It knows whether the text ends up on a terminal, also if mpirun
/// forwards it. If that cannot be known, as under srun or on another host than mpirun's, it assumes a log.
class StandardOutput final : public Display {
 public:
  StandardOutput();

  /// Ignores errors: a run must not fail because its terminal was closed.
  void write(std::string_view text) override;
  /// Returns 0 also while the job is in the background of its shell.
  std::size_t columns() const override;

 private:
  transport::Descriptor terminal_;  ///< only for its size; none if the output goes elsewhere
  pid_t job_ = 0;                   ///< the nearest ancestor, or this process, that the terminal controls
};

}  // namespace tutti::tools
