#include "base/fork.hpp"

#include <sys/wait.h>
#include <unistd.h>

#include <functional>
#include <memory>

#include "support/catch.hpp"

namespace {

bool holds_in_forked_child(const std::function<bool()>& condition) {
  const pid_t child = fork();
  if (child == 0) _exit(condition() ? 0 : 1);
  int status = 0;
  return waitpid(child, &status, 0) == child && status == 0;
}

}  // namespace

TEST_CASE("an action runs in forked children, but not in their children", "[real-time]") {
  int parent_calls = 0;
  const std::shared_ptr<void> parent_action = tutti::base::in_forked_children([&] { ++parent_calls; });
  CHECK(holds_in_forked_child([&] {
    int child_calls = 0;
    const std::shared_ptr<void> child_action = tutti::base::in_forked_children([&] { ++child_calls; });
    return parent_calls == 1 && holds_in_forked_child([&] { return parent_calls == 1 && child_calls == 1; });
  }));
  CHECK(parent_calls == 0);
}

TEST_CASE("a forked child frees no action, since another thread may have locked the allocator",
          "[real-time]") {
  const auto captured = std::make_shared<int>();
  const std::shared_ptr<void> action = tutti::base::in_forked_children([captured] {});
  CHECK(holds_in_forked_child([&] { return captured.use_count() == 2; }));
}
