#include "checkpoints/directory.hpp"

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <cctype>
#include <limits>

#include "base/error.hpp"
#include "base/file.hpp"
#include "base/host.hpp"

namespace tutti::checkpoints {
namespace {

namespace fs = std::filesystem;

constexpr std::string_view name_prefix = "checkpoint";
constexpr std::string_view name_suffix = ".tutti";

/// Whether a file name is that of an older checkpoint, such as checkpoint-1200.tutti.
bool is_step_file(const std::string& name) {
  const std::string start = fmt::format("{}-", name_prefix);
  if (!name.starts_with(start) || !name.ends_with(name_suffix) ||
      name.size() <= start.size() + name_suffix.size())
    return false;
  return std::all_of(name.begin() + static_cast<std::ptrdiff_t>(start.size()),
                     name.end() - static_cast<std::ptrdiff_t>(name_suffix.size()),
                     [](unsigned char c) { return std::isdigit(c) != 0; });
}

bool is_checkpoint(const std::string& name) {
  return name == newest_name || name == best_name || name == diverged_name || name == partial_name ||
         is_step_file(name);
}

/// The older checkpoints of a directory, last written first.
std::vector<fs::path> older_checkpoints(const fs::path& folder) {
  std::vector<fs::path> paths;
  for (const fs::directory_entry& file : checkpoints_in(folder)) {
    if (is_step_file(file.path().filename().string())) paths.push_back(file.path());
  }
  return paths;
}

/// Makes the names in a directory survive a power failure. Not every file system can do that.
void flush_names(const fs::path& folder) {
  const int directory = open(folder.c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC);
  if (directory < 0) return;
  fsync(directory);
  close(directory);
}

void write_durably(const fs::path& file, const State& checkpoint, const base::StreamedArrays& streamed) {
  std::error_code error;  // the write reports the cause
  if (fs::create_directories(file.parent_path(), error)) flush_names(file.parent_path() / "..");
  base::StateEncoder(checkpoint, streamed).save(file.string());
  flush_names(file.parent_path());
}

}  // namespace

CheckpointPosition position_of(const State& checkpoint) {
  return {checkpoint.find_integer("run_number").value_or(0), checkpoint.integer("step"),
          checkpoint.contains("final")};
}

std::optional<CheckpointPosition> read_position(const std::string& path) {
  const std::optional<State> integers = base::peek_integers(path);
  return integers && integers->contains("step") ? std::optional(position_of(*integers)) : std::nullopt;
}

std::optional<std::uint64_t> read_step(const std::string& path) {
  const auto position = read_position(path);
  return position ? std::optional(position->step) : std::nullopt;
}

std::optional<CheckpointPosition> newest_position(const fs::path& folder) {
  return read_position((folder / newest_name).string());
}

fs::path path_of_step(const fs::path& folder, std::uint64_t step) {
  return folder / fmt::format("{}-{}{}", name_prefix, step, name_suffix);
}

std::vector<fs::directory_entry> checkpoints_in(const fs::path& folder) {
  std::vector<std::pair<fs::file_time_type, fs::directory_entry>> found;
  std::error_code error;
  for (const auto& entry : base::list_folder(folder)) {
    if (is_checkpoint(entry.path().filename().string()))
      found.emplace_back(entry.last_write_time(error), entry);
  }
  std::ranges::sort(found, std::greater<>());
  std::vector<fs::directory_entry> files;
  for (auto& [time, entry] : found) files.push_back(std::move(entry));
  return files;
}

void link_as(const fs::path& from, const fs::path& to) {
  const fs::path temporary = fmt::format("{}.{}.{}.new", to.string(), base::host_name(), base::process_id());
  std::error_code error;
  fs::remove(temporary, error);
  fs::create_hard_link(from, temporary, error);
  // Never overwrite a file: another user of the directory may have put a link under this name meanwhile.
  if (error) fs::copy_file(from, temporary, error);
  if (!error) fs::rename(temporary, to, error);
  std::error_code ignored;
  fs::remove(temporary, ignored);  // rename() leaves it if both names are already one file
  if (error) base::fail<SystemError>("cannot write '{}': {}", to.string(), error.message());
}

std::vector<std::pair<CheckpointPosition, fs::path>> complete_checkpoints(const fs::path& folder) {
  std::vector<std::pair<CheckpointPosition, fs::path>> files;
  const auto add = [&](const fs::path& file, CheckpointPosition if_damaged) {
    if (fs::exists(base::status_of(file)))
      files.emplace_back(read_position(file.string()).value_or(if_damaged), file);
  };
  constexpr std::uint64_t highest = std::numeric_limits<std::uint64_t>::max();
  add(folder / newest_name, {highest, highest});
  for (const fs::path& file : older_checkpoints(folder)) add(file, {});
  add(folder / best_name, {});
  std::ranges::stable_sort(files, std::greater<>(), &std::pair<CheckpointPosition, fs::path>::first);
  return files;
}

void replace_newest(const fs::path& folder, const State& checkpoint, const base::StreamedArrays& streamed,
                    bool keeps_previous) {
  const fs::path newest = folder / newest_name;
  const auto previous_step = read_step(newest.string());
  if (keeps_previous && previous_step && *previous_step != checkpoint.integer("step"))
    link_as(newest, path_of_step(folder, *previous_step));
  write_durably(newest, checkpoint, streamed);
}

// The file is named after its step, so it cannot replace a newer checkpoint that another rank is writing.
// Whichever rank wins the race for checkpoint.tutti, search() finds the highest step.
bool write_by_step(const fs::path& folder, const State& checkpoint, const base::StreamedArrays& streamed,
                   std::size_t keep) {
  const CheckpointPosition position = position_of(checkpoint);
  const bool is_partial = checkpoint.contains("partial");
  const fs::path file = is_partial ? folder / partial_name : path_of_step(folder, position.step);
  write_durably(file, checkpoint, streamed);
  const fs::path newest = folder / newest_name;
  const auto before = read_position(newest.string());
  if (is_partial || before > position) return false;
  std::error_code error;
  const bool supersedes_same_run = before && before->run_number == position.run_number;
  if (supersedes_same_run && !fs::exists(path_of_step(folder, before->step), error))
    link_as(newest, path_of_step(folder, before->step));
  link_as(file, newest);
  for (const auto& [other, replaced] : complete_checkpoints(folder)) {
    if (other.run_number < position.run_number) fs::remove(replaced, error);
  }
  remove_older(folder, keep);
  return true;
}

bool remove_older(const fs::path& folder, std::size_t kept) {
  std::vector<fs::path> older;
  try {
    older = older_checkpoints(folder);
  } catch (const SystemError&) {  // NOLINT(bugprone-empty-catch): that must not fail a save
  }
  bool freed = false;
  std::error_code error;
  for (std::size_t i = kept; i < older.size(); ++i) {
    if (fs::hard_link_count(older[i], error) == 1) freed = true;
    fs::remove(older[i], error);
  }
  return freed;
}

void remove_unfinished(const fs::path& folder, std::optional<Seconds> idle_time) {
  std::error_code error;
  for (const auto& entry : base::list_folder(folder)) {
    const std::string name = entry.path().filename().string();
    if (!name.starts_with(name_prefix) || !name.ends_with(".new")) continue;
    const fs::file_time_type written = entry.last_write_time(error);
    if (!idle_time || (!error && fs::file_time_type::clock::now() - written > *idle_time))
      fs::remove(entry.path(), error);
  }
}

CheckpointSearch search(const std::string& run, const CheckpointCheck& check,
                        std::optional<CheckpointPosition> known) {
  std::vector<fs::path> files;
  const fs::file_status status = base::status_of(run);
  if (fs::is_directory(status)) {
    for (const auto& [position, file] : complete_checkpoints(run)) {
      if (!known || position > *known) files.push_back(file);
    }
  } else if (!known && fs::exists(status)) {
    files.emplace_back(run);
  }
  CheckpointSearch result;
  for (const fs::path& file : files) {
    try {
      State checkpoint = State::load(file.string());
      check(checkpoint);
      result.found = {.path = file.string(), .checkpoint = std::move(checkpoint), .warning = {}};
      break;
    } catch (const Error& problem) {
      if (result.damage.empty()) result.damage = problem.what();
    }
  }
  return result;
}

}  // namespace tutti::checkpoints
