#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "tutti/synchronizer.hpp"

/// ReducerState and SyncState as bytes, for the checkpoints of C programs: a string with the kind and the
/// version of the format, the fields in their order, and a CRC-32 of all that. Numbers are little-endian, and
/// strings and arrays begin with a length of 64 bits.
namespace tutti::c_api {

template <class State>
std::string encode(State state);

/// Returns nothing if the bytes are damaged, incomplete, or of another kind.
template <class State>
std::optional<State> decode(std::string_view bytes);

}  // namespace tutti::c_api
