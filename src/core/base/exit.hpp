#pragma once

#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <system_error>
#include <thread>

namespace tutti::base {

/// Ends the process without destructors and exit handlers, which may wait for other ranks, but writes what
/// the program has buffered in C streams. That takes the lock of each stream, which a thread that waits for
/// input holds for good. So a second thread ends the process after a second.
[[noreturn]] inline void flush_and_exit(int status) {
  try {
    std::thread([status] {
      std::this_thread::sleep_for(std::chrono::seconds(1));
      std::_Exit(status);
    }).detach();
    std::fflush(nullptr);
  } catch (const std::system_error&) {  // there is no thread to be had
    std::fflush(stdout);
  }
  std::_Exit(status);
}

}  // namespace tutti::base
