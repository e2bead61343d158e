#include "train/output/run_output.hpp"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/file.h>
#include <unistd.h>
#include <array>
#include <cctype>
#include <cerrno>
#include <chrono>
#include <cmath>
#include <ctime>
#include <exception>
#include <filesystem>
#include <span>
#include <thread>
#include <utility>

#include "base/error.hpp"
#include "base/file.hpp"
#include "base/spelling.hpp"
#include "train/agreement.hpp"

namespace tutti::train {
namespace {

namespace fs = std::filesystem;

/// Creates a folder. Returns whether it is new. Throws SystemError.
bool make_folder(const fs::path& folder) {
  std::error_code error;
  const bool is_new = fs::create_directories(folder, error);
  if (error)
    base::fail<SystemError>("cannot make the output directory '{}': {}; choose another --output-dir",
                            folder.string(), error.message());
  return is_new;
}

/// Makes tutti-runs/latest point to a folder, if that is in tutti-runs. Ignores errors, since `--resume RUN`
/// works without it.
void mark_as_latest(const std::string& path) {
  std::error_code error;
  const fs::path folder = fs::absolute(path, error).lexically_normal();
  if (folder.parent_path().filename() != run_folders) return;
  const fs::path latest = folder.parent_path() / "latest";
  const fs::path temporary = folder.parent_path() / fmt::format("latest.{}", getpid());
  fs::create_directory_symlink(folder.filename(), temporary, error);
  if (!error) fs::rename(temporary, latest, error);
  if (error) fs::remove(temporary, error);
}

void require_no_run(const std::string& folder) {
  base::require(
      !has_checkpoint(folder) && !fs::exists(base::status_of(fs::path(folder) / RunLog::journal_name)),
      "'{}' has the model of another run. Continue that run with --resume {}, choose another "
      "--output-dir, or replace the run with --overwrite",
      folder, base::shell_word(folder));
}

/// Shortens the name of the data for the name of a folder: "wine" for "/data/wine.csv.gz".
std::string short_name(const std::string& data) {
  const auto text = data::text_source(data);
  std::string name = fs::path(text ? text->file : data).filename().string();
  name = name.substr(0, name.find('.', 1));
  std::erase_if(name, [](unsigned char c) { return std::isalnum(c) == 0 && c != '-' && c != '_'; });
  return name.empty() ? "data" : name.substr(0, 40);
}

}  // namespace

bool is_in_run_folders(const std::string& path) {
  const std::string name = fs::path(path).filename().string();
  return path == fmt::format("{}/{}", run_folders, name) && !name.empty() && !name.starts_with('.') &&
         name.find('\0') == std::string::npos;
}

std::string time_stamp() {
  const std::time_t now = std::time(nullptr);
  std::tm parts{};
  localtime_r(&now, &parts);
  std::array<char, 32> text{};
  std::strftime(text.data(), text.size(), "%Y-%m-%d-%H%M%S", &parts);
  return text.data();
}

bool is_locked(const std::string& folder, bool also_shared) {
  const std::string path = fmt::format("{}/{}", folder, RunLog::metrics_name);
  // On NFS, an exclusive lock needs writing.
  const transport::Descriptor file(
      open(path.c_str(), (also_shared ? O_RDWR : O_RDONLY) | O_NOFOLLOW | O_CLOEXEC));
  return file && flock(file.number(), (also_shared ? LOCK_EX : LOCK_SH) | LOCK_NB) != 0 &&
         errno == EWOULDBLOCK;
}

bool try_with_final_model_lock(const std::string& folder, const std::function<void()>& action) {
  const std::string path = folder + "/.final-model.lock";
  const transport::Descriptor file(open(path.c_str(), O_RDWR | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0666));
  if (file && flock(file.number(), LOCK_EX | LOCK_NB) != 0 && errno == EWOULDBLOCK) return false;
  action();
  unlink(path.c_str());
  return true;
}

RunFolder::RunFolder(const TrainOptions& options, const std::string& resumed) : path_(options.output_dir) {
  std::error_code error;
  if (path_ == new_run_folder) {
    if (!resumed.empty() && fs::exists(base::status_of(fs::path(resumed) / RunLog::metrics_name)))
      path_ = resumed;
    else
      make_new(options.data);
  }
  make_folder(path_);  // before the comparison, since the checkpoint may come from another host
  continues_ =
      !resumed.empty() && fs::exists(base::status_of(resumed)) && fs::equivalent(path_, resumed, error);
  if (error) base::fail<SystemError>("cannot open '{}': {}", path_, base::errno_text(error.value()));
  if (!continues_ && !options.overwrite) require_no_run(path_);
  require_writable_names();
  lock(options.elastic);
}

/// Makes a folder such as tutti-runs/2026-12-20-183005-digits. If there is one already, adds a number.
void RunFolder::make_new(const std::string& data) {
  const std::string start = fmt::format("{}/{}-{}", run_folders, time_stamp(), short_name(data));
  path_ = start;
  for (int number = 2; !make_folder(path_); ++number) path_ = fmt::format("{}-{}", start, number);
}

/// Locks metrics.jsonl. The kernel releases the lock when the process exits.
void RunFolder::lock(bool is_shared) {
  const std::string path = fmt::format("{}/{}", path_, RunLog::metrics_name);
  const int access = is_shared ? O_RDWR : O_WRONLY;  // on NFS, a shared lock needs reading
  lock_ =
      transport::Descriptor(open(path.c_str(), access | O_CREAT | O_APPEND | O_NOFOLLOW | O_CLOEXEC, 0644));
  if (!lock_) base::fail<SystemError>("cannot write '{}': {}", path, base::errno_text(errno));
  // On network file systems without locks, this fails with other errors, and nothing protects the folder.
  // A shared lock may meet is_locked() of another process, which holds its lock for a moment.
  for (int attempts = is_shared ? 20 : 1;
       flock(lock_.number(), (is_shared ? LOCK_SH : LOCK_EX) | LOCK_NB) != 0 && errno == EWOULDBLOCK;) {
    if (--attempts == 0)
      base::fail<SystemError>("another run writes to '{}' now; choose another --output-dir", path_);
    std::this_thread::sleep_for(std::chrono::milliseconds(50));
  }
}

/// Checks that the files that the run may replace are regular and writable.
void RunFolder::require_writable_names() const {
  for (const auto& entry : base::list_folder(path_)) {
    const std::string name = entry.path().filename().string();
    if (!name.starts_with("checkpoint") && !name.ends_with(".jsonl")) continue;
    std::error_code ignored;
    std::string reason = "it is not a file";
    if (name.ends_with(".jsonl") && entry.is_symlink(ignored)) {
      reason = "it is a symbolic link";  // through which others could make this process append to any file
    } else if (entry.is_regular_file(ignored)) {
      // In an elastic run, another writer may have renamed or removed the file meanwhile.
      if (access(entry.path().c_str(), W_OK) == 0 || errno == ENOENT) continue;
      reason = errno == EACCES ? "it is write-protected" : base::errno_text(errno);
    }
    base::fail<SystemError>("cannot write '{}': {}; choose another --output-dir", entry.path().string(),
                            reason);
  }
}

void RunOutput::open(const TrainOptions& options, const std::optional<Resumed>& resumed, const State& example,
                     std::uint64_t extra_bytes, std::size_t writes) {
  folder_.emplace(options, resumed ? resumed->folder : "");
  if (resumed && resumed->restarted)
    base::require(folder_->continues(),
                  "the launcher has restarted this command, which would train again from '{}'; give --resume "
                  "and --output-dir the same directory, so that each attempt continues the one before",
                  resumed->path);
  CheckpointStore checkpoints(folder_->path(), options.keep,
                              resumed ? resumed->checkpoint.find_real("best_test_loss") : std::nullopt);
  if (options.elastic) checkpoints.allow_other_writers();
  if (options.elastic && resumed) best_test_loss_ = resumed->checkpoint.find_real("best_test_loss");
  // A member that became rank 0 in the last generation gets here only after the run has ended. Another member
  // may have found the folder unlocked meanwhile, and be writing the final model.
  try_with_final_model_lock(folder_->path(), [&] { checkpoints.remove_unfinished(); });
  checkpoints.require_room(example, extra_bytes, writes);
  // If the checkpoint comes from another host, this one may still have the run that was replaced.
  const bool holds_this_run =
      options.elastic || (resumed && folder_->continues() &&
                          next_run_number(folder_->path()) > position_of(resumed->checkpoint).run_number);
  if (!holds_this_run) checkpoints.replace_all();
  logs_.open(folder_->path(), folder_->continues(), options.log_steps);
  checkpoints_ = std::move(checkpoints);
}

void RunOutput::share(Communicator& world, const TrainOptions& options,
                      const std::optional<Resumed>& resumed) {
  path_ = options.output_dir;
  if (path_ == new_run_folder) {
    const std::string chosen = broadcast_string(world, folder_ ? folder_->path() : "");
    agreed(world, [&] {
      if (folder_ || (resumed && !chosen.empty() && chosen == resumed->folder)) return;
      base::require(
          is_in_run_folders(chosen),
          "rank 0 has chosen the output directory '{}', which is not in {}; start all ranks with the "
          "same options",
          chosen, run_folders);
      require_no_run(chosen);
    });
    path_ = chosen;
  }
  keep_ = options.keep;
  if (resumed) best_test_loss_ = resumed->checkpoint.find_real("best_test_loss");
  // An elastic run never replaces another one in its folder.
  if (options.elastic || (resumed && on_any_rank(world, folder_ && folder_->continues()))) {
    run_number_ = resumed ? position_of(resumed->checkpoint).run_number : 0;
    return;
  }
  agreed(world, [&] {
    if (!options.overwrite) require_no_run(path_);
    run_number_ = next_run_number(path_);
  });
  // A command that continues its own run may later meet a host that has an older run in a folder of that
  // name. Nothing relates the two, except the dates on which they began.
  if (!resumed && !options.resume.empty()) {
    const auto date = std::chrono::system_clock::now().time_since_epoch();
    run_number_ = std::max(run_number_, static_cast<std::uint64_t>(date / std::chrono::milliseconds(1)));
  }
  world.allreduce(run_number_, Op::max, {.name = "run number"});
}

void RunOutput::note_test_loss(double loss) {
  last_test_loss_ = loss;
  if (std::isfinite(loss) && (!best_test_loss_ || loss < *best_test_loss_)) best_test_loss_ = loss;
}

void RunOutput::write_by_step(State checkpoint) const {
  checkpoint.set_integer("run_number", run_number_);
  if (best_test_loss_) checkpoint.set_real("best_test_loss", *best_test_loss_);
  CheckpointStore(path_, keep_, best_test_loss_).rescue(checkpoint, last_test_loss_);
  mark_as_latest(path_);
}

void RunOutput::save_unless_newer(State checkpoint) {
  const std::uint64_t step = checkpoint.integer("step");
  try {
    write_by_step(std::move(checkpoint));
  } catch (const Error& error) {
    log_.once(base::Level::warning, "step {} has no checkpoint: {}", step, error.what());
  }
}

void RunOutput::close() {
  flush();
  logs_ = {};
  checkpoints_.reset();
  folder_.reset();
}

bool RunOutput::rescue(State checkpoint) {
  try {
    write_by_step(checkpoint);
    const std::string partial = checkpoint.contains("partial") ? note_on_partial(path_) : "";
    log_(base::Level::error, "training has failed after step {}; continue with --resume {}",
         checkpoint.integer("step"), base::shell_word(path_));
    if (!partial.empty()) log_(base::Level::warning, "{}", partial);
    return true;
  } catch (const std::exception& error) {
    log_(base::Level::error, "training has failed after step {}, which cannot be saved: {}",
         checkpoint.integer("step"), error.what());
    return false;
  }
}

void RunOutput::flush() {
  const std::string before = std::exchange(log_error_, logs_.flush());
  if (before.empty() && !log_error_.empty()) log_(base::Level::warning, "{}", log_error_);
}

void RunOutput::save(State checkpoint, bool last, const std::function<bool()>& give_up,
                     const base::StreamedArrays& streamed) {
  if (!is_open()) return;
  const std::string before = std::move(checkpoint_error_);
  const std::uint64_t step = checkpoint.integer("step");
  checkpoint.set_integer("run_number", run_number_);
  try {
    if (last)
      checkpoints_->save_last(checkpoint, log_, give_up, streamed);
    else
      checkpoints_->save(std::move(checkpoint), streamed);
    checkpoint_error_ = checkpoints_->problem();
    if (checkpoint_error_.empty()) mark_as_latest(folder_->path());
  } catch (const std::exception& error) {
    checkpoint_error_ =
        last ? error.what() : fmt::format("step {} has no checkpoint: {}", step, error.what());
  }
  if (!last && before.empty() && !checkpoint_error_.empty())
    log_(base::Level::warning, "{}", checkpoint_error_);
}

std::string RunOutput::metrics() const {
  return is_open() ? fmt::format("{}/{}", folder_->path(), RunLog::metrics_name) : "";
}

}  // namespace tutti::train
