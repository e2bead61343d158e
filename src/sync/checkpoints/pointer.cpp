#include "checkpoints/pointer.hpp"

#include <fmt/format.h>

#include <cstdint>
#include <span>
#include <sstream>

#include "base/error.hpp"
#include "base/file.hpp"
#include "base/stored_format.hpp"
#include "checkpoints/directory.hpp"
#include "tutti/version.hpp"

namespace tutti::checkpoints {
namespace {

/// The first line has the kind, the version and the release. The second has the step, the node, the run ID
/// and the run number.
constexpr base::StoredFormat pointer_format{"checkpoint-pointer", 2};

std::string with_first_line(const std::string& second_line) {
  return fmt::format("{} {} {}\n{}\n", pointer_format.kind, pointer_format.version, version, second_line);
}

/// Version 1 was the second line alone, without the run number.
std::string upgraded_pointer(const std::string& text) {
  return text.starts_with(pointer_format.kind) ? text : with_first_line(text + " 0");
}

}  // namespace

std::string Pointer::text() const {
  return with_first_line(
      fmt::format("{} {} {} {}", label.position.step, node, label.run_id, label.position.run_number));
}

Pointer Pointer::parse(const std::string& text, const std::string& origin) {
  std::istringstream words(upgraded_pointer(text));
  std::string kind;
  std::uint64_t found_version = 0;
  std::string release;
  if (words >> kind >> found_version >> release)
    base::require_known_version(pointer_format, found_version, origin, release);
  Pointer pointer;
  words >> pointer.label.position.step >> pointer.node >> pointer.label.run_id >>
      pointer.label.position.run_number;
  base::require(!words.fail(),
                "{} is damaged; it should name the node that has the newest checkpoint. Make sure that this "
                "node is part of the job, and delete the file",
                origin);
  return pointer;
}

std::optional<Elsewhere> find_elsewhere(const std::filesystem::path& folder,
                                        const std::optional<Label>& known) {
  const std::string path = (folder / pointer_name).string();
  if (!std::filesystem::exists(base::status_of(path))) return {};
  Elsewhere found{Pointer::parse(std::string(*base::map_file(path)), fmt::format("'{}'", path))};
  if (!known) return found;
  const Label& theirs = found.pointer.label;
  found.is_other_run = !known->is_same_run(theirs) && !known->replaces(theirs);
  found.is_newer = known->position < theirs.position;
  if (!found.is_other_run && !found.is_newer) return {};
  return found;
}

void require_step_of_pointer(const std::string& run, std::uint64_t step) {
  const std::optional<Elsewhere> found = find_elsewhere(run);
  if (found && found->pointer.label.position.step > step) throw_elsewhere(run, found->pointer);
}

void throw_elsewhere(const std::string& run, const Pointer& pointer) {
  base::fail<InvalidArgument>(
      "the newest checkpoint of '{0}' is that of step {1} on the node {2}, but no rank of this job has "
      "found it; include that node, or copy its directory to any node. To do without that checkpoint, "
      "delete '{0}/{3}' on all nodes",
      run, pointer.label.position.step, pointer.node, pointer_name);
}

void update_pointer(const std::filesystem::path& folder, const Pointer& pointer) {
  std::error_code ignored;  // the write reports the cause
  const std::optional<Label> newest = read_label(folder / newest_name);
  if (newest && newest->is_same_run(pointer.label) && newest->position >= pointer.label.position) {
    std::filesystem::remove(folder / pointer_name, ignored);
    return;
  }
  std::filesystem::create_directories(folder, ignored);
  const std::string text = pointer.text();
  base::write_atomically((folder / pointer_name).string(), {std::as_bytes(std::span(text))});
}

}  // namespace tutti::checkpoints
