#include "job.hpp"

#include <unistd.h>

#include <atomic>
#include <cstdint>
#include <cstdlib>
#include <span>

#include "group.hpp"

namespace tutti::pytorch {
namespace {

// A raw pointer, so that no static destructor finalizes MPI.
std::atomic<Session*> session_of_job = nullptr;
std::atomic<pid_t> owner_of_session = 0;

}  // namespace

Session& start_session(const SessionOptions& options) {
  if (Session* const running = current_session()) return *running;
  session_of_job = new Session(options);
  owner_of_session = getpid();
  // Exit handlers run in reverse order of registration, so this one runs before those of the MPI library.
  on_exit(
      [](int status, void*) {
        if (status == 0) finish_process();
      },
      nullptr);
  return *session_of_job;
}

Session* current_session() {
  return owner_of_session == getpid() ? session_of_job.load() : nullptr;
}

std::string broadcast_in_job(const std::string& text) {
  Communicator& world = current_session()->world();
  std::uint64_t size = text.size();
  world.broadcast(size, 0);
  std::string result = text;
  result.resize(size);
  world.broadcast(std::span(reinterpret_cast<std::uint8_t*>(result.data()), result.size()), 0);
  return result;
}

void end_session() {
  if (current_session() != nullptr) delete session_of_job.exchange(nullptr);
}

}  // namespace tutti::pytorch
