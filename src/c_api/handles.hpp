#pragma once

#include <memory>
#include <string>
#include <utility>

#include "c_api/guard.hpp"
#include "tutti/tutti.hpp"

/// The objects behind the handles of tutti.h.
///
/// A handle is not an address, but a key into one table of the process, and is never used twice. So a stale
/// or foreign handle is an error instead of a crash. The table also does what scopes do in C++: each entry
/// may name an owner, and removing an entry first removes all that it owns, newest first. All functions are
/// thread-safe, and a call that has found an object keeps it alive.
namespace tutti::c_api {

struct CommObject {
  static constexpr const char* kind = "communicator";
  std::shared_ptr<Communicator> communicator;
  /// The world communicator of the session or generation, which owns all communicators split from it. Null
  /// for groups from tutti_join().
  tutti_comm_t root = nullptr;
};

struct WorkObject {
  static constexpr const char* kind = "nonblocking operation";
  Work work;
};

struct ReducerObject {
  static constexpr const char* kind = "reducer";
  std::shared_ptr<Communicator> communicator;
  Reducer reducer;
  std::string saved = {};
};

struct SyncObject {
  static constexpr const char* kind = "synchronizer";
  std::shared_ptr<void> group;  ///< its communicator or membership
  Synchronizer sync;
  std::string saved = {};
  std::string plan = {};  ///< of the last statistics
};

struct MembershipObject {
  static constexpr const char* kind = "membership";
  std::shared_ptr<Membership> membership;
  tutti_comm_t generation = nullptr;
  bool has_synchronizer = false;
};

/// Adds an entry, and returns its key: `key` if that is given, or else a new handle.
void* add_entry(std::shared_ptr<void> object, std::string_view kind, const void* owner, void* key = nullptr);
/// Throws InvalidArgument unless there is an entry of this kind.
std::shared_ptr<void> find_entry(const void* key, std::string_view kind);
/// Like find_entry(), but also removes the entry, which must neither have an owner nor be one.
std::shared_ptr<void> take_entry(const void* key, std::string_view kind);
/// Does nothing if there is no such entry.
void remove_entry(const void* key);

template <class Handle, class Object>
Handle add_handle(Object object, const void* owner = nullptr) {
  return static_cast<Handle>(add_entry(std::make_shared<Object>(std::move(object)), Object::kind, owner));
}

template <class Object>
std::shared_ptr<Object> find(const void* handle) {
  return std::static_pointer_cast<Object>(find_entry(handle, Object::kind));
}

template <class Object, class Handle>
void free_handle(Handle* handle) {
  base::require(handle != nullptr, "expected the address of a handle, but got a null pointer");
  if (*handle == nullptr) return;
  find<Object>(*handle);
  remove_entry(std::exchange(*handle, nullptr));
}

inline std::shared_ptr<Communicator> communicator_of(tutti_comm_t comm) {
  return find<CommObject>(comm)->communicator;
}

/// Adds the communicator of a session or generation.
tutti_comm_t add_root(std::shared_ptr<Communicator> communicator, const void* owner);

}  // namespace tutti::c_api
