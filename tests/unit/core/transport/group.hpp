#pragma once

#include <chrono>
#include <future>
#include <map>
#include <mutex>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "bootstrap/rendezvous.hpp"

/// Groups whose ranks are threads of the test, and meet on loopback.
namespace tutti::transport {

/// A store whose `get` does not wait.
class MemoryStore {
 public:
  Rendezvous functions() {
    return {.put =
                [this](const std::string& key, const std::string& value) {
                  const std::scoped_lock lock(mutex_);
                  values_[key] = value;
                },
            .get =
                [this](const std::string& key) {
                  const std::scoped_lock lock(mutex_);
                  return values_[key];
                }};
  }

 private:
  std::mutex mutex_;
  std::map<std::string, std::string> values_;
};

inline bootstrap::Participant participant(Rank rank, Rank size, base::NetworkOptions options = {},
                                          Seconds timeout = Seconds(30)) {
  return {rank, size, timeout, std::move(options), base::Log(base::Level::error, "test"), true};
}

inline std::future<net::AddressBook> start_rendezvous(MemoryStore& store, const bootstrap::Participant& who) {
  return std::async(std::launch::async, [&store, who] {
    return bootstrap::rendezvous_through_store(who, store.functions(), "");
  });
}

/// Returns the address book of each rank of a new group.
inline std::vector<net::AddressBook> form_group(Rank size, const base::NetworkOptions& options = {}) {
  MemoryStore store;
  std::vector<std::future<net::AddressBook>> attempts;
  for (Rank rank = 0; rank < size; ++rank)
    attempts.push_back(start_rendezvous(store, participant(rank, size, options)));
  std::vector<net::AddressBook> books;
  for (auto& rendezvous : attempts) books.push_back(rendezvous.get());
  return books;
}

/// Repeats a check until it is true. Returns false if it is not within 20 s.
template <class Condition>
bool eventually(const Condition& condition) {
  const auto deadline = std::chrono::steady_clock::now() + std::chrono::seconds(20);
  while (!condition()) {
    if (std::chrono::steady_clock::now() > deadline) return false;
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
  return true;
}

}  // namespace tutti::transport
