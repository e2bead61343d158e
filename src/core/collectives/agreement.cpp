#include "collectives/agreement.hpp"

#include <utility>

#include "collectives/tree_exchange.hpp"

namespace tutti::collectives {
namespace {

class AgreedTask final : public Task {
 public:
  AgreedTask(std::unique_ptr<Task> task, BackendContext& communicator, std::uint32_t sequence)
      : task_(std::move(task)), exchange_(communicator, sequence) {
    const CallTree& tree = communicator.call_tree(0);
    for (const CallTree::Child& child : tree.children) exchange_.add_edge(child.rank);
    if (tree.parent) exchange_.add_edge(*tree.parent);
  }

  Status advance() override {
    bool progressed = false;
    // The task goes first, so that the exchange does not delay its first messages.
    if (task_) {
      const Status status = task_->advance();
      progressed = status != Status::waiting;
      if (status == Status::complete) task_.reset();
    }
    if ((!task_ || task_->has_checked_peers()) && exchange_.advance()) progressed = true;
    if (!task_ && exchange_.complete()) return Status::complete;
    return progressed ? Status::progressed : Status::waiting;
  }

  double fraction_done() const override { return task_ ? task_->fraction_done() : 1; }

  std::string waiting_for() const override { return task_ ? task_->waiting_for() : exchange_.waiting_for(); }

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
  std::unique_ptr<Task> task_;  ///< null when it is complete
  TreeExchange exchange_;
};

}  // namespace

std::unique_ptr<Task> with_agreement(std::unique_ptr<Task> task, BackendContext& communicator,
                                     std::uint32_t sequence) {
  return std::make_unique<AgreedTask>(std::move(task), communicator, sequence);
}

}  // namespace tutti::collectives
