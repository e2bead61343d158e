#pragma once

#include <functional>
#include <string>

#include "base/non_copyable.hpp"
#include "collectives/backend_context.hpp"
#include "cuda/command_list.hpp"
#include "cuda/gpu_resources.hpp"
#include "cuda/nccl_api.hpp"

namespace tutti::cuda {

/// The NCCL communicator of a communicator's ranks, in nonblocking mode.
///
/// NCCL allows one thread at a time on a communicator, even for queries, and none after an abort. So callers
/// of enqueue(), is_ready() and abort() must hold the progress lock, and hold a LaunchQueue::Slot whose
/// try_begin() has succeeded.
class NcclGroup : private base::NonCopyable {
 public:
  /// All arguments must outlive the object.
  NcclGroup(Gpu& gpu, NcclApi& nccl, collectives::BackendContext& communicator)
      : gpu_(gpu), nccl_(nccl), communicator_(communicator) {}

  /// Must not be called under the progress lock. No call of the communicator may be pending.
  ~NcclGroup();

  /// Creates the NCCL communicator and tries it with an allreduce, since NCCL makes its connections only at
  /// their first use. Returns why that has failed on any rank, or an empty string. Collective and blocking;
  /// throws the errors of a collective. The GPU must be the current device.
  std::string connect();

  /// Passes one group of calls to NCCL. Nothing else may be put on the stream until is_ready() is true.
  void enqueue(const NcclCalls& calls);
  /// Returns whether NCCL has put all calls on the stream. Throws PeerLostError if it has failed or was
  /// aborted.
  bool is_ready();
  /// Ends the kernels of NCCL, and waits for the stream. So the buffers of all calls are not used afterwards.
  void abort(const std::string& reason) noexcept;

 private:
  std::string join_and_try(const NcclId& id);
  std::string await_on_all_ranks(const char* what, const std::function<void()>& start,
                                 const std::function<bool()>& is_done, bool awaits_kernel = false);

  Gpu& gpu_;
  NcclApi& nccl_;
  collectives::BackendContext& communicator_;
  NcclComm comm_ = nullptr;  ///< null before connect() and after abort()
  std::string abort_reason_;
};

}  // namespace tutti::cuda
