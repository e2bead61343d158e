#pragma once

#include <ATen/core/ivalue.h>

#include <exception>
#include <memory>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/Work.hpp>
#include <utility>
#include <vector>

#include "group.hpp"
#include "staging.hpp"

namespace tutti::pytorch {

/// Converts an exception of tutti to the type that PyTorch has for it. If there is a `disagreement`, it
/// counts as read when the exception reaches the program.
std::exception_ptr error_for_pytorch(const std::exception_ptr& error,
                                     std::shared_ptr<Disagreement> disagreement = nullptr);

/// Returns function(), and converts its exceptions.
template <class Function>
auto with_errors_for_pytorch(const Function& function) {
  try {
    return function();
  } catch (const Error&) {
    std::rethrow_exception(error_for_pytorch(std::current_exception()));
  }
}

/// Leaks an object on purpose. A forked child must not run the destructors of objects that it inherited; see
/// Group::is_inherited().
template <class Pointer>
void never_destroy(Pointer pointer) {
  static_cast<void>(new Pointer(std::move(pointer)));  // NOLINT(clang-analyzer-cplusplus.NewDeleteLeaks)
}

/// Describes one collective call.
struct Operation {
  c10d::OpType type;
  const char* title;  ///< for errors and the profiler
  Tensors inputs;
  Tensors outputs;  ///< the result of its handle
  /// Whether this rank writes to the outputs. The root of a broadcast does not, for example.
  bool writes = true;
  bool is_async = true;  ///< whether the program continues before the operation is complete
  std::chrono::milliseconds timeout = c10d::kUnsetTimeout;  ///< if unset, the group's applies
};

/// The tensors of an operation in host memory: those of the caller, or their copies from an accelerator. A
/// tensor that is both an input and an output has one copy. Other outputs may be uninitialized.
struct Operands {
  const Tensors& inputs;
  const Tensors& outputs;

  const at::Tensor& input() const { return inputs.front(); }

  const at::Tensor& output() const { return outputs.front(); }
};

/// Remembers where the elements of dense tensors are. Sizes are checked in the call, but a queued operation
/// accesses its tensors later, and Python can meanwhile assign to `tensor.data` or resize a storage.
class Extents {
 public:
  Extents() = default;
  explicit Extents(const Operands& operands);

  bool are_unchanged() const;
  /// Throws c10::Error unless they are.
  void require_unchanged() const;

 private:
  struct Extent {
    explicit Extent(const at::Tensor& tensor);

    bool operator==(const Extent&) const = default;

    const void* data;
    std::size_t capacity;
    std::int64_t offset;
    std::size_t bytes;
  };

  std::vector<std::pair<at::Tensor, Extent>> extents_;
};

/// Executes an operation, or throws.
using Body = std::function<void(Connection&, const Operands&)>;

/// Base class of the work handles. It records a profiler range, such as "tutti:all_reduce", and provides the
/// future that tells the flight recorder when the operation completes.
class RecordedWork : public c10d::Work {
 public:
  // Older versions of PyTorch may not declare these two functions.
  bool hasFutureResult() const { return true; }

  std::chrono::milliseconds getTimeout() const { return timeout_; }

  /// The number of collectives that the group has started, up to and including this one. Messages do not
  /// count, so that the numbers are equal on all ranks.
  std::uint64_t getSequencenumber() const override { return sequence_number_; }

  /// Call it before the program gets the handle.
  void set_sequence_number(std::uint64_t number) { sequence_number_ = number; }

  c10::intrusive_ptr<c10::ivalue::Future> getFutureResult() override;

 protected:
  RecordedWork(const Group& group, c10d::OpType type, const char* title, const Tensors& inputs,
               std::chrono::milliseconds timeout);

  /// Ends the range now. An operation that can outlast its call must do this before it starts: the profiler
  /// frees its events when it stops, and a range that ends after that writes to the freed memory.
  void end_range();

  /// Ends the range and completes the future. `error` is null after a success.
  void end(const std::exception_ptr& error);

 private:
  c10::intrusive_ptr<c10::ivalue::Future> outcome_;  ///< null until somebody asks for it
  std::chrono::milliseconds timeout_;
  std::uint64_t sequence_number_ = 0;
};

/// Checks the tensors of an operation and starts it. `body` executes it after all earlier ones of the group.
/// If `body` throws, the returned handle reports the error.
c10::intrusive_ptr<RecordedWork> start(const std::shared_ptr<Group>& group, Operation operation, Body body);

/// Work handle of a collective that runs on a worker thread: an asynchronous one, one with tensors on an
/// accelerator, or a blocking one on a busy group. Its future holds the output tensors. Thread-safe.
class QueuedWork final : public RecordedWork {
 public:
  QueuedWork(std::shared_ptr<Group> group, const Operation& operation, c10::Device device);
  ~QueuedWork() override;

  /// Queues `body`, and takes the tensors of `operation`. The timeout includes the time in the queue.
  void start(Operation& operation, Body body);

  bool isCompleted() override;
  /// If `timeout` passes, this throws and the operation continues. Without one, the timeout of the
  /// operation ends the wait.
  bool wait(std::chrono::milliseconds timeout) override;
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override;

  Tensors result() override { return outputs_; }

 private:
  std::shared_ptr<Group> group_;
  std::unique_ptr<Staging> staging_;  ///< null on the CPU
  std::shared_ptr<OperationQueue::Call> call_ = std::make_shared<OperationQueue::Call>();
  Tensors outputs_;
  c10::intrusive_ptr<c10::ivalue::Future> future_;
  std::exception_ptr error_;  ///< may be read when the call has been executed
};

/// Handle of a message between two ranks. Thread-safe. Its destructor does not wait: see Message::release().
class MessageWork final : public RecordedWork {
 public:
  MessageWork(std::shared_ptr<Group> group, c10d::OpType type, const char* title, const at::Tensor& tensor);
  ~MessageWork() override;

  void send(Rank to, std::uint32_t tag);
  /// If `from` is empty, the message may come from any rank. It may be shorter than the tensor, as with Gloo.
  void receive(std::optional<Rank> from, std::uint32_t tag);

  bool isCompleted() override;
  /// As QueuedWork::wait().
  bool wait(std::chrono::milliseconds timeout) override;
  int sourceRank() const override;

  Tensors result() override { return {tensor_}; }

 private:
  void start(const char* title, const std::function<tutti::Work(Communicator&)>& post);
  void deliver(std::exception_ptr error);
  void start_send(Rank to, std::uint32_t tag, std::chrono::milliseconds timeout);
  /// Calls start_send() on a thread of the send queue, when the data are in host memory.
  void queue_send(Rank to, std::uint32_t tag);
  /// Copies the tensor of a send to host memory. After a failure it ends the send, and returns false.
  bool stage_send(Connection& connection, Clock::time_point deadline);
  /// Waits until the message has ended, and returns false if `until` has passed before.
  bool has_ended(Clock::time_point until);

  std::shared_ptr<Group> group_;
  at::Tensor tensor_;
  std::unique_ptr<Staging> staging_;  ///< null on the CPU
  Extents extents_;                   ///< empty on the CPU
  at::Tensor data_;                   ///< the tensor, or a plain copy in host memory
  Rank source_ = -1;                  ///< set when a message has been received
  std::size_t received_bytes_ = 0;
  std::shared_ptr<OperationQueue::Call>
      queued_send_;                   ///< if it is not null, read `message_` only after its end
  std::shared_ptr<Message> message_;  ///< stays null if a queued send fails before it has started
};

}  // namespace tutti::pytorch
