#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <vector>

#include "base/non_copyable.hpp"
#include "collectives/devices.hpp"
#include "tutti/synchronizer.hpp"

namespace tutti::synchronizer {

/// Lets the steppers, which compute on the host, work on a program's tensors and gradients in GPU memory.
/// Each copy is ordered on the program's stream, or else on the default stream, and the host waits for it.
class GpuStaging : private base::NonCopyable {
 public:
  /// Finds the tensors whose values are on a GPU. `world` must outlive this object.
  GpuStaging(Communicator& world, std::vector<Synchronizer::Tensor> tensors, SyncOptions options);

  /// The tensors and options of the program, except that those tensors are behind `read` and `write`. These
  /// functions refer to this object.
  const std::vector<Synchronizer::Tensor>& tensors() const { return tensors_; }

  const SyncOptions& options() const { return options_; }

  bool has_gpu_tensors() const { return !on_gpu_.empty(); }

  /// Whether the program's own `write` stores any parameter.
  bool may_round_parameters() const { return may_round_parameters_; }

  /// Allocates `count` zeros on the current GPU, which stand in for a payload in host memory.
  void create_payload(std::size_t count);

  /// Those values; empty without create_payload().
  std::span<float> payload() const { return {reinterpret_cast<float*>(payload_.get()), payload_count_}; }

  /// Copies from.size() values between host and GPU, in either direction.
  void copy(std::span<const float> from, float* to) const;

 private:
  Communicator& world_;
  std::vector<Synchronizer::Tensor> tensors_;
  SyncOptions options_;
  void* stream_;
  std::vector<float*> on_gpu_;  ///< for each tensor, its values or null; empty if none is on a GPU
  bool may_round_parameters_ = false;
  std::shared_ptr<std::byte> payload_;
  std::size_t payload_count_ = 0;
};

}  // namespace tutti::synchronizer
