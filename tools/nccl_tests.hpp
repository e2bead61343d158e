#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "bench/operation.hpp"
#include "tools/command_line.hpp"

namespace tutti::tools {

/// The options of nccl-tests for which tutti has no counterpart. Their default values are always accepted.
/// Another value is refused if it asks for a measurement that tutti cannot make, and else ignored with a
/// note.
class NcclOnlyOptions {
 public:
  NcclOnlyOptions();

  /// Appends the options. They refer to this object.
  void describe(std::vector<Option>& options);
  /// Returns a note for each option that is ignored. `on_gpu` is true for --device cuda. Throws
  /// InvalidArgument for an option that is refused, and if a variable of nccl-tests splits the ranks.
  std::vector<std::string> check(bool on_gpu) const;

 private:
  std::vector<std::uint64_t> values_;
};

/// Returns the operation that a program of nccl-tests measures, such as "./build/all_reduce_perf". Throws
/// InvalidArgument if `tutti bench` has no such operation.
bench::Operation operation_of_program(const std::string& path);

}  // namespace tutti::tools
