#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "base/state.hpp"

namespace tutti::checkpoints {

/// Saves a model whose own directory is full or read-only, at the end of a run. Tries the working directory,
/// the home directory and the temporary directory, and creates tutti-rescued-XXXXXX/`name` in the first one
/// that has room. Only this user can read it, since the model's own directory may have been private.
///
/// Returns the path of the file, or nothing if no directory has room.
std::optional<std::string> rescue_elsewhere(std::string_view name, const State& model,
                                            const base::StreamedArrays& streamed = {});

}  // namespace tutti::checkpoints
