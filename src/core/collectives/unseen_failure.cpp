#include "collectives/unseen_failure.hpp"

#include <cstdlib>

#include "base/exit.hpp"
#include "base/fork.hpp"

namespace tutti::collectives {

void UnseenFailure::record(const std::string& reason) {
  if (recorded_.exchange(true)) return;

  struct Verdict {
    std::shared_ptr<const UnseenFailure> failure;
    std::string reason;
    base::OwningProcess process = {};
  };

  // Unlike atexit(), on_exit() passes the exit status, so a non-zero one can be kept.
  const auto at_exit = [](int status, void* argument) {
    const std::unique_ptr<Verdict> verdict(static_cast<Verdict*>(argument));
    if (verdict->process.is_inherited() || verdict->failure->seen_) return;
    verdict->failure->log_(base::Level::error,
                           "an operation failed, and the program did not wait for its result: {}",
                           verdict->reason);
    if (status % 256 != 0) return;  // the parent process sees only the low byte
    base::flush_and_exit(1);
  };
  on_exit(at_exit, new Verdict{shared_from_this(), reason});
}

}  // namespace tutti::collectives
