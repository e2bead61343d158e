#include "base/scheduler.hpp"

#include <memory>
#include <thread>
#include <utility>

namespace tutti::base {

Seconds Scheduler::now() const {
  return SteadyClock().now();
}

Scheduler::Join Scheduler::start(std::function<void()> body) {
  return [thread = std::make_shared<std::thread>(std::move(body))] { thread->join(); };
}

void Scheduler::sleep(Seconds duration) {
  std::this_thread::sleep_for(duration);
}

void Scheduler::wait(std::condition_variable& signal, std::unique_lock<std::mutex>& lock, Seconds timeout) {
  if (timeout == forever)
    signal.wait(lock);
  else
    signal.wait_for(lock, timeout);
}

void Scheduler::notify(std::condition_variable& signal) {
  signal.notify_all();
}

}  // namespace tutti::base
