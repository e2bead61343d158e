#pragma once

#include <cstddef>
#include <memory>
#include <string>
#include <string_view>

#include "base/state.hpp"
#include "tutti/state.hpp"
#include "workspace/workspace.hpp"

/// Lets a State carry arrays of the size of the model from one stepper to the next without copying them.
///
/// A stepper *lends* an array: the entry then shares its memory, on the host or on the GPU, and keeps that
/// alive beyond the stepper and its communicator. The next stepper *takes* the entry, and goes on in the same
/// memory. Entries that were not lent, such as those of a checkpoint, are copied instead. Two rules follow:
/// - A lent entry changes when its lender or taker trains. Restoring alone changes nothing, so a state can be
///   restored again after a failure.
/// - The host must not read a lent entry directly. A State leaves this layer only through copied_to_host() or
///   reader_of_lent().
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

/// Lends all arrays of a result of State::decode() that nobody else uses.
State lend_all(const State& decoded);

/// Returns the workspace in which an array of a state is.
workspace::Workspace& home_of(const State::Value& array, workspace::Workspace* gpu);

inline workspace::Workspace& home_of(const State& state, std::string_view name, workspace::Workspace* gpu) {
  return home_of(state.entries().at(std::string(name)), gpu);
}

/// The untyped part of take().
std::shared_ptr<void> take_memory(const State::Value& array, workspace::Workspace& where,
                                  workspace::Workspace* gpu);

/// Returns an entry as an array in `where`: the same memory if it was lent from there, and otherwise a copy.
/// Throws InvalidArgument if the entry is missing or has another type.
template <class T>
workspace::Array<T> take(const State& state, std::string_view name, workspace::Workspace& where,
                         workspace::Workspace* gpu) {
  const std::size_t count = state.array<T>(name).size();
  return {where, take_memory(state.entries().find(name)->second, where, gpu), count};
}

/// Returns the state with copies in host memory instead of its lent entries.
State copied_to_host(const State& state, workspace::Workspace* gpu);
/// Returns a reader that brings entries on the GPU to the host chunk by chunk.
base::StateEncoder::ArrayReader reader_of_lent(workspace::Workspace* gpu);
/// Returns State::encode(), with that reader.
std::string encode_lent(const State& state, workspace::Workspace* gpu);

}  // namespace tutti::synchronizer
