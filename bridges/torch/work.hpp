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

namespace tutti::pytorch {

using Tensors = std::vector<at::Tensor>;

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

/// Handle of a collective. Its future contains the output tensors. Thread-safe.
class Work final : public c10d::Work {
 public:
  /// `title` is shown by PyTorch's profiler, such as "tutti:all_reduce".
  Work(std::shared_ptr<Group> group, int rank, c10d::OpType type, const std::string& title,
       const Tensors& inputs, Tensors outputs)
      : c10d::Work(rank, type, title.c_str(), inputs),
        group_(std::move(group)),
        outputs_(std::move(outputs)),
        future_(c10::make_intrusive<c10::ivalue::Future>(c10::ListType::create(c10::TensorType::get()))) {}

  /// Queues `body`, which executes the operation or throws. The time limit includes the time in the queue.
  void start(const char* title, std::function<void(Connection&)> body, std::chrono::milliseconds timeout,
             bool blocking);

  bool isCompleted() override;
  /// If `timeout` passes, this throws and the operation continues. Without one, the time limit of the
  /// operation ends the wait.
  bool wait(std::chrono::milliseconds timeout) override;
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override;

  Tensors result() override { return outputs_; }

 private:
  std::shared_ptr<Group> group_;
  std::shared_ptr<CallQueue::Call> call_ = std::make_shared<CallQueue::Call>();
  Tensors outputs_;
  c10::intrusive_ptr<c10::ivalue::Future> future_;
  std::exception_ptr error_;  ///< may be read when the call has been executed
};

/// Handle of a message between two ranks. Thread-safe. Its destructor does not wait: see Message::release().
class MessageWork final : public c10d::Work {
 public:
  /// `tensor` is sent or received.
  MessageWork(std::shared_ptr<Group> group, int rank, c10d::OpType type, const std::string& title,
              const at::Tensor& tensor);
  ~MessageWork() override;

  void send(Rank to, std::uint32_t tag);
  /// If `from` is empty, the message may come from any rank.
  void receive(std::optional<Rank> from, std::uint32_t tag);

  bool isCompleted() override;
  /// As Work::wait().
  bool wait(std::chrono::milliseconds timeout) override;
  int sourceRank() const override;

  Tensors result() override { return {tensor_}; }

 private:
  void start(const char* title, const std::function<tutti::Work(Communicator&, double seconds)>& post);
  void end(const std::exception_ptr& error);

  std::shared_ptr<Group> group_;
  at::Tensor tensor_;
  at::Tensor data_;   ///< the tensor, or a plain copy
  Rank source_ = -1;  ///< set when a message has been received
  std::shared_ptr<Message> message_;
};

}  // namespace tutti::pytorch
