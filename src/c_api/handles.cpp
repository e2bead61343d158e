#include "c_api/handles.hpp"

#include <pthread.h>

#include <cstdint>
#include <mutex>
#include <set>
#include <unordered_map>

namespace tutti::c_api {
namespace {

struct Entry {
  std::shared_ptr<void> object;
  std::string_view kind;
  const void* owner = nullptr;
  std::set<const void*> owned = {};
};

struct Table {
  std::mutex mutex;
  std::unordered_map<const void*, Entry> entries;
  std::uintptr_t last_handle = std::uintptr_t{0x74} << 56U;  ///< neither an address nor a small number
};

/// Leaked on purpose: running the destructors at exit() would block on other ranks.
Table& table() {
  static Table* const instance = [] {
    // Hold the mutex across fork(), or the child could inherit it locked by another thread.
    const auto unlock = [] { table().mutex.unlock(); };
    pthread_atfork([] { table().mutex.lock(); }, unlock, unlock);
    return new Table;
  }();
  return *instance;
}

/// The caller holds the mutex.
auto checked_entry(const void* key, std::string_view kind) {
  base::require(key != nullptr, "the {} is null", kind);
  const auto found = table().entries.find(key);
  base::require(found != table().entries.end(),
                "{} is not a {}: it was never created, or was freed, perhaps with the session, communicator "
                "or generation that it belongs to",
                key, kind);
  base::require(found->second.kind == kind, "expected a {}, but got a {}", kind, found->second.kind);
  return found;
}

}  // namespace

void* add_entry(std::shared_ptr<void> object, std::string_view kind, const void* owner, void* key) {
  auto& [mutex, entries, last_handle] = table();
  const std::scoped_lock lock(mutex);
  if (key == nullptr) key = reinterpret_cast<void*>(++last_handle);  // NOLINT(performance-no-int-to-ptr)
  entries.insert_or_assign(key, Entry{std::move(object), kind, owner});
  if (const auto found = entries.find(owner); found != entries.end()) found->second.owned.insert(key);
  return key;
}

std::shared_ptr<void> find_entry(const void* key, std::string_view kind) {
  const std::scoped_lock lock(table().mutex);
  return checked_entry(key, kind)->second.object;
}

std::shared_ptr<void> take_entry(const void* key, std::string_view kind) {
  const std::scoped_lock lock(table().mutex);
  return std::move(table().entries.extract(checked_entry(key, kind)).mapped().object);
}

void remove_entry(const void* key) {
  Entry removed;  // destructors can wait for other ranks, so they run without the lock
  {
    auto& [mutex, entries, last_handle] = table();
    const std::scoped_lock lock(mutex);
    auto node = entries.extract(key);
    if (node.empty()) return;
    removed = std::move(node.mapped());
    if (const auto owner = entries.find(removed.owner); owner != entries.end())
      owner->second.owned.erase(key);
  }
  std::for_each(removed.owned.rbegin(), removed.owned.rend(), remove_entry);
}

tutti_comm_t add_root(std::shared_ptr<Communicator> communicator, const void* owner) {
  auto* const handle = add_handle<tutti_comm_t>(CommObject{std::move(communicator)}, owner);
  find<CommObject>(handle)->root = handle;
  return handle;
}

}  // namespace tutti::c_api
