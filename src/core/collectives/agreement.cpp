#include "collectives/agreement.hpp"

#include <utility>

#include "collectives/messages.hpp"

namespace tutti::collectives {
namespace {

class AgreedTask final : public Task {
 public:
  AgreedTask(std::unique_ptr<Task> task, FailureDetector& detector, std::uint32_t sequence)
      : task_(std::move(task)),
        transport_(detector.transport()),
        round_(detector, sequence, transport::channel_limit - 1, 1) {}

  Status advance() override {
    bool progressed = false;
    // The task goes first, so that the barrier does not delay its first messages.
    if (task_) {
      const Status status = task_->advance();
      progressed = status != Status::waiting;
      if (status == Status::complete) task_.reset();
    }
    if ((!task_ || task_->has_checked_peers()) && advance_barrier()) progressed = true;
    if (!task_ && round_.complete()) return Status::complete;
    return progressed ? Status::progressed : Status::waiting;
  }

  double fraction_done() const override { return task_ ? task_->fraction_done() : 1; }

  std::string waiting_for() const override {
    if (task_) return task_->waiting_for();
    return "waits until all ranks have made this call, and now for " + round_.awaited_peer();
  }

  std::vector<Operation*> children() const override {
    return task_ ? task_->children() : std::vector<Operation*>();
  }

  bool next_may_start() const override { return !task_ || task_->next_may_start(); }

  void check(Seconds idle) override {
    if (task_) task_->check(idle);
  }

  void cancel(const std::string& reason) noexcept override {
    if (task_) task_->cancel(reason);
  }

 private:
  /// Returns whether there was progress. Afterwards, `round_` is complete only if it was the last one.
  bool advance_barrier() {
    const Rank ranks = transport_.size();
    bool progressed = round_.advance();
    for (; round_.complete() && distance_ < ranks; distance_ *= 2) {
      round_.receive((transport_.rank() + ranks - distance_) % ranks, {});
      round_.send((transport_.rank() + distance_) % ranks, {});
      round_.advance();
      progressed = true;
    }
    return progressed;
  }

  std::unique_ptr<Task> task_;  ///< null when it is complete
  transport::Transport& transport_;
  PeerMessages round_;  ///< the two messages of the current round; complete before the first one
  Rank distance_ = 1;   ///< 2^k of the next round
};

}  // namespace

std::unique_ptr<Task> with_agreement(std::unique_ptr<Task> task, FailureDetector& detector,
                                     std::uint32_t sequence) {
  return std::make_unique<AgreedTask>(std::move(task), detector, sequence);
}

}  // namespace tutti::collectives
