#pragma once

#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <system_error>
#include <thread>

namespace tutti::base {

/// Flushes all stdio streams and exits. Skips destructors and atexit handlers, which could wait for other
/// ranks.
///
/// fflush(nullptr) locks every stream, so it hangs if another thread is blocked reading one, such as stdin. A
/// watchdog thread therefore forces the exit after one second, even if the flush is incomplete.
[[noreturn]] inline void flush_and_exit(int status) {
  try {
    std::thread([status] {
      std::this_thread::sleep_for(std::chrono::seconds(1));
      std::_Exit(status);
    }).detach();
    std::fflush(nullptr);
  } catch (const std::system_error&) {  // the watchdog could not be started
    std::fflush(stdout);
  }
  std::_Exit(status);
}

}  // namespace tutti::base
