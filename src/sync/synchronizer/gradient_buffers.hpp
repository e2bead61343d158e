#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "synchronizer/tensors.hpp"

namespace tutti::synchronizer {

/// Copies gradients between the program's own buffers (Tensor::gradient) and the flat buffer of
/// Synchronizer::gradients(), which the functions below call `flat`. Parameters without their own gradient
/// buffer are skipped.
class GradientBuffers {
 public:
  /// `flat_home` is the workspace that holds `flat`. The other arguments are passed to Tensors.
  GradientBuffers(std::span<const Synchronizer::Tensor> tensors, const SyncOptions& options,
                  Communicator& world, Workspace* gpu, Workspace& flat_home);

  /// Whether no parameter has its own gradient buffer.
  bool empty() const { return is_empty_; }

  /// Whether any of the program's gradient buffers is in GPU memory.
  bool is_on_gpu() const;

  /// Copies one gradient to `flat`. `parameter` is an index among the parameters, not among all tensors.
  void pack(std::size_t parameter, std::span<float> flat);
  /// Copies the gradients that pack() has not copied in this backward pass. The reduction of the other
  /// gradients may already be in flight.
  void pack_rest(std::span<float> flat);
  void unpack(std::span<const float> flat) const;

  /// Starts a new backward pass, in which no gradient has been copied yet.
  void begin_pass();

 private:
  const Tensors buffers_;  ///< one entry per parameter, without values if it has no gradient buffer
  Workspace& flat_home_;
  const bool is_empty_;
  std::vector<bool> is_packed_;
  std::size_t packed_ = 0;
};

}  // namespace tutti::synchronizer
