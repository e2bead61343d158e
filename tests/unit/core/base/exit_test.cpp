#include "base/exit.hpp"

#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <future>
#include <string>

#include "support/catch.hpp"

TEST_CASE("flush_and_exit writes buffered output and ends, even if a thread waits for input", "[real-time]") {
  std::array<int, 2> ends{};
  REQUIRE(pipe(ends.data()) == 0);
  std::fflush(stdout);
  const pid_t child = fork();
  if (child == 0) {
    alarm(600);
    std::promise<void> has_lock;
    std::future<void> locked = has_lock.get_future();
    std::thread([&] {
      flockfile(stdin);
      has_lock.set_value();
      for (;;) pause();
    }).detach();
    locked.wait();
    std::fputs("buffered", fdopen(ends[1], "w"));
    tutti::base::flush_and_exit(7);
  }
  close(ends[1]);
  int status = 0;
  REQUIRE(waitpid(child, &status, 0) == child);
  CHECK((WIFEXITED(status) && WEXITSTATUS(status) == 7));
  std::array<char, 16> text{};
  CHECK(read(ends[0], text.data(), text.size() - 1) > 0);
  CHECK(std::string(text.data()) == "buffered");
  close(ends[0]);
}
