#include "work.hpp"

#include <ATen/ThreadLocalState.h>
#include <ATen/core/grad_mode.h>
#include <c10/core/InferenceMode.h>

#include <algorithm>
#include <span>

#include "collectives.hpp"
#include "tutti/messages.hpp"

namespace tutti::pytorch {
namespace {

/// An error that notices when its text is read. The program can receive an error through a chain of futures,
/// which tell nobody, but PyTorch always reads the text to make a Python exception of it.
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
  } catch (const TimeoutError& late) {
    // The rest of the text recommends an environment variable, which does not apply here.
    const std::string text = late.what();
    return backend_error("the timeout of the process group or of this call has passed: " +
                         text.substr(0, text.rfind("; if the network")) +
                         "; init_process_group and new_group have the argument timeout");
  } catch (const Error& other) {
    return backend_error(other.what());
  } catch (...) {
    return error;
  }
}

void Work::start(const char* title, std::function<void(Connection&)> body, std::chrono::milliseconds timeout,
                 bool blocking) {
  auto connection = group_->connection(title);
  call_->deadline = deadline_after(timeout);
  // `notify` keeps this object alive for both functions, until the queue drops them.
  const auto state = std::make_shared<const at::ThreadLocalState>();
  call_->execute = [this, state, connection = std::move(connection),
                    body = std::move(body)](const std::exception_ptr& failure) {
    const at::ThreadLocalStateGuard as_in_caller(*state);
    const at::NoGradGuard no_gradients;
    try {
      if (failure) std::rethrow_exception(failure);
      const auto left = std::chrono::ceil<std::chrono::milliseconds>(call_->deadline - Clock::now());
      connection->set_timeout(std::max(std::chrono::duration<double>(left).count(), 1e-3));
      body(*connection);
    } catch (...) {
      error_ = error_for_pytorch(std::current_exception(), group_->record(std::current_exception()));
    }
  };
  call_->notify = [self = c10::intrusive_ptr<Work>::reclaim_copy(this), state] {
    const at::ThreadLocalStateGuard as_in_caller(*state);
    const at::NoGradGuard no_gradients;
    if (self->error_) {
      self->future_->setErrorIfNeeded(self->error_);
    } else if (!self->future_->completed()) {  // the program can complete it, too
      self->future_->markCompleted(c10::IValue(self->outputs_));
    }
    self->finish(self->error_);
  };
  if (group_->queue().add(call_, blocking)) return;
  call_->notify = nullptr;
  throw_closed(title);
}

bool Work::isCompleted() {
  require_own(*group_, "is_completed");
  return group_->queue().wait(*call_, {});
}

bool Work::wait(std::chrono::milliseconds timeout) {
  require_own(*group_, "wait");
  require_in_time(group_->queue().wait(*call_, deadline_after(timeout)), timeout);
  if (error_) std::rethrow_exception(error_);
  synchronize();
  return true;
}

c10::intrusive_ptr<c10::ivalue::Future> Work::getFuture() {
  require_own(*group_, "get_future");
  group_->queue().reserve(call_);
  return future_;
}

MessageWork::MessageWork(std::shared_ptr<Group> group, int rank, c10d::OpType type, const std::string& title,
                         const at::Tensor& tensor)
    : c10d::Work(rank, type, title.c_str(), Tensors{tensor}),
      group_(std::move(group)),
      tensor_(tensor),
      data_(plain(tensor)) {}

MessageWork::~MessageWork() {
  if (group_->is_inherited())
    never_destroy(std::move(message_));
  else if (message_)
    message_->release();
}

void MessageWork::start(const char* title, const std::function<tutti::Work(Communicator&, double)>& post) {
  const double seconds = std::max(std::chrono::duration<double>(group_->timeout()).count(), 0.0);
  message_ = with_errors_for_pytorch([&] {
    return group_->start_message(
        title, [&](Communicator& group) { return post(group, seconds); },
        [this](const std::exception_ptr& error) { end(error); });
  });
}

void MessageWork::send(Rank to, std::uint32_t tag) {
  start("send", [&](Communicator& group, double seconds) {
    const std::span bytes(static_cast<const std::byte*>(data_.const_data_ptr()), data_.nbytes());
    return tutti::send(group, bytes, to, tag, seconds);
  });
}

void MessageWork::receive(std::optional<Rank> from, std::uint32_t tag) {
  start("recv", [&](Communicator& group, double seconds) {
    const std::span bytes(static_cast<std::byte*>(data_.data_ptr()), data_.nbytes());
    return tutti::receive(group, bytes, from, tag, &source_, seconds);
  });
}

void MessageWork::end(const std::exception_ptr& error) {
  try {
    if (!error && source_ >= 0 && !data_.is_same(tensor_)) {
      // Any thread may get here, in any mode. This one allows changes to all tensors.
      const c10::InferenceMode no_gradients;
      tensor_.copy_(data_);
    }
    finish(error ? error_for_pytorch(error, record_disagreement(error)) : nullptr);
  } catch (...) {
    finish(std::current_exception());
  }
}

bool MessageWork::isCompleted() {
  require_own(*group_, "is_completed");
  return message_->test();
}

bool MessageWork::wait(std::chrono::milliseconds timeout) {
  require_own(*group_, "wait");
  require_in_time(message_->wait(deadline_after(timeout)), timeout);
  return c10d::Work::wait(kNoTimeout);  // throws the error of the message
}

int MessageWork::sourceRank() const {
  require_own(*group_, "source_rank");
  return message_->test() ? source_ : -1;
}

}  // namespace tutti::pytorch
