#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string_view>
#include <utility>

/// Keeps a forked child, such as a worker of a data loader, away from the communicators of its parent.
///
/// The child has copies of their objects, but the shared memory and the sockets behind them are still the
/// parent's, and the threads that held their locks are gone. So in the child every call throws, every
/// destructor leaks its object, the sockets are closed, and the shared memory is read-only.
namespace tutti::base {

namespace detail {
/// Number of forks between the start of the program and this process. It changes only in a new child, which
/// has a single thread. Reading it is much cheaper than getpid().
extern std::uint32_t fork_depth;
}  // namespace detail

/// Remembers the process that constructed it.
class OwningProcess {
 public:
  /// Whether this process has the object only because it was forked from its owner.
  bool is_inherited() const { return depth_ != detail::fork_depth; }

  /// Throws Error if is_inherited(). `call` names what the child has tried.
  void require_owner(std::string_view call) const {
    if (is_inherited()) throw_inherited(call);
  }

 private:
  [[noreturn]] static void throw_inherited(std::string_view call);

  std::uint32_t depth_ = detail::fork_depth;
};

/// Empties a smart pointer without running the destructor of its object.
template <class Pointer>
void leak(Pointer& pointer) noexcept {
  union Holder {
    explicit Holder(Pointer&& moved) : held(std::move(moved)) {}

    ~Holder() {}  // NOLINT(modernize-use-equals-default): a defaulted one would be deleted

    Pointer held;
  } const holder(std::move(pointer));
}

/// Runs `action` in each child that this process forks, as long as the result exists. The action may only
/// make system calls, since other threads may have held any lock at the fork.
[[nodiscard]] std::shared_ptr<void> in_forked_children(std::function<void()> action);

/// Closes a descriptor in forked children. A connection ends only when its last descriptor is closed, so a
/// child would otherwise hide the death of its parent from the other ranks. Release the result before the
/// descriptor is closed.
[[nodiscard]] std::shared_ptr<void> close_in_forked_children(int descriptor);

}  // namespace tutti::base
