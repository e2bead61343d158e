#include "work.hpp"

#include <ATen/ThreadLocalState.h>
#include <ATen/core/grad_mode.h>
#include <ATen/record_function.h>
#include <c10/core/InferenceMode.h>
#include <c10/core/StreamGuard.h>
#include <c10/util/ScopeExit.h>
#include <c10/util/ThreadLocalDebugInfo.h>

#include <algorithm>
#include <span>
#include <unordered_map>
#include <utility>

#include "checks.hpp"
#include "collectives.hpp"
#include "tutti/communicator.hpp"

namespace tutti::pytorch {
namespace {

/// An error that records when its message is read. A chain of futures can deliver it to the program
/// unobserved, but PyTorch always reads the message to build the Python exception.
class DisagreementError final : public c10::DistBackendError {
 public:
  DisagreementError(const std::string& text, std::shared_ptr<Disagreement> disagreement)
      : c10::DistBackendError({__func__, __FILE__, __LINE__}, text), disagreement_(std::move(disagreement)) {}

  const char* what() const noexcept override {
    disagreement_->is_read = true;
    return c10::DistBackendError::what();
  }

  const char* what_without_backtrace() const noexcept override {
    disagreement_->is_read = true;
    return c10::DistBackendError::what_without_backtrace();
  }

 private:
  std::shared_ptr<Disagreement> disagreement_;
};

void require_own(const Group& group, const char* call) {
  with_errors_for_pytorch([&] { group.require_own(call); });
}

void require_in_time(bool is_complete, std::chrono::milliseconds timeout) {
  TORCH_CHECK_WITH(DistBackendError, is_complete, "tutti: wait() timed out after ", timeout.count(),
                   " ms; the operation continues, and you can wait for it again");
}

constexpr const char* wait_range = "wait for tutti";

constexpr const char* resized_message =
    "a tensor was resized or replaced before the operation was complete; wait for it first";

/// Returns a body that first checks that the tensors of the operation are still where they are now.
Body guard_extents(const Operation& operation, Body body) {
  return [extents = Extents({operation.inputs, operation.outputs}), body = std::move(body),
          title = operation.title](Connection& group, const Operands& operands) {
    if (extents.are_unchanged()) return body(group, operands);
    // Issue a deliberately mismatched collective, so that the other ranks fail too. If this rank just skipped
    // the operation, theirs would be matched with its next collective.
    group.allreduce({}, Op::max, {.name = "resized tensor"});
    throw Error(c10::str(title, ": ", resized_message));
  };
}

/// The remaining timeout: at least 1 ms, since 0 would mean none.
std::chrono::milliseconds time_until(Clock::time_point deadline) {
  return std::max(std::chrono::ceil<std::chrono::milliseconds>(deadline - Clock::now()),
                  std::chrono::milliseconds(1));
}

std::exception_ptr recorded(Group& group, const std::exception_ptr& error) {
  return error_for_pytorch(error, group.record(error));
}

/// Returns the error of `body`, or null. A `timeout` that is not positive means none.
std::exception_ptr execute(Group& group, Connection& connection, const Body& body, const Operands& operands,
                           std::chrono::milliseconds timeout) {
  const at::NoGradGuard no_gradients;
  const Group::Busy busy(group);
  try {
    connection.set_timeout(seconds_of(timeout));
    body(connection, operands);
    return nullptr;
  } catch (...) {
    return recorded(group, std::current_exception());
  }
}

c10::intrusive_ptr<c10::ivalue::Future> future_of_tensors(c10::Device device = at::kCPU) {
  return c10::make_intrusive<c10::ivalue::Future>(
      c10::ListType::ofTensors(), device.is_cpu() ? std::vector<c10::Device>() : std::vector{device});
}

std::unique_ptr<Staging> staging_for(const char* call, c10::Device device) {
  return device.is_cpu() ? nullptr : std::make_unique<Staging>(call, device);
}

/// Returns the inputs and the outputs for Operands. The inputs have their values after
/// Staging::wait_for_copies().
std::pair<Tensors, Tensors> copy_to_host(Staging& staging, const Operands& on_device) {
  std::unordered_map<const c10::TensorImpl*, at::Tensor> copies;
  Tensors inputs;
  Tensors outputs;
  for (const at::Tensor& tensor : on_device.inputs) {
    at::Tensor& copy = copies[tensor.unsafeGetTensorImpl()];
    if (!copy.defined()) copy = staging.copy_to_host(tensor);
    inputs.push_back(copy);
  }
  for (const at::Tensor& tensor : on_device.outputs) {
    const at::Tensor& copy = copies[tensor.unsafeGetTensorImpl()];
    outputs.push_back(copy.defined() ? copy : Staging::host_buffer(tensor));
  }
  return {std::move(inputs), std::move(outputs)};
}

/// Calls `step`, which waits for the device or copies. If the device fails or is too late, or a tensor was
/// resized, this aborts the communicator. If this rank just skipped the collective or send, its next one
/// would take that place for the other ranks.
void abort_on_failure(Connection& connection, const char* title, c10::Device device,
                      const std::function<void()>& step) {
  try {
    step();
  } catch (const TimeoutError& late) {
    connection.abort(late.what());
    throw;
  } catch (const c10::Error& error) {
    const std::string reason =
        c10::str(title, " has failed on ", device, ": ", error.what_without_backtrace());
    connection.abort(reason);
    throw PeerLostError("tutti: " + reason);
  }
}

/// Between nodes, NCCL may be the wrong advice: they may be in different sites, or need encryption.
void warn_if_nccl_would_be_faster(const Connection& connection, const char* title, const Tensors& tensors) {
  constexpr std::size_t large_bytes = 1 << 20;
  const auto is_large = [](const at::Tensor& tensor) {
    return tensor.is_cuda() && tensor.nbytes() >= large_bytes;
  };
  if (connection.rank() != 0 || connection.size() == 1 || connection.node_count() > 1 ||
      std::ranges::none_of(tensors, is_large))
    return;
  TORCH_WARN_ONCE(
      "tutti: ", title,
      " copies a large CUDA tensor through host memory, although all GPUs of the group are on one "
      "node. NCCL is much faster there; give this group the backend \"cpu:tutti,cuda:nccl\"");
}

/// Returns a body that executes `body` on copies of the tensors in host memory, and starts to copy the
/// results back.
Body with_staging(const Operation& operation, Body body, Group& group, Staging& staging) {
  return [&group, &staging, body = std::move(body), title = operation.title, writes = operation.writes,
          extents = Extents({operation.inputs, operation.outputs}),
          deadline = deadline_after(operation.timeout)](Connection& connection, const Operands& on_device) {
    warn_if_nccl_would_be_faster(connection, title, on_device.inputs);
    std::exception_ptr collective_error;  // libtutti has told the other ranks, so it needs no abort
    abort_on_failure(connection, title, staging.device(), [&] {
      staging.switch_to_side_stream(connection.collective_streams, group, deadline);
      extents.require_unchanged();  // the program has gone on during each of the waits
      const auto [inputs, outputs] = copy_to_host(staging, on_device);
      staging.wait_for_copies(group, deadline);
      // The factor of PREMUL_SUM can be a tensor on the device, which `body` reads on the current stream.
      const c10::StreamGuard on_side_stream(staging.side_stream());
      connection.set_timeout(seconds_of(time_until(deadline)));
      try {
        body(connection, {inputs, outputs});
      } catch (const Error&) {
        collective_error = std::current_exception();
        return;
      }
      if (!writes) return;
      extents.require_unchanged();
      for (std::size_t i = 0; i < outputs.size(); ++i)
        staging.copy_to_device(outputs[i], on_device.outputs[i]);
    });
    if (collective_error) std::rethrow_exception(collective_error);
  };
}

/// Handle of a blocking collective on an idle group. It has ended before anybody else gets the handle, so it
/// needs no place in the queue, no copy of the caller's thread-local state, and a future only on request.
class InlineWork final : public RecordedWork {
 public:
  InlineWork(Group& group, Connection& connection, Operation& operation, const Body& body)
      : RecordedWork(group, operation.type, operation.title, operation.inputs, operation.timeout),
        outputs_(std::move(operation.outputs)) {
    end(execute(group, connection, body, {operation.inputs, outputs_}, operation.timeout));
  }

  bool wait(std::chrono::milliseconds /*timeout*/) override {
    if (exception_) std::rethrow_exception(exception_);
    return true;
  }

  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    auto future = future_of_tensors();
    exception_ ? future->setError(exception_) : future->markCompleted(c10::IValue(outputs_));
    return future;
  }

  Tensors result() override { return outputs_; }

 private:
  Tensors outputs_;
};

/// Returns this thread's state for an operation that may outlast the profiler. Another thread would keep
/// writing to the events that the profiler frees when it stops: through the callbacks of RecordFunction for
/// operators, and through the debug information for allocations.
std::shared_ptr<const at::ThreadLocalState> state_without_profiler() {
  using c10::ThreadLocalDebugInfo;
  const at::DisableRecordFunctionGuard no_operators;
  const auto restore = c10::make_scope_exit(
      [own = ThreadLocalDebugInfo::current()] { ThreadLocalDebugInfo::_forceCurrentDebugInfo(own); });
  ThreadLocalDebugInfo::_forceCurrentDebugInfo(nullptr);
  return std::make_shared<const at::ThreadLocalState>();
}

c10::IValue outcome_of(const std::exception_ptr& error) {
  return static_cast<std::int64_t>(error ? c10d::WorkResult::COMM_ERROR : c10d::WorkResult::SUCCESS);
}

}  // namespace

std::exception_ptr error_for_pytorch(const std::exception_ptr& error,
                                     std::shared_ptr<Disagreement> disagreement) {
  const auto backend_error = [&](const std::string& text) {
    return disagreement
               ? std::make_exception_ptr(DisagreementError(text, std::move(disagreement)))
               : std::make_exception_ptr(c10::DistBackendError({__func__, __FILE__, __LINE__}, text));
  };
  try {
    std::rethrow_exception(error);
  } catch (const InvalidArgument& invalid) {
    return std::make_exception_ptr(c10::ValueError({__func__, __FILE__, __LINE__}, invalid.what()));
  } catch (const DivergenceError& diverged) {
    return std::make_exception_ptr(c10::ValueError({__func__, __FILE__, __LINE__}, diverged.what()));
  } catch (const OutOfMemoryError& lack) {
    return std::make_exception_ptr(c10::OutOfMemoryError({__func__, __FILE__, __LINE__}, lack.what()));
  } catch (const TimeoutError& late) {
    // The rest of the text recommends an environment variable, which does not apply to a process group.
    const std::string text = late.what();
    return backend_error("the timeout of the process group or of this call has passed: " +
                         text.substr(0, text.rfind("; if the network")) +
                         "; init_process_group and new_group have the argument timeout");
  } catch (const MismatchError& mismatch) {
    // Without a disagreement, the error is that of a synchronizer, whose communicator no other thread has.
    std::string text = mismatch.what();
    if (disagreement && text.contains("in the same order"))
      text +=
          "; if a second thread uses this process group, as torch.distributed.checkpoint.async_save() does "
          "by "
          "default, give that thread a separate group from new_group()";
    return backend_error(text);
  } catch (const Error& other) {
    return backend_error(other.what());
  } catch (...) {
    return error;
  }
}

Extents::Extent::Extent(const at::Tensor& tensor)
    : data(tensor.storage().data()),
      capacity(tensor.storage().nbytes()),
      offset(tensor.storage_offset()),
      bytes(tensor.nbytes()) {}

Extents::Extents(const Operands& operands) {
  for (const Tensors* tensors : {&operands.inputs, &operands.outputs}) {
    for (const at::Tensor& tensor : *tensors) extents_.emplace_back(tensor, Extent(tensor));
  }
}

bool Extents::are_unchanged() const {
  return std::ranges::all_of(extents_, [](const auto& each) { return Extent(each.first) == each.second; });
}

void Extents::require_unchanged() const {
  TORCH_CHECK_WITH(DistBackendError, are_unchanged(), resized_message);
}

c10::intrusive_ptr<RecordedWork> start(const std::shared_ptr<Group>& group, Operation operation, Body body) {
  if (operation.type != c10d::OpType::_ALLREDUCE_SPARSE) {
    for (const at::Tensor& tensor : operation.inputs) require_readable(operation.title, tensor);
    if (operation.writes) {
      for (const at::Tensor& tensor : operation.outputs) require_writable(operation.title, tensor);
    }
  }
  const c10::Device device = common_device(operation.title, operation.inputs, operation.outputs);
  if (operation.timeout == c10d::kUnsetTimeout) operation.timeout = group->timeout();
  return with_errors_for_pytorch([&] {
    c10::intrusive_ptr<RecordedWork> work;
    if (!operation.is_async && device.is_cpu()) {
      const std::shared_ptr<Connection> connection = group->connection(operation.title);
      const auto run = [&] { work = c10::make_intrusive<InlineWork>(*group, *connection, operation, body); };
      if (group->queue().run_if_idle(run)) return work;
    }
    group->require_own(operation.title);  // a forked child cannot use the accelerator
    auto queued = c10::make_intrusive<QueuedWork>(group, operation, device);
    queued->start(operation, std::move(body));
    return work = std::move(queued);
  });
}

RecordedWork::RecordedWork(const Group& group, c10d::OpType type, const char* title, const Tensors& inputs,
                           std::chrono::milliseconds timeout)
    : c10d::Work(group.rank(), type,
                 at::hasCallbacks() ? (group.identity().backend + ":" + title).c_str() : nullptr,
                 at::hasCallbacks() ? std::optional(inputs) : std::nullopt),
      timeout_(timeout) {}

c10::intrusive_ptr<c10::ivalue::Future> RecordedWork::getFutureResult() {
  const std::scoped_lock lock(mutex_);  // inherited from c10d::Work
  if (!outcome_) {
    outcome_ = c10::make_intrusive<c10::ivalue::Future>(c10::IntType::get());
    if (completed_) outcome_->markCompleted(outcome_of(exception_));
  }
  return outcome_;
}

void RecordedWork::end_range() {
  if (recordFunctionEndCallback_) std::exchange(recordFunctionEndCallback_, nullptr)();
}

void RecordedWork::end(const std::exception_ptr& error) {
  finish(error);
  c10::intrusive_ptr<c10::ivalue::Future> outcome;
  {
    const std::scoped_lock lock(mutex_);  // inherited from c10d::Work
    outcome = outcome_;
  }
  if (outcome && !outcome->completed()) outcome->markCompleted(outcome_of(error));
}

QueuedWork::QueuedWork(std::shared_ptr<Group> group, const Operation& operation, c10::Device device)
    : RecordedWork(*group, operation.type, operation.title, operation.inputs, operation.timeout),
      group_(std::move(group)),
      staging_(staging_for(operation.title, device)),
      future_(future_of_tensors(device)) {
  end_range();
}

QueuedWork::~QueuedWork() {
  if (staging_ && group_->is_inherited())
    never_destroy(std::pair(std::move(staging_), std::move(future_)));  // both have events
}

void QueuedWork::start(Operation& operation, Body body) {
  auto connection = group_->connection(operation.title);
  call_->deadline = deadline_after(operation.timeout);
  if (staging_) {
    body = with_staging(operation, std::move(body), *group_, *staging_);
  } else if (operation.is_async && operation.type != c10d::OpType::_ALLREDUCE_SPARSE) {
    // The caller of a blocking operation cannot change the tensors. Sparse ones have no extent.
    body = guard_extents(operation, std::move(body));
  }
  outputs_ = std::move(operation.outputs);
  // `notify` keeps this object alive for both functions, until the queue drops them.
  const auto state = state_without_profiler();
  call_->execute = [this, state, connection = std::move(connection), inputs = std::move(operation.inputs),
                    body = std::move(body)](const std::exception_ptr& failure) {
    const at::ThreadLocalStateGuard as_in_caller(*state);
    if (staging_) staging_->set_device_of_worker();
    error_ = failure ? recorded(*group_, failure)
                     : execute(*group_, *connection, body, {inputs, outputs_}, time_until(call_->deadline));
  };
  call_->notify = [self = c10::intrusive_ptr<QueuedWork>::reclaim_copy(this), state] {
    const at::ThreadLocalStateGuard as_in_caller(*state);
    const at::NoGradGuard no_gradients;
    if (self->error_) {
      self->future_->setErrorIfNeeded(self->error_);
    } else if (!self->future_->completed()) {  // the program can complete it, too
      // The future records an event on the current stream, for which its callbacks and waiters then wait.
      c10::OptionalStreamGuard after_copies;
      if (self->staging_) after_copies.reset_stream(self->staging_->side_stream());
      self->future_->markCompleted(c10::IValue(self->outputs_));
    }
    self->end(self->error_);
  };
  if (group_->queue().add(call_)) return;
  call_->notify = nullptr;
  group_->throw_closed(operation.title);
}

bool QueuedWork::isCompleted() {
  require_own(*group_, "is_completed");
  return group_->queue().wait(*call_, {}) && (error_ || !staging_ || staging_->has_results());
}

bool QueuedWork::wait(std::chrono::milliseconds timeout) {
  RECORD_USER_SCOPE(wait_range);
  require_own(*group_, "wait");
  require_in_time(group_->queue().wait(*call_, deadline_after(timeout)), timeout);
  if (error_) std::rethrow_exception(error_);
  if (staging_) staging_->block_current_stream();
  synchronize();
  return true;
}

c10::intrusive_ptr<c10::ivalue::Future> QueuedWork::getFuture() {
  require_own(*group_, "get_future");
  group_->queue().reserve(call_);
  return future_;
}

MessageWork::MessageWork(std::shared_ptr<Group> group, c10d::OpType type, const char* title,
                         const at::Tensor& tensor)
    : RecordedWork(*group, type, title, {tensor}, group->timeout()),
      group_(std::move(group)),
      tensor_(tensor),
      staging_(staging_for(title, tensor.device())),
      extents_(staging_ ? Extents({{tensor}, {}}) : Extents()),
      data_(staging_ ? at::Tensor() : plain(tensor)) {
  end_range();
}

MessageWork::~MessageWork() {
  if (group_->is_inherited()) {
    never_destroy(std::move(message_));
    if (staging_) never_destroy(std::pair(std::move(staging_), std::move(data_)));
    return;
  }
  if (!message_) return;
  // Only sends are polled here. Polling a receive could consume a message that belongs to the next receive.
  const bool is_sent = opType_ == c10d::OpType::SEND && message_->test();
  if (!is_sent) message_->release();
}

void MessageWork::start(const char* title, const std::function<tutti::Work(Communicator&)>& post) {
  message_ = group_->start_message(title, post, [this](const std::exception_ptr& error) { deliver(error); });
}

void MessageWork::start_send(Rank to, std::uint32_t tag, std::chrono::milliseconds timeout) {
  start("send", [&](Communicator& group) {
    const std::span bytes(static_cast<const std::byte*>(data_.const_data_ptr()), data_.nbytes());
    return group.send_async(bytes, to, tag, seconds_of(timeout));
  });
}

void MessageWork::send(Rank to, std::uint32_t tag) {
  with_errors_for_pytorch([&] {
    if (staging_ || !group_->send_queue().run_if_idle([&] { start_send(to, tag, group_->timeout()); }))
      queue_send(to, tag);
  });
}

bool MessageWork::stage_send(Connection& connection, Clock::time_point deadline) {
  try {
    abort_on_failure(connection, "send", staging_->device(), [&] {
      staging_->set_device_of_worker();
      staging_->switch_to_side_stream(connection.send_streams, *group_, deadline);
      extents_.require_unchanged();
      data_ = staging_->copy_to_host(tensor_);
      staging_->wait_for_copies(*group_, deadline);
    });
    return true;
  } catch (const Error&) {
    end(recorded(*group_, std::current_exception()));  // programs often do not wait for a send
    return false;
  }
}

void MessageWork::queue_send(Rank to, std::uint32_t tag) {
  if (!staging_) data_ = data_.clone();  // libtutti would have copied it in the call, too
  queued_send_ = std::make_shared<OperationQueue::Call>();
  queued_send_->deadline = deadline_after({});  // each send keeps its own limit, and the queue stays usable
  queued_send_->execute = [this, to, tag,
                           deadline = deadline_after(group_->timeout())](const std::exception_ptr&) {
    try {
      if (!staging_ || stage_send(*group_->connection("send"), deadline))
        start_send(to, tag, time_until(deadline));
    } catch (...) {
      deliver(std::current_exception());
    }
  };
  // This keeps the object alive until the queue drops both functions.
  queued_send_->notify = [self = c10::intrusive_ptr<MessageWork>::reclaim_copy(this)] {};
  if (group_->send_queue().add(queued_send_)) return;
  queued_send_->notify = nullptr;
  group_->throw_closed("send");
}

void MessageWork::receive(std::optional<Rank> from, std::uint32_t tag) {
  if (staging_) data_ = Staging::host_buffer(tensor_);
  with_errors_for_pytorch([&] {
    start("recv", [&](Communicator& group) {
      const std::span bytes(static_cast<std::byte*>(data_.data_ptr()), data_.nbytes());
      return group.receive_async(
          bytes, from, tag,
          {.source = &source_, .count = &received_bytes_, .timeout = seconds_of(group_->timeout())});
    });
  });
}

void MessageWork::deliver(std::exception_ptr error) {
  try {
    if (!error && received_bytes_ % data_.itemsize() != 0) {
      error = std::make_exception_ptr(MismatchError(c10::str(
          "recv: rank ", source_, " sent ", received_bytes_, " bytes, but the tensor expects elements of ",
          data_.itemsize(), " bytes; use the same type on both ranks")));
    }
    const bool has_received = !error && source_ >= 0;
    if (has_received && staging_) {
      extents_.require_unchanged();
      staging_->copy_to_device(data_, tensor_, static_cast<std::int64_t>(received_bytes_ / data_.itemsize()));
    } else if (has_received && !data_.is_same(tensor_)) {
      // Any thread may get here, in any mode. This one allows changes to all tensors.
      const c10::InferenceMode no_gradients;
      tensor_.copy_(data_);
    }
    end(error ? error_for_pytorch(error, record_disagreement(error)) : nullptr);
  } catch (...) {
    end(std::current_exception());
  }
}

bool MessageWork::has_ended(Clock::time_point until) {
  if (queued_send_ && !group_->send_queue().wait(*queued_send_, until)) return false;
  return !message_ || message_->wait(until);
}

bool MessageWork::isCompleted() {
  require_own(*group_, "is_completed");
  return has_ended({}) && (!staging_ || staging_->has_results());
}

bool MessageWork::wait(std::chrono::milliseconds timeout) {
  RECORD_USER_SCOPE(wait_range);
  require_own(*group_, "wait");
  const Group::Busy busy(*group_);
  require_in_time(has_ended(deadline_after(timeout)), timeout);
  if (staging_) staging_->block_current_stream();
  return c10d::Work::wait(kNoTimeout);  // throws the error of the message
}

int MessageWork::sourceRank() const {
  require_own(*group_, "source_rank");
  return opType_ != c10d::OpType::SEND && message_->test() ? source_ : -1;
}

}  // namespace tutti::pytorch
