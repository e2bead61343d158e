#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "synchronizer/tensors.hpp"

namespace tutti::synchronizer {

/// Copies between the gradient buffers that the trainer has named with Tensor::gradient, and the buffer of
/// Synchronizer::gradients(), which is `flat` in the functions below. Other parameters are left alone.
class GradientBuffers {
 public:
  /// `flat_home` is the workspace of `flat`. The other arguments are those of Tensors.
  GradientBuffers(std::span<const Synchronizer::Tensor> tensors, const SyncOptions& options,
                  Communicator& world, Workspace* gpu, Workspace& flat_home);

  /// Whether the trainer has named no buffer.
  bool empty() const { return is_empty_; }

  /// Whether a named buffer is in GPU memory.
  bool is_on_gpu() const;

  /// `parameter` counts only parameters, not other tensors.
  void pack(std::size_t parameter, std::span<float> flat);
  /// Copies the gradients that pack() has not copied in this backward pass. The others may be in flight.
  void pack_rest(std::span<float> flat);
  void unpack(std::span<const float> flat) const;

  /// Forgets the calls of pack().
  void begin_pass();

 private:
  const Tensors buffers_;  ///< one for each parameter; those that the trainer has not named have no values
  Workspace& flat_home_;
  const bool is_empty_;
  std::vector<bool> is_packed_;
  std::size_t packed_ = 0;
};

}  // namespace tutti::synchronizer
