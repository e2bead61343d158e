#pragma once

#include <cstddef>
#include <memory>
#include <string>
#include <string_view>

#include "base/state.hpp"
#include "tutti/state.hpp"
#include "workspace/workspace.hpp"

/// Lets a State carry model-sized arrays from one stepper to the next without copying them.
///
/// When a stepper *lends* an array to a State, the entry shares the array's memory, on the host or on the
/// GPU. The entry keeps the memory alive after the stepper and its communicator are destroyed. The next
/// stepper *takes* the entry, and continues in the same memory. Entries that were not lent, such as those
/// from a checkpoint, are copied instead. This has two consequences:
/// - A lent entry changes as soon as the stepper that has lent or taken it trains. Restoring a state does not
///   change it, so the state can be restored again after a failure.
/// - Host code must not read a lent entry directly, since the entry may be on a GPU. A State leaves this
///   layer only through copied_to_host() or reader_of_lent().
///
/// In all functions, `gpu` is Run::gpu. It may be null if no entry is on a GPU.
namespace tutti::synchronizer {

/// Returns an entry that shares `count` elements of memory in `where`.
State::Array lent(std::shared_ptr<void> memory, DType type, std::size_t count,
                  const workspace::Workspace& where);

template <class T>
State::Array lent(const workspace::Array<T>& array) {
  return lent(array.memory(), dtype_of<T>, array.span().size(), array.workspace());
}

/// Marks all arrays of a freshly decoded State as lent, so that take() does not copy them. Nothing else may
/// use these arrays.
State lend_all(const State& decoded);

/// Returns the workspace that holds an array of a state.
workspace::Workspace& home_of(const State::Value& array, workspace::Workspace* gpu);

inline workspace::Workspace& home_of(const State& state, std::string_view name, workspace::Workspace* gpu) {
  return home_of(state.entries().at(std::string(name)), gpu);
}

/// The untyped part of take().
std::shared_ptr<void> take_memory(const State::Value& array, workspace::Workspace& where,
                                  workspace::Workspace* gpu);

/// Returns an entry as an array in the workspace `where`. The array shares the entry's memory if the entry
/// was lent from that workspace, and is a copy otherwise. Throws InvalidArgument if the entry is missing or
/// has another type.
template <class T>
workspace::Array<T> take(const State& state, std::string_view name, workspace::Workspace& where,
                         workspace::Workspace* gpu) {
  const std::size_t count = state.array<T>(name).size();
  return {where, take_memory(state.entries().find(name)->second, where, gpu), count};
}

/// Returns the state with each lent entry replaced by a copy in host memory.
State copied_to_host(const State& state, workspace::Workspace* gpu);
/// Returns an array reader for a StateEncoder that copies GPU entries to the host chunk by chunk.
base::StateEncoder::ArrayReader reader_of_lent(workspace::Workspace* gpu);
/// Like State::encode(), for a state that may have lent entries.
std::string encode_lent(const State& state, workspace::Workspace* gpu);

}  // namespace tutti::synchronizer
