#include "train/checkpoints/checkpoint_store.hpp"

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cmath>
#include <filesystem>
#include <thread>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/file.hpp"
#include "base/host.hpp"
#include "base/options.hpp"
#include "train/output/run_output.hpp"

namespace tutti::train {
namespace {

namespace fs = std::filesystem;
using checkpoints::best_name, checkpoints::diverged_name, checkpoints::newest_name, checkpoints::partial_name;
using checkpoints::checkpoints_in, checkpoints::complete_checkpoints, checkpoints::link_as;
using checkpoints::path_of_step, checkpoints::remove_older, checkpoints::replace_newest,
    checkpoints::write_by_step;

/// Retry policy for saving the final model.
constexpr std::chrono::seconds retry_interval{10};
constexpr int max_save_attempts = 30;

fs::path latest_folder() {
  const fs::path latest = fs::path(run_folders) / "latest";
  std::error_code error;
  const fs::path folder = fs::read_symlink(latest, error);
  base::require(!error && fs::is_directory(latest, error),
                "there is no latest run, because '{}' does not exist here; name the directory of a run",
                latest.string());
  return latest.parent_path() / folder;
}

/// Returns advice for a folder without a checkpoint: the newest run beside it that has one.
std::string newest_run_beside(const fs::path& folder) {
  std::pair newest(fs::file_time_type::min(), std::string());
  std::error_code error;
  for (const auto& entry : fs::directory_iterator(folder.parent_path(), error)) {
    const fs::path file = entry.path() / newest_name;
    if (entry.is_symlink(error) || !fs::exists(file, error)) continue;
    newest = std::max(newest, std::pair(fs::last_write_time(file, error), entry.path().string()));
  }
  if (newest.second.empty()) return "";
  return fmt::format("; the newest run that has one is '{}'", newest.second);
}

/// Probes by briefly allocating the bytes, because the reported free space ignores quotas.
bool has_room(const fs::path& folder, std::uint64_t bytes) {
  const std::string path =
      (folder / fmt::format("room.{}.{}", base::host_name(), base::process_id())).string();
  const int file = open(path.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
  if (file < 0) base::fail<SystemError>("cannot write to '{}': {}", folder.string(), base::errno_text(errno));
  const int result = fallocate(file, 0, 0, static_cast<off_t>(bytes));
  const int problem = errno;
  close(file);
  std::error_code error;
  fs::remove(path, error);
  if (result == 0) return true;
  if (problem == ENOSPC || problem == EDQUOT || problem == EFBIG) return false;
  const fs::space_info space = fs::space(folder, error);  // this file system cannot reserve
  return error || space.available >= bytes;
}

/// Where to save the model if the run's folder is full or read-only.
std::vector<fs::path> fallback_folders() {
  std::vector<fs::path> folders;
  std::error_code error;
  folders.push_back(fs::current_path(error));
  if (const auto home = base::environment("HOME")) folders.emplace_back(*home);
  folders.push_back(fs::temp_directory_path(error));
  std::erase_if(folders, [](const fs::path& folder) { return folder.empty(); });
  return folders;
}

/// A test loss above this multiple of the lowest one means that the model has diverged.
constexpr double diverged_ratio = 10;

/// Says why the model of a checkpoint has diverged. Empty if it has not.
std::string divergence(const State& checkpoint, std::optional<double> test_loss,
                       std::optional<double> best_test_loss) {
  if (checkpoint.contains("parameters") &&
      !std::ranges::all_of(checkpoint.array<float>("parameters"),
                           [](float value) { return std::isfinite(value); }))
    return "some parameters are not finite";
  if (!test_loss || !best_test_loss) return "";
  if (std::isfinite(*test_loss) && *test_loss <= diverged_ratio * *best_test_loss) return "";
  return fmt::format("its test loss is {:.4g}, above {} times the lowest one, {:.4g}", *test_loss,
                     diverged_ratio, *best_test_loss);
}

}  // namespace

void CheckpointStore::save(State checkpoint, const base::StreamedArrays& streamed) {
  const fs::path folder(folder_);
  std::error_code error;
  fs::create_directories(folder, error);  // someone may have removed it during the run
  for (const auto& [name, size] : streamed.sizes) checkpoint.erase(name);  // it may be only this rank's part
  const std::uint64_t step = checkpoint.integer("step");
  const std::optional<double> test_loss = checkpoint.find_real("test_loss");
  const std::string reason = divergence(checkpoint, test_loss, best_test_loss_);
  const bool best = reason.empty() && test_loss && (!best_test_loss_ || *test_loss < *best_test_loss_);
  if (best || best_test_loss_) checkpoint.set_real("best_test_loss", best ? *test_loss : *best_test_loss_);
  const fs::path newest = folder / newest_name;
  if (!reason.empty()) {
    newest_ = (folder / diverged_name).string();
    base::StateEncoder(checkpoint, streamed).save(newest_);
    problem_ =
        fmt::format("the model has diverged: {}. It is in '{}'; {}. Try a smaller --lr", reason, newest_,
                    fs::exists(newest, error) ? fmt::format("the last good one is '{}'", newest.string())
                                              : "there is no good one");
    return;
  }
  if (has_other_writers_) {
    if (!write_by_step(folder, checkpoint, streamed, keep_)) {
      newest_ = path_of_step(folder, step).string();
      problem_.clear();
      return;
    }
  } else {
    replace_newest(folder, checkpoint, streamed, keep_ > 1 && !replaces_all_);
    if (std::exchange(replaces_all_, false)) remove_all_but_newest();
  }
  newest_ = newest.string();
  problem_.clear();
  if (best) best_test_loss_ = test_loss;
  if (best) link_as(newest, folder / best_name);
  if (!has_other_writers_) remove_older(folder, keep_ - 1);
  fs::remove(folder / partial_name, error);
}

void CheckpointStore::rescue(const State& checkpoint, std::optional<double> last_test_loss) const {
  const fs::path folder(folder_);
  const CheckpointPosition position = position_of(checkpoint);
  for (const auto& [other, file] : complete_checkpoints(folder)) {
    if (other < position || !search_checkpoint(file.string()).found) continue;
    // The writer may have died before it has linked the file, and no later checkpoint will repair that.
    if (position.is_final && newest_position(folder_) < other) link_as(file, folder / newest_name);
    return;
  }
  if (const std::string reason = divergence(checkpoint, last_test_loss, best_test_loss_); !reason.empty())
    base::fail("the model has diverged: {}", reason);
  write_by_step(folder, checkpoint, {}, keep_);
}

bool CheckpointStore::has_diverged() const {
  return fs::path(newest_).filename() == diverged_name;
}

void CheckpointStore::save_last(const State& checkpoint, const base::Log& log,
                                const std::function<bool()>& give_up, const base::StreamedArrays& streamed) {
  for (int attempt = 1;; ++attempt) {
    std::string problem;
    try {
      return save(checkpoint, streamed);
    } catch (const SystemError& error) {
      problem = error.what();
    }
    if (remove_older(folder_, 0)) continue;
    for (const fs::path& fallback : fallback_folders()) {
      const std::string folder = (fallback / fmt::format("tutti-rescued-{}", time_stamp())).string();
      try {
        CheckpointStore other(folder, 1, best_test_loss_);
        other.save(checkpoint, streamed);
        newest_ = other.newest();
        problem_ = fmt::format("{}. The model is in '{}' instead", problem, newest_);
        return;
      } catch (const SystemError&) {
        std::error_code error;
        fs::remove(folder, error);
      }
    }
    if (attempt == max_save_attempts || (give_up && give_up()))
      base::fail<SystemError>("{}; the last model is lost", problem);
    if (attempt == 1) {
      log(base::Level::error,
          "the model cannot be saved: {}. Free some space or make the directory writable: tutti tries "
          "again for {} s",
          problem, (retry_interval * max_save_attempts).count());
    }
    std::this_thread::sleep_for(retry_interval);
  }
}

void CheckpointStore::require_room(const State& checkpoint, std::uint64_t extra_bytes,
                                   std::size_t writes) const {
  const std::uint64_t bytes = base::StateEncoder(checkpoint).size() + extra_bytes;
  // The best checkpoint may be older than those that are kept, and the newest is written before one is
  // removed.
  const std::size_t copies = std::min(keep_ + 1, writes) + 1;
  std::uint64_t present = 0;
  std::error_code error;
  for (const fs::directory_entry& file : checkpoints_in(folder_))
    present += file.file_size(error) / std::max<std::uintmax_t>(1, file.hard_link_count(error));
  const std::uint64_t needed = copies * bytes - std::min(copies * bytes, present);
  if (has_room(folder_, needed)) return;
  base::fail<SystemError>(
      "'{}' has no room for {} checkpoints of {}: {} more are needed, and {} are free; free some space, "
      "choose another --output-dir, or keep fewer with --keep",
      folder_, copies, base::text_of_bytes(static_cast<double>(bytes)),
      base::text_of_bytes(static_cast<double>(needed)),
      base::text_of_bytes(static_cast<double>(fs::space(folder_, error).available)));
}

void CheckpointStore::remove_all_but_newest() const {
  std::error_code error;
  for (const fs::directory_entry& file : checkpoints_in(folder_)) {
    if (file.path().filename() != newest_name) fs::remove(file.path(), error);
  }
}

bool is_newest(const std::string& path) {
  const auto newest = read_step((fs::path(path).parent_path() / newest_name).string());
  const auto step = read_step(path);
  return !newest || (step && *step >= *newest);
}

bool has_final_checkpoint(const std::string& folder, std::uint64_t step) {
  const auto is_final = [step](const std::optional<CheckpointPosition>& saved) {
    return saved && saved->step == step && saved->is_final;
  };
  const auto newest = newest_position(folder);
  return is_final(newest) || (newest && newest->step > step) ||
         is_final(read_position((fs::path(folder) / diverged_name).string()));
}

std::uint64_t next_run_number(const std::string& folder) {
  std::uint64_t next = 0;
  for (const fs::directory_entry& file : checkpoints_in(folder)) {
    if (const auto position = read_position(file.path().string()))
      next = std::max(next, position->run_number + 1);
  }
  return next;
}

std::string path_of_run(const std::string& run) {
  base::require(!run.empty(),
                "the name of the run is empty; expected its directory or one of its checkpoints");
  return run == "latest" && !fs::exists(run) ? latest_folder().string() : run;
}

CheckpointSearch search_checkpoint(const std::string& run) {
  return checkpoints::search(run, upgrade_checkpoint);
}

std::string note_on_partial(const std::string& folder, std::optional<CheckpointPosition> used) {
  const std::string file = (fs::path(folder) / partial_name).string();
  const auto position = read_position(file);
  if (!position || position <= used) return "";
  return fmt::format(
      "'{}' has the model of step {}, but lacks the codec state or the replicas of other ranks. It would "
      "change the result, so it is used only if you name this file",
      file, position->step);
}

void throw_no_checkpoint(const std::string& run, const std::string& note) {
  std::error_code error;
  base::require(fs::exists(run, error) || !note.empty(), "cannot open '{}': {}", run,
                base::errno_text(error ? error.value() : ENOENT));
  base::require(note.empty(), "'{}' has no complete checkpoint; {}", run, note);
  base::fail<InvalidArgument>("'{}' has no checkpoint{}", run, newest_run_beside(run));
}

FoundCheckpoint find_checkpoint(const std::string& run) {
  const std::string path = path_of_run(run);
  CheckpointSearch search = search_checkpoint(path);
  if (!search.found) {
    base::require(search.damage.empty(), "{}", search.damage);
    throw_no_checkpoint(path, note_on_partial(path));
  }
  if (!search.damage.empty())
    search.found->warning = fmt::format("{}; '{}' is used instead", search.damage, search.found->path);
  return std::move(*search.found);
}

}  // namespace tutti::train
