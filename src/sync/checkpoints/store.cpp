#include "checkpoints/store.hpp"

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <iterator>
#include <string>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/file.hpp"
#include "base/host.hpp"
#include "checkpoints/lock.hpp"
#include "checkpoints/pointer.hpp"
#include "collectives/communicator/common_errors.hpp"
#include "collectives/communicator/internal.hpp"

namespace tutti::checkpoints {
namespace {

namespace fs = std::filesystem;

/// The newest checkpoint, and a spare in case the newest one turns out to be damaged.
constexpr std::size_t kept_by_default = 2;
/// A temporary file that has not been written for this long is assumed to be left over from a killed process.
constexpr Seconds abandoned_after{3600};

/// Makes the names in a directory survive a power failure. Not every file system can do that.
void flush_names(const fs::path& folder) {
  const int directory = open(folder.c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC);
  if (directory < 0) return;
  fsync(directory);
  close(directory);
}

void make_directory(const fs::path& folder) {
  std::error_code ignored;  // the next write reports the cause
  if (fs::create_directories(folder, ignored)) flush_names(folder / "..");
}

/// Atomically replaces `to` with a hard link to `from`, or with a copy if links are not supported.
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

/// Probes by briefly allocating the bytes, because the reported free space ignores quotas. Throws
/// SystemError if files cannot be created or renamed there.
bool has_room(const fs::path& folder, std::uint64_t bytes) {
  const fs::path probe = folder / fmt::format("room.{}.{}", base::host_name(), base::process_id());
  const int file = open(probe.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
  if (file < 0) base::fail<SystemError>("cannot write to '{}': {}", folder.string(), base::errno_text(errno));
  const int result = fallocate(file, 0, 0, static_cast<off_t>(bytes));
  const int problem = errno;
  close(file);
  std::error_code error;
  const fs::path renamed = probe.string() + ".renamed";
  fs::rename(probe, renamed, error);
  std::error_code ignored;
  fs::remove(error ? probe : renamed, ignored);
  if (error == std::errc::no_space_on_device) return false;
  if (error)
    base::fail<SystemError>(
        "cannot rename a file in '{}': {}; checkpoints need a file system that can, which a mounted bucket "
        "often cannot, so choose another directory",
        folder.string(), error.message());
  if (result == 0) return true;
  if (problem == ENOSPC || problem == EDQUOT || problem == EFBIG) return false;
  const fs::space_info space = fs::space(folder, error);  // this file system cannot reserve
  return error || space.available >= bytes;
}

/// Returns a text that is equal for all ranks that see the same file, without reading its header.
std::string size_and_time(const fs::path& file) {
  std::error_code error;
  const std::uintmax_t bytes = fs::file_size(file, error);
  return error ? ""
               : fmt::format("{} {}", bytes, fs::last_write_time(file, error).time_since_epoch().count());
}

}  // namespace

Store::Store(fs::path folder, StoreOptions options)
    : folder_(std::move(folder)), options_(std::move(options)) {}

bool Store::is_intact(const fs::path& file) const {
  return search(file.string(), options_.check).found.has_value();
}

bool Store::has_other_run(const Label& run) const {
  const std::vector<CheckpointFile> files = checkpoints_in(folder_);
  if (files.empty()) {
    const std::optional<Elsewhere> found = find_elsewhere(folder_, run);
    return found && found->is_other_run;
  }
  // Without a run ID, the run number of another program's checkpoint may be equal by chance.
  return std::ranges::none_of(files, [&](const CheckpointFile& file) {
    return file.label && run.is_same_run(*file.label) && (file.label->run_id != 0 || is_intact(file.path));
  });
}

void Store::require_no_other_writer() const {
  const std::optional<Label> newest = read_label(folder_ / newest_name);
  base::require(!newest || newest == seen_,
                "another job has written a checkpoint to '{}' since this one last used it; give each job a "
                "directory of its own",
                folder_.string());
}

void Store::refresh(const Label& run) {
  const std::optional<Label> newest = read_label(folder_ / newest_name);
  if (is_listed_ && newest == seen_) return;
  remove_unfinished(folder_, abandoned_after);
  by_step_.clear();
  for (const CheckpointFile& file : checkpoints_in(folder_)) {
    if (!file.label) continue;
    has_replaced_files_ = has_replaced_files_ || run.replaces(*file.label);
    if (file.is_named_by_step() && run.is_same_run(*file.label)) by_step_.insert(*file.label);
  }
  seen_ = newest;
  is_listed_ = true;
}

std::optional<fs::path> Store::find_from(const Label& label) {
  refresh(label);
  for (auto at = by_step_.rbegin(); at != by_step_.rend() && at->position >= label.position; ++at) {
    fs::path file = path_of_step(folder_, at->position.step);
    if (is_intact(file)) return file;
  }
  const bool may_fit = seen_ && seen_->is_same_run(label) && seen_->position >= label.position;
  return may_fit && is_intact(folder_ / newest_name) ? std::optional(folder_ / newest_name) : std::nullopt;
}

/// Prepares for replacing `file`, which must not cost another run its checkpoint.
void Store::free_name(const fs::path& file, const Label& run) {
  const std::optional<Label> present = read_label(file);
  if (!present || run.replaces(*present)) return;
  if (run.is_same_run(*present)) {
    if (file == path_of_step(folder_, present->position.step)) by_step_.erase(*present);
    return;
  }
  const std::uint64_t number = present->run_id != 0 ? present->run_id : present->position.run_number;
  link_as(file, folder_ / fmt::format("other-run-{}-{}", number, file.filename().string()));
}

/// Gives checkpoint.tutti the name of its step, before a new checkpoint replaces it.
void Store::keep_by_step(const Label& previous, const Label& run) {
  if (run.replaces(previous)) return;
  const fs::path file = path_of_step(folder_, previous.position.step);
  free_name(file, run);
  link_as(folder_ / newest_name, file);
  if (run.is_same_run(previous)) by_step_.insert(previous);
}

/// Removes the run's files that are named by their step, except for the `kept` newest ones. Files that are
/// ahead of `written` stay, and do not count. Returns whether it has freed any space.
bool Store::prune(const Label& written, std::size_t kept) {
  const auto ahead = static_cast<std::size_t>(std::distance(by_step_.upper_bound(written), by_step_.end()));
  bool has_freed = false;
  for (; by_step_.size() > kept + ahead; by_step_.erase(by_step_.begin())) {
    const fs::path file = path_of_step(folder_, by_step_.begin()->position.step);
    if (read_label(file) != *by_step_.begin()) continue;
    std::error_code ignored;
    has_freed = fs::hard_link_count(file, ignored) == 1 || has_freed;
    fs::remove(file, ignored);
  }
  return has_freed;
}

/// Tidies the directory after `written` has become its newest checkpoint.
void Store::conclude(const Label& written, std::size_t kept) {
  seen_ = written;
  prune(written, kept);
  std::error_code ignored;
  const std::optional<Label> partial = read_label(folder_ / partial_name);
  if (partial && partial->position.step <= written.position.step) fs::remove(folder_ / partial_name, ignored);
  if (!std::exchange(has_replaced_files_, false)) return;
  for (const CheckpointFile& file : checkpoints_in(folder_)) {
    if (file.label && written.replaces(*file.label)) fs::remove(file.path, ignored);
  }
}

fs::path Store::replace_newest(const State& checkpoint, const base::StreamedArrays& streamed) {
  const Label label = label_of(checkpoint);
  const std::size_t older = options_.keep.value_or(kept_by_default) - 1;
  fs::path newest = folder_ / newest_name;
  refresh(label);
  if (seen_ && (!label.is_same_run(*seen_) || seen_->position > label.position ||
                (older > 0 && seen_->position.step != label.position.step)))
    keep_by_step(*seen_, label);
  write_durably(newest, checkpoint, streamed);
  conclude(label, older);
  return newest;
}

// The file is named after its step, so it cannot replace a newer checkpoint that another process is writing.
// Whichever process wins the race for checkpoint.tutti, search() finds the highest step.
fs::path Store::write_by_step(const State& checkpoint, const base::StreamedArrays& streamed) {
  const Label label = label_of(checkpoint);
  fs::path file = path_of_step(folder_, label.position.step);
  refresh(label);
  free_name(file, label);
  write_durably(file, checkpoint, streamed);
  by_step_.insert(label);
  refresh(label);
  if (seen_ && seen_->position > label.position) return file;
  if (seen_ && seen_->position.step == label.position.step)
    free_name(folder_ / newest_name, label);
  else if (seen_ && read_label(path_of_step(folder_, seen_->position.step)) != seen_)
    keep_by_step(*seen_, label);
  link_as(file, folder_ / newest_name);
  conclude(label, options_.keep.value_or(kept_by_default));
  return folder_ / newest_name;
}

fs::path Store::write(const State& checkpoint, const base::StreamedArrays& streamed) {
  const bool is_shared = options_.writers == Writers::several;
  std::optional<Lock> lock;
  make_directory(folder_);
  if (options_.writers == Writers::one_job) {
    if (!lock.emplace(folder_, Lock::Mode::exclusive, lock_timeout))
      base::fail<SystemError>("another run writes to '{}' now; give each job a directory of its own",
                              folder_.string());
    require_no_other_writer();
    if (!is_listed_) remove_unfinished(folder_);
  }
  const auto attempt = [&] {
    return is_shared ? write_by_step(checkpoint, streamed) : replace_newest(checkpoint, streamed);
  };
  try {
    return attempt();
  } catch (const SystemError&) {
    // Another writer may have saved a later step, and pruned this one's file before it was linked.
    const Label label = label_of(checkpoint);
    const std::optional<fs::path> later = is_shared ? find_from(label) : std::nullopt;
    if (later) return *later;
    // Otherwise the disk may be full.
    if (options_.keep || !is_intact(folder_ / newest_name) || !prune(label, 0)) throw;
    return attempt();
  }
}

void Store::write_unless_newer(const State& checkpoint) {
  const Label label = label_of(checkpoint);
  const std::optional<fs::path> present = find_from(label);
  if (seen_ && seen_->replaces(label)) return;
  if (!present) {
    write_by_step(checkpoint, {});
  } else if (label.position.is_final && seen_ < read_label(*present)) {
    // The writer has died before it has linked the file, and no later checkpoint will repair that.
    link_as(*present, folder_ / newest_name);
  }
}

void Store::link_newest_as(std::string_view name) {
  if (seen_) free_name(folder_ / name, *seen_);
  link_as(folder_ / newest_name, folder_ / name);
}

void Store::publish(Communicator& ranks, const std::optional<Label>& written) const {
  const std::string text =
      collectives::broadcast_string(ranks, written ? Pointer{*written, base::host_name()}.text() : "");
  if (text.empty()) return;
  const std::string own_file = size_and_time(folder_ / newest_name);
  const bool sees_file = collectives::broadcast_string(ranks, own_file) == own_file && !own_file.empty();
  if (sees_file && ranks.rank() != 0) return;
  try {
    update_pointer(folder_, Pointer::parse(text, "the message of rank 0"));
  } catch (const Error& error) {
    collectives::log_of(ranks).once(base::Level::warning,
                                    "the checkpoint is saved, but this node cannot record where it is: {}",
                                    error.what());
  }
}

void Store::require_room(std::uint64_t bytes, std::size_t copies, std::string_view advice) const {
  std::uint64_t present = 0;
  std::error_code error;
  for (const CheckpointFile& file : checkpoints_in(folder_))
    present +=
        fs::file_size(file.path, error) / std::max<std::uintmax_t>(1, fs::hard_link_count(file.path, error));
  const std::uint64_t needed = copies * bytes - std::min(copies * bytes, present);
  if (has_room(folder_, needed)) return;
  base::fail<SystemError>(
      "'{}' has no room for {} checkpoints of {}: {} more are needed, and {} are free; {}", folder_.string(),
      copies, base::text_of_bytes(static_cast<double>(bytes)),
      base::text_of_bytes(static_cast<double>(needed)),
      base::text_of_bytes(static_cast<double>(fs::space(folder_, error).available)), advice);
}

void write_durably(const fs::path& file, const State& state, const base::StreamedArrays& streamed) {
  make_directory(file.parent_path());
  base::StateEncoder(state, streamed).save(file.string());
  flush_names(file.parent_path());
}

void remove_unfinished(const fs::path& folder, std::optional<Seconds> idle_time) {
  std::error_code error;
  for (const fs::directory_entry& entry : base::list_folder(folder)) {
    const std::string name = entry.path().filename().string();
    if (!name.starts_with("checkpoint") || !name.ends_with(".new")) continue;
    const fs::file_time_type written = entry.last_write_time(error);
    if (!idle_time || (!error && fs::file_time_type::clock::now() - written > *idle_time))
      fs::remove(entry.path(), error);
  }
}

}  // namespace tutti::checkpoints
