#pragma once

#include <bit>
#include <cstdint>
#include <functional>
#include <future>
#include <memory>
#include <string>
#include <unordered_set>
#include <utility>

#include "base/non_copyable.hpp"
#include "collectives/backend_context.hpp"
#include "cuda/command_list.hpp"
#include "cuda/gpu_resources.hpp"
#include "cuda/nccl_api.hpp"

namespace tutti::cuda {

/// The NCCL communicator of a communicator's ranks.
///
/// The communicator is blocking, so the calls of a group are enqueued by the time ncclGroupEnd returns.
/// However, NCCL connects to peers lazily, and waits for them without a timeout. The first group of each kind
/// and size therefore runs on a helper thread, so that the caller can still detect a dead rank and abort.
///
/// NCCL allows one thread at a time on a communicator, even for queries, and none after an abort. So callers
/// of enqueue(), is_ready() and abort() must hold the progress lock, and hold a LaunchQueue::Slot whose
/// try_begin() has succeeded.
class NcclGroup : private base::NonCopyable {
 public:
  /// The references must outlive the object.
  NcclGroup(Gpu& gpu, std::shared_ptr<NcclApi> nccl, collectives::BackendContext& communicator)
      : gpu_(gpu), nccl_(std::move(nccl)), communicator_(communicator) {}

  /// Must not be called under the progress lock. No call of the communicator may be pending.
  ~NcclGroup();

  /// Creates the NCCL communicator and tries it with an allreduce, since NCCL makes its connections only at
  /// their first use. Returns why that has failed on any rank, or an empty string. Collective and blocking;
  /// throws the errors of a collective. The GPU must be the current device.
  std::string connect();

  /// Passes one group of calls to NCCL. Nothing else may be put on the stream until is_ready() is true.
  /// `kind` must differ between groups that may need different connections; see size_class().
  void enqueue(NcclCalls calls, std::uint64_t kind);
  /// Returns whether NCCL has put all calls on the stream. Throws the error of the calls, or PeerLostError if
  /// NCCL has failed since, or was aborted.
  bool is_ready();
  /// Ends the kernels of NCCL, and waits for the stream. So the buffers of all calls are not used afterwards.
  void abort(const std::string& reason) noexcept;

 private:
  void launch(const NcclCalls& calls, NcclComm comm);
  std::string join(const NcclId& id);
  std::string try_allreduce();
  std::string await_on_all_ranks(const char* what, const std::function<void()>& start,
                                 const std::function<bool()>& is_done, bool awaits_kernel = false);

  Gpu& gpu_;
  std::shared_ptr<NcclApi> nccl_;
  collectives::BackendContext& communicator_;
  NcclComm comm_ = nullptr;  ///< null before connect() and after abort()
  std::string abort_reason_;
  std::unordered_set<std::uint64_t> known_kinds_;
  std::future<void> first_use_;  ///< valid until is_ready() has seen its end
};

/// Rounds a size to four significant bits. NCCL chooses algorithms and channels by the size, so sizes of one
/// class need the same connections, unless a threshold lies between them.
constexpr std::uint64_t size_class(std::uint64_t bytes) {
  return bytes & ~(std::bit_floor(bytes | 8U) / 8 - 1);
}

}  // namespace tutti::cuda
