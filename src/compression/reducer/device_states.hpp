#pragma once

#include <cstddef>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/range.hpp"
#include "codecs/device_format.hpp"
#include "compressed_allreduce/compressed_allreduce.hpp"
#include "workspace/workspace.hpp"

namespace tutti::reducer {

/// Keeps codec state in device memory, for gradients on a GPU.
///
/// Kernels use it there, in the order of a CUDA stream. Checkpoints, and everything else that happens between
/// steps, use copies on the host, which exist only meanwhile.
class DeviceStates {
 public:
  /// Describes the state of one parameter.
  struct Content {
    std::vector<codecs::DeviceArray> kept;  ///< arrays and numbers for this rank's gradients
    base::Range residual = {};              ///< range of the sender's residual that is kept on the GPU
    base::Range owner_residual = {};        ///< range of the owner's residual that is kept on the GPU
  };

  /// `gpu` must outlive this object.
  explicit DeviceStates(workspace::Workspace& gpu) : gpu_(gpu) {}

  /// Copies the state from the device to `states`, and waits for that. `states` must be as in the last call
  /// of copy_to_device(). Before the first one, it does nothing.
  void copy_to_host(std::span<compressed_allreduce::ParameterCodecState* const> states);
  /// Copies `states` to the device, and waits for that. `states` and `contents` have one element for each
  /// parameter; a state is null if its parameter has no codec.
  ///
  /// Each state then has the addresses of its copies, whose memory belongs to this object, and no arrays of
  /// its own.
  void copy_to_device(std::span<compressed_allreduce::ParameterCodecState* const> states,
                      std::span<const Content> contents);

  /// Returns the memory of a parameter's residual, as a sender or as an owner. Null if it has none here.
  std::shared_ptr<std::byte> residual(std::size_t parameter, bool of_owner) const;

  /// Frees the arrays that copy_to_host() has made, if they have not changed.
  static void drop_copies(std::span<compressed_allreduce::ParameterCodecState* const> states);

 private:
  /// The device memory of one parameter.
  struct DeviceState {
    Content content;
    std::map<std::string, std::shared_ptr<std::byte>, std::less<>> local;
    std::shared_ptr<std::byte> owner;  ///< residual as owner of slices
  };

  /// Returns new device memory with a part of an array of the state, or with zeros if that has none.
  std::shared_ptr<std::byte> put_array(const CodecState& state, std::string_view name, base::Range part);
  std::shared_ptr<std::byte> put_number(double value);
  void get_array(std::span<float> whole, base::Range part, const std::byte* from);

  workspace::Workspace& gpu_;
  std::vector<DeviceState> states_;  ///< one for each parameter
};

}  // namespace tutti::reducer
