#include "collectives/shm/doorbell.hpp"

#include <linux/futex.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <climits>
#include <ctime>

namespace tutti::collectives::shm {

void Doorbell::wake_sleepers() {
  rings_.fetch_add(1, std::memory_order_release);
  syscall(SYS_futex, &rings_, FUTEX_WAKE, INT_MAX, nullptr, nullptr, 0);
}

void Doorbell::wait_for_change(std::uint32_t seen, Seconds timeout) {
  const auto whole = static_cast<time_t>(timeout.count());
  const timespec limit{whole, static_cast<long>((timeout.count() - static_cast<double>(whole)) * 1e9)};
  syscall(SYS_futex, &rings_, FUTEX_WAIT, seen, &limit, nullptr, 0);
}

}  // namespace tutti::collectives::shm
