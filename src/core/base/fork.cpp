#include "base/fork.hpp"

#include <pthread.h>
#include <unistd.h>

#include <map>
#include <mutex>

#include "base/error.hpp"

namespace tutti::base {

std::uint32_t detail::fork_depth = 0;

namespace {

struct ForkActions {
  std::mutex mutex;  ///< held during fork(), so that the child gets a consistent map
  std::map<std::uint64_t, std::function<void()>> by_number;
  std::uint64_t next = 0;
  /// Earlier actions belong to an ancestor. They must not run again, since their descriptors may have been
  /// reused.
  std::uint64_t first_own = 0;
};

/// It is never destroyed, because static objects of the program may own actions.
ForkActions& fork_actions() {
  static auto* const actions = new ForkActions;
  return *actions;
}

/// It must not allocate or free memory. Some allocators, such as that of AddressSanitizer, stay locked in the
/// child if another thread was using them.
void start_child() {
  ++detail::fork_depth;
  ForkActions& actions = fork_actions();
  for (const auto& [number, action] : actions.by_number) {
    if (number >= actions.first_own) action();
  }
  actions.first_own = actions.next;
  actions.mutex.unlock();
}

[[maybe_unused]] const int fork_handlers =
    pthread_atfork([] { fork_actions().mutex.lock(); }, [] { fork_actions().mutex.unlock(); }, start_child);

}  // namespace

void OwningProcess::throw_inherited(std::string_view call) {
  fail<Error>(
      "{} in process {}, a forked child of the process that owns the communicator; communicate only in the "
      "parent, or let the child form a group of its own with tutti::join",
      call, getpid());
}

std::shared_ptr<void> in_forked_children(std::function<void()> action) {
  ForkActions& actions = fork_actions();
  std::uint64_t number = 0;
  {
    const std::scoped_lock lock(actions.mutex);
    number = actions.next++;
    actions.by_number.emplace(number, std::move(action));
  }
  return {&actions, [number](ForkActions* all) {
            const std::scoped_lock lock(all->mutex);
            all->by_number.erase(number);
          }};
}

std::shared_ptr<void> close_in_forked_children(int descriptor) {
  return in_forked_children([descriptor] { close(descriptor); });
}

}  // namespace tutti::base
