#include "checkpoints/directory.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cctype>
#include <limits>
#include <tuple>
#include <utility>

#include "base/error.hpp"
#include "base/file.hpp"
#include "base/stored_format.hpp"

namespace tutti::checkpoints {
namespace {

namespace fs = std::filesystem;

constexpr std::string_view step_prefix = "checkpoint-";
constexpr std::string_view name_suffix = ".tutti";

/// A damaged checkpoint.tutti comes first, so that the user is told about it.
CheckpointPosition assumed_position(const CheckpointFile& file) {
  constexpr std::uint64_t highest = std::numeric_limits<std::uint64_t>::max();
  if (file.label) return file.label->position;
  return file.path.filename() == newest_name ? CheckpointPosition{highest, highest} : CheckpointPosition{};
}

bool has_name_of_checkpoint(const CheckpointFile& file) {
  const fs::path name = file.path.filename();
  return name == newest_name || name == best_name || !file.is_resumable() || file.is_named_by_step();
}

}  // namespace

fs::path path_of_step(const fs::path& folder, std::uint64_t step) {
  return folder / fmt::format("{}{}{}", step_prefix, step, name_suffix);
}

std::optional<std::uint64_t> read_step(const std::string& path) {
  const std::optional<Label> label = read_label(path);
  return label ? std::optional(label->position.step) : std::nullopt;
}

std::optional<CheckpointPosition> newest_position(const fs::path& folder) {
  const std::optional<Label> label = read_label(folder / newest_name);
  return label ? std::optional(label->position) : std::nullopt;
}

bool CheckpointFile::is_named_by_step() const {
  const std::string stem = path.stem().string();
  if (path.extension() != name_suffix || !stem.starts_with(step_prefix) || stem == step_prefix) return false;
  return std::ranges::all_of(stem.substr(step_prefix.size()),
                             [](unsigned char letter) { return std::isdigit(letter) != 0; });
}

std::vector<CheckpointFile> checkpoints_in(const fs::path& folder) {
  std::vector<CheckpointFile> files;
  for (const fs::directory_entry& entry : base::list_folder(folder)) {
    CheckpointFile file{entry.path(), {}};
    if (!has_name_of_checkpoint(file)) continue;
    file.label = read_label(file.path);
    // Another writer may have pruned the file meanwhile.
    if (file.label || fs::exists(base::status_of(file.path))) files.push_back(std::move(file));
  }
  // Among several names of one checkpoint, checkpoint.tutti comes first and checkpoint-best.tutti last.
  std::ranges::sort(files, std::greater<>(), [](const CheckpointFile& file) {
    return std::tuple(assumed_position(file), file.path.filename() == newest_name, file.is_named_by_step());
  });
  return files;
}

bool has_checkpoint(const fs::path& folder) {
  return std::ranges::any_of(base::list_folder(folder), [](const fs::directory_entry& entry) {
    return has_name_of_checkpoint({entry.path(), {}}) && fs::exists(base::status_of(entry.path()));
  });
}

CheckpointSearch search(const std::string& run, const CheckpointCheck& check,
                        std::optional<CheckpointPosition> known) {
  CheckpointSearch result;
  std::vector<fs::path> files;
  const fs::file_status status = base::status_of(run);
  if (fs::is_directory(status)) {
    for (const CheckpointFile& file : checkpoints_in(run)) {
      if (!file.is_resumable()) continue;
      if (file.label) result.labels.push_back(*file.label);
      if (!known || assumed_position(file) > *known) files.push_back(file.path);
    }
  } else if (!known && fs::exists(status)) {
    files.emplace_back(run);
  }
  for (const fs::path& file : files) {
    try {
      State checkpoint = State::load(file.string());
      check(checkpoint);
      result.found = {.path = file.string(), .checkpoint = std::move(checkpoint), .warning = {}};
      break;
    } catch (const base::NewerFormat&) {
      throw;
    } catch (const Error& problem) {
      if (result.damage.empty()) result.damage = problem.what();
    }
  }
  return result;
}

}  // namespace tutti::checkpoints
