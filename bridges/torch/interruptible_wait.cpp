#include "interruptible_wait.hpp"

#include <map>
#include <utility>

namespace tutti::pytorch {
namespace {

struct WaitList {
  struct Wait {
    Clock::time_point since;
    InterruptibleWait::Abort abort;
  };

  Mutex mutex;
  std::map<const InterruptibleWait*, Wait> all TUTTI_TORCH_GUARDED_BY(mutex);
};

/// Never freed, since the watcher outlives static objects.
WaitList* wait_list = nullptr;

}  // namespace

InterruptibleWait::InterruptibleWait(Abort abort) {
  const Lock lock(wait_list->mutex);
  wait_list->all[this] = {Clock::now(), std::move(abort)};
}

InterruptibleWait::~InterruptibleWait() {
  const Lock lock(wait_list->mutex);
  wait_list->all.erase(this);
}

void InterruptibleWait::begin_list() {
  wait_list = new WaitList;
}

std::vector<InterruptibleWait::Abort> InterruptibleWait::aborts_of_waits_since(Clock::time_point time) {
  std::vector<Abort> aborts;
  const Lock lock(wait_list->mutex);
  for (const auto& [guard, wait] : wait_list->all) {
    if (wait.since <= time) aborts.push_back(wait.abort);
  }
  return aborts;
}

}  // namespace tutti::pytorch
