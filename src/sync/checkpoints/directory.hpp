#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "checkpoints/label.hpp"
#include "tutti/state.hpp"

/// Reads the checkpoints in the directory of a run. Each is one State with a Label. A file appears under its
/// name only when it is complete and on the disk. No function here communicates or writes.
namespace tutti::checkpoints {

/// The newest checkpoint. Older ones are named checkpoint-STEP.tutti.
inline constexpr std::string_view newest_name = "checkpoint.tutti";
/// Only `tutti train` writes these three; see train::ModelKeeper.
inline constexpr std::string_view best_name = "checkpoint-best.tutti";
inline constexpr std::string_view partial_name = "checkpoint-partial.tutti";
inline constexpr std::string_view diverged_name = "checkpoint-diverged.tutti";

std::filesystem::path path_of_step(const std::filesystem::path& folder, std::uint64_t step);

/// These two functions read a part of the Label; see read_label().
std::optional<std::uint64_t> read_step(const std::string& path);
std::optional<CheckpointPosition> newest_position(const std::filesystem::path& folder);

struct CheckpointFile {
  std::filesystem::path path;
  std::optional<Label> label;  ///< empty if the header is damaged

  bool is_named_by_step() const;

  /// Whether a run continues from this file without being told its name.
  bool is_resumable() const { return path.filename() != partial_name && path.filename() != diverged_name; }
};

/// Returns all checkpoint files of a directory, newest first.
std::vector<CheckpointFile> checkpoints_in(const std::filesystem::path& folder);

/// Whether checkpoints_in() would find any. It opens no file.
bool has_checkpoint(const std::filesystem::path& folder);

/// A checkpoint that search() has found.
struct FoundCheckpoint {
  std::string path;
  State checkpoint;
  std::string warning;  ///< says which newer checkpoints are damaged; empty if none is
};

struct CheckpointSearch {
  std::optional<FoundCheckpoint> found;
  std::string damage;         ///< error message if the newest checkpoint is corrupt; else empty
  std::vector<Label> labels;  ///< of the resumable files of a directory, newest first
};

/// Brings a State that has just been loaded to the current version of its format. Throws an Error if it is
/// not the kind of checkpoint that the caller can use.
using CheckpointCheck = std::function<void(State&)>;

/// Reads a checkpoint if there is one. `run` is either a checkpoint file, or the directory of a run, whose
/// newest undamaged checkpoint is used. With `known`, only checkpoints newer than that position are
/// considered, and a `run` that names a file is ignored. Throws base::NewerFormat, since falling back to an
/// older checkpoint would lose the steps of an intact one.
CheckpointSearch search(const std::string& run, const CheckpointCheck& check,
                        std::optional<CheckpointPosition> known = {});

}  // namespace tutti::checkpoints
