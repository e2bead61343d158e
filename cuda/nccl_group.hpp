#pragma once

#include <cstdint>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "base/non_copyable.hpp"
#include "collectives/communicator_state.hpp"
#include "cuda/device_transfer.hpp"

namespace tutti::cuda {

/// The NCCL communicator of some ranks. It carries out collectives of NCCL, and transfers the parts of other
/// exchanges.
class NcclGroup : private base::NonCopyable {
 public:
  /// Creates the NCCL communicator `id` for the ranks of `communicator`, on the current device. Waits until
  /// all ranks have joined it. Throws SystemError or TimeoutError.
  NcclGroup(std::shared_ptr<DeviceApi> api, std::shared_ptr<NcclApi> nccl,
            collectives::CommunicatorState& communicator, const NcclId& id);
  ~NcclGroup();

  /// Returns a transfer for a call that is being started. `stream` is the one of the caller, if there is one.
  /// `arrival` completes when all ranks have started the call, and is deleted then.
  std::unique_ptr<DeviceTransfer> transfer(std::optional<void*> stream,
                                           std::unique_ptr<collectives::Operation>& arrival);
  /// Returns an exchange that only calls the collective of NCCL, which adds in an order of its own.
  std::unique_ptr<Exchange> own_collective(const collectives::Call& call);

  std::string version() const { return nccl_->version(); }

 private:
  friend class NcclTransfer;
  friend class NcclCollective;

  void enqueue_own(const collectives::Call& call, Stream stream);
  template <class Calls>
  void grouped(const Calls& calls);
  std::byte* scratch(std::size_t bytes);
  std::string poll_state() const;
  void require_not_aborted() const;
  /// Waits until NCCL has accepted its calls. Kernels that follow on the stream must not be launched before.
  void settle(const char* what);
  void call_the_roll(Seconds idle);
  bool failed() const;
  void check() const;
  void abort(const std::string& reason) noexcept;

  std::shared_ptr<DeviceApi> api_;
  std::shared_ptr<NcclApi> nccl_;
  collectives::CommunicatorState& communicator_;
  int device_;
  StreamHandle stream_;
  std::vector<Memory> scratch_;  ///< see scratch()
  NcclComm comm_ = nullptr;
  std::unique_ptr<collectives::Operation>* entry_ = nullptr;  ///< arrival of the call that is being started
  mutable std::mutex mutex_;
  std::string failure_;  ///< why it was aborted; guarded by mutex_
};

}  // namespace tutti::cuda
