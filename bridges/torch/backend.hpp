#pragma once

#include <atomic>
#include <chrono>
#include <functional>
#include <memory>
#include <set>
#include <string>
#include <torch/csrc/distributed/c10d/Backend.hpp>

#include "group.hpp"
#include "work.hpp"

namespace tutti::pytorch {

/// The torch.distributed backend. Tensors may be on the CPU or on an accelerator; see Staging.
///
/// Each function starts an operation and returns its handle, as documented in PyTorch's Backend.hpp.
/// Thread-safe.
///
/// backend_guarantees_test.py reads the overrides below: a new one needs a row in its table.
class Backend final : public c10d::Backend {
 public:
  using Handle = c10::intrusive_ptr<c10d::Work>;

  /// The rank of this process in a new process group, and how the processes find each other.
  struct Place {
    c10::intrusive_ptr<c10d::Store> store;  ///< store of this group, through which the processes meet
    int rank = 0;
    int size = 1;
    std::chrono::milliseconds timeout{0};  ///< timeout of each operation
    std::string common_host = {};          ///< see JoinOptions
    Group::Identity identity = {};
    bool waits_for_reconfigure = false;  ///< if set, the group has no members until reconfigure()
    const Group* parent = nullptr;  ///< for split(): aborting this group also ends the wait for the members
  };

  /// Collective and blocking, unless it `waits_for_reconfigure`.
  explicit Backend(const Place& place);
  ~Backend() override;

  /// Waits for all operations, within the timeout, and leaves the group. Then throws if ranks have
  /// disagreed in an operation whose error the program has not received. Does nothing in a forked child.
  void shutdown() override;

  const std::string getBackendName() const override { return "tutti"; }

  /// Makes the pending and all later operations of the group fail, at once. The other ranks get errors too.
  void abort() override;

  bool supportsSplitting() const override { return true; }

  /// Forms a group of some ranks, which call this together. Returns null on other ranks.
  c10::intrusive_ptr<c10d::Backend> split(const c10::intrusive_ptr<c10d::Store>& store,
                                          const std::vector<int>& ranks,
                                          const c10::intrusive_ptr<Options>& options) override;

#ifdef C10D_BACKEND_HAS_RECONFIGURE
  bool supportsReconfigure() const override {
    return true;
  }

  /// Returns a name of this member, which never changes. Members find each other's addresses in the store.
  c10d::ReconfigureHandle get_reconfigure_handle() const override {
    return member_name_;
  }

  /// Leaves the current group, whose pending operations fail, and joins the new members. Collective over
  /// these, and blocking, as with Gloo; abort() and Ctrl-C end the wait for them. If that fails, the group
  /// has no members until the next call. Invalid options raise ValueError and change nothing. No other thread
  /// may start an operation meanwhile.
  Handle reconfigure(const c10d::ReconfigureOptions& options) override;
#endif

  /// Returns zeroed symmetric memory; see Communicator::allocate(). Collective and blocking.
  at::Tensor allocate(std::size_t bytes);

  /// See pytorch::start().
  Handle start(Operation operation, Body body);

  /// Overload that takes the timeout and asyncOp from PyTorch's options.
  template <class CallOptions>
  Handle start(Operation operation, const CallOptions& options, Body body) {
    // Older versions of PyTorch lack asyncOp for some operations.
    if constexpr (requires { options.asyncOp; }) operation.is_async = options.asyncOp;
    operation.timeout = options.timeout;
    return start(std::move(operation), std::move(body));
  }

  /// Returns the current generation, which reconfigure() replaces.
  std::shared_ptr<Group> group() const {
    return group_.get();
  }

  c10::intrusive_ptr<Options> getBackendOptions() override {
    return options_;
  }

  /// Sets the timeout of the operations and messages that start afterwards.
  void setTimeout(std::chrono::milliseconds timeout) override {
    options_->timeout = timeout;
    group_->set_timeout(timeout);
  }

  void setSequenceNumberForGroup() override {}

  std::uint64_t getSequenceNumberForGroup() override {
    return operations_;
  }

  Handle broadcast(Tensors& tensors, const c10d::BroadcastOptions& options) override;
  Handle allreduce(Tensors& tensors, const c10d::AllreduceOptions& options) override;
  Handle allreduce_sparse(Tensors& tensors, const c10d::AllreduceOptions& options) override;
  Handle allreduce_coalesced(Tensors& tensors, const c10d::AllreduceCoalescedOptions& options) override;
  Handle reduce(Tensors& tensors, const c10d::ReduceOptions& options) override;
  Handle allgather(std::vector<Tensors>& outputs, Tensors& inputs,
                   const c10d::AllgatherOptions& options) override;
  Handle allgather_coalesced(std::vector<Tensors>& outputs, Tensors& inputs,
                             const c10d::AllgatherOptions& options) override;
  Handle _allgather_base(at::Tensor& output, at::Tensor& input,
                         const c10d::AllgatherOptions& options) override;
  Handle allgather_into_tensor_coalesced(Tensors& outputs, Tensors& inputs,
                                         const c10d::AllgatherOptions& options) override;
  Handle reduce_scatter(Tensors& outputs, std::vector<Tensors>& inputs,
                        const c10d::ReduceScatterOptions& options) override;
  Handle _reduce_scatter_base(at::Tensor& output, at::Tensor& input,
                              const c10d::ReduceScatterOptions& options) override;
  Handle reduce_scatter_tensor_coalesced(Tensors& outputs, Tensors& inputs,
                                         const c10d::ReduceScatterOptions& options) override;
  Handle gather(std::vector<Tensors>& outputs, Tensors& inputs, const c10d::GatherOptions& options) override;
  Handle scatter(Tensors& outputs, std::vector<Tensors>& inputs,
                 const c10d::ScatterOptions& options) override;
  Handle alltoall(Tensors& outputs, Tensors& inputs, const c10d::AllToAllOptions& options) override;
  Handle alltoall_base(at::Tensor& output, at::Tensor& input, std::vector<std::int64_t>& output_sizes,
                       std::vector<std::int64_t>& input_sizes, const c10d::AllToAllOptions& options) override;
  Handle send(Tensors& tensors, int to, int tag) override;
  Handle recv(Tensors& tensors, int from, int tag) override;
  Handle recvAnysource(Tensors& tensors, int tag) override;
  Handle barrier(const c10d::BarrierOptions& options) override;
  /// A barrier that names the ranks that do not reach it. It uses the store instead of tutti, so that it also
  /// works while an operation hangs.
  void monitoredBarrier(const c10d::BarrierOptions& options, bool wait_all_ranks) override;

 private:
  void close();
  c10::intrusive_ptr<MessageWork> message(c10d::OpType type, const char* title, const Tensors& tensors,
                                          int tag);
  std::chrono::milliseconds timeout_of(const c10d::BarrierOptions& options) const;
  /// Publishes this rank's progress through a monitored barrier in the store.
  void announce(const std::string& key);
  /// Waits until a rank has stored `key`. Returns false if none has before `deadline`.
  bool is_announced(Group& group, const std::string& key, Clock::time_point deadline);

  std::string common_host_;
  c10::intrusive_ptr<Options> options_;
  c10::intrusive_ptr<c10d::Store> store_;
  CurrentGroup group_;
  const std::string member_name_;
  std::atomic<bool> is_reconfiguring_ = false;
  std::set<std::int64_t> used_uuids_;          ///< belongs to the thread that has set `is_reconfiguring_`
  std::atomic<std::uint64_t> operations_ = 0;  ///< number of operations of this generation
  std::atomic<std::uint64_t> monitored_barriers_ = 0;  ///< the same for monitored barriers
};

}  // namespace tutti::pytorch
