#pragma once

#include <filesystem>
#include <optional>
#include <string>
#include <string_view>

#include "checkpoints/label.hpp"

namespace tutti::checkpoints {

inline constexpr std::string_view pointer_name = "checkpoint-elsewhere.txt";

/// Says which node has the newest checkpoint. A node that cannot see that checkpoint keeps a pointer in its
/// own directory. Otherwise, a later job without the writing node would find nothing, and start from step 0.
struct Pointer {
  Label label;
  std::string node;

  /// The contents of the file.
  std::string text() const;
  /// Reads the result of text(). Throws InvalidArgument that names `origin`.
  static Pointer parse(const std::string& text, const std::string& origin);
};

/// Returns the pointer of a directory, if it has one. Throws if the pointer cannot be read.
std::optional<Pointer> read_pointer(const std::filesystem::path& folder);

/// Throws InvalidArgument that says that a job lacks the checkpoint to which the directory `run` points.
[[noreturn]] void throw_elsewhere(const std::string& run, const Pointer& pointer);

/// Writes the pointer, or removes an earlier one if the directory itself has the checkpoint. Throws
/// SystemError.
void update_pointer(const std::filesystem::path& folder, const Pointer& pointer);

}  // namespace tutti::checkpoints
