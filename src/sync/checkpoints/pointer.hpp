#pragma once

#include <cstdint>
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

/// A checkpoint on another node, which the caller lacks. At least one of the two flags is set.
struct Elsewhere {
  Pointer pointer;
  bool is_other_run = true;
  bool is_newer = true;
};

/// Compares the pointer of a directory with the caller's newest checkpoint, if it has one. Returns nothing if
/// there is no pointer, or if `known` supersedes it. Throws if the pointer cannot be read.
std::optional<Elsewhere> find_elsewhere(const std::filesystem::path& folder,
                                        const std::optional<Label>& known = {});

/// Throws InvalidArgument if the directory points beyond the `step` at which a worker has joined an elastic
/// run. Only steps are compared, since the run may continue a fixed job under another ID.
void require_step_of_pointer(const std::string& run, std::uint64_t step);

/// Throws InvalidArgument that says that a job lacks the checkpoint to which the directory `run` points.
[[noreturn]] void throw_elsewhere(const std::string& run, const Pointer& pointer);

/// Writes the pointer, or removes an earlier one if the directory itself has the checkpoint. Throws
/// SystemError.
void update_pointer(const std::filesystem::path& folder, const Pointer& pointer);

}  // namespace tutti::checkpoints
