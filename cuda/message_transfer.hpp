#pragma once

#include <memory>

#include "collectives/communicator_state.hpp"
#include "cuda/device_transfer.hpp"

namespace tutti::cuda {

/// Creates transfers that use messages: from pinned host memory, or directly from GPU memory if MPI supports
/// it. They share their memory.
class MessageGroup {
 public:
  /// `direct` tells whether MPI can access GPU memory. Uses the current device.
  MessageGroup(std::shared_ptr<DeviceApi> api, collectives::CommunicatorState& communicator, bool direct);

  /// Returns a transfer for a call, with memory for this exchange and all that follow it.
  std::unique_ptr<DeviceTransfer> transfer(const collectives::NumberedCall& call, Exchange& exchange);

 private:
  friend class DeviceMessages;

  /// The memory of one transfer.
  struct Slot {
    std::shared_ptr<std::byte> device;
    std::shared_ptr<std::byte> pinned;  ///< a copy of the parts; null if messages are sent from GPU memory
  };

  std::shared_ptr<DeviceApi> api_;
  collectives::CommunicatorState& communicator_;
  bool direct_;
  bool pins_;  ///< whether messages are sent from pinned memory
  StreamHandle stream_;
  MemoryPool device_memory_{api_, Memory::Kind::device};
  MemoryPool pinned_memory_{api_, Memory::Kind::pinned};
};

}  // namespace tutti::cuda
