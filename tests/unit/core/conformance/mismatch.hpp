#pragma once

#include <cstddef>
#include <string>

#include "tutti/communicator.hpp"

namespace tutti::conformance {

/// Returns the number of mismatches that can be tested.
std::size_t mismatches();
/// Returns the size of the longer buffer of this mismatch in bytes.
std::size_t mismatch_bytes(std::size_t number);

/// Makes rank `odd` call another operation than all other ranks. Then all ranks call barrier(). Collective.
/// Every rank must get a MismatchError that names both operations, from the call or from the barrier, and no
/// byte outside the buffers may change.
/// Returns what is wrong, or an empty text. The communicator cannot be used afterwards.
std::string run_mismatch(Communicator& communicator, std::size_t number, Rank odd);

}  // namespace tutti::conformance
