#include "support/virtual_time.hpp"

#include <poll.h>
#include <sys/socket.h>

#include <atomic>
#include <mutex>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "net/socket.hpp"
#include "support/catch.hpp"
#include "support/skip.hpp"

using namespace tutti;

namespace {

/// Returns the order in which three threads get a mutex.
std::string order_of_threads(const virtual_time::Options& options) {
  virtual_time::start(options);
  std::mutex mutex;
  std::string order;
  std::vector<std::jthread> threads;
  for (const char name : {'a', 'b', 'c'}) {
    threads.emplace_back([&, name] {
      for (int i = 0; i < 100; ++i) {
        const std::scoped_lock lock(mutex);
        order += name;
      }
    });
  }
  threads.clear();
  return order;
}

/// Counts the milliseconds in which its simulated process runs.
void count_in_process(int process, std::atomic<int>& count, int limit) {
  virtual_time::become_process(process);
  for (; count < limit; ++count) std::this_thread::sleep_for(Seconds(1e-3));
}

}  // namespace

TEST_CASE("a seed selects the order of the threads") {
  skip_in_real_time();
  std::set<std::string> orders;
  for (std::uint64_t seed = 1; seed <= 10; ++seed) {
    const std::string order = order_of_threads({.seed = seed});
    const std::uint64_t hash = virtual_time::schedule_hash();
    CHECK(order_of_threads({.seed = seed}) == order);
    CHECK(virtual_time::schedule_hash() == hash);
    orders.insert(order);
  }
  CHECK(orders.size() == 10);
  const std::string without_preemption = order_of_threads({.preempts = false});
  CHECK(without_preemption.find_first_not_of(without_preemption.front()) == 100);
}

TEST_CASE("a socket wakes its reader at once, and otherwise the timeout passes in virtual time") {
  skip_in_real_time();
  net::Socket listener = net::Socket::listen({"127.0.0.1", 0});
  const net::Socket writer = net::Socket::connect(listener.local(), Seconds(1));
  const net::Socket reader = listener.accept();
  const std::jthread thread([&] {
    std::this_thread::sleep_for(Seconds(100));
    send(writer.descriptor(), "x", 1, 0);
  });
  pollfd watched{reader.descriptor(), POLLIN, 0};
  CHECK(poll(&watched, 1, 60'000) == 0);
  CHECK(virtual_time::elapsed().count() == Approx(60).margin(0.001));
  CHECK(poll(&watched, 1, 60'000) == 1);
  CHECK(virtual_time::elapsed().count() == Approx(100).margin(0.001));
}

TEST_CASE("stalls delay some wakeups") {
  skip_in_real_time();
  virtual_time::start({.longest_stall = Seconds(1), .wakeups_per_stall = 10});
  for (int i = 0; i < 1000; ++i) std::this_thread::yield();
  CHECK(virtual_time::elapsed().count() == Approx(50).margin(15));
}

TEST_CASE("a frozen process continues later") {
  skip_in_real_time();
  std::atomic<int> count = 0;
  std::thread thread(count_in_process, 1, std::ref(count), 100);
  std::this_thread::sleep_for(Seconds(0.0105));
  virtual_time::freeze(1, Seconds(5));
  std::this_thread::sleep_for(Seconds(4));
  CHECK(count == 10);
  thread.join();
  CHECK(virtual_time::elapsed().count() == Approx(5.1).margin(0.01));
}

TEST_CASE("a killed process runs no destructor, closes its sockets, and keeps no lock from the others") {
  skip_in_real_time();

  struct Witness {
    std::atomic<bool>& has_unwound;

    ~Witness() { has_unwound = true; }
  };

  std::atomic<bool> has_unwound = false;
  std::mutex shared;
  net::Socket listener = net::Socket::listen({"127.0.0.1", 0});
  std::thread([&] {
    virtual_time::become_process(1);
    const Witness witness{has_unwound};
    const net::Socket connection = net::Socket::connect(listener.local(), Seconds(1));
    const std::scoped_lock lock(shared);
    std::this_thread::sleep_for(Seconds(2));
  }).detach();
  std::this_thread::sleep_for(Seconds(1));
  const net::Socket connection = listener.accept();
  char byte = 0;
  CHECK(recv(connection.descriptor(), &byte, 1, MSG_DONTWAIT) == -1);
  virtual_time::kill(1);
  CHECK(recv(connection.descriptor(), &byte, 1, MSG_DONTWAIT) == 0);
  const std::scoped_lock lock(shared);
  std::this_thread::sleep_for(Seconds(10));
  CHECK_FALSE(has_unwound);
}
