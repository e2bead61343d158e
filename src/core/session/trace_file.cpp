#include "session/trace_file.hpp"

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <filesystem>
#include <system_error>

#include "base/error.hpp"

namespace tutti::tracing {
namespace {

/// Each append overwrites it, and writes it again.
constexpr std::string_view end_of_array = "\n]\n";

/// Keeps other processes away from the end of the file. Some cluster file systems have no locks. That matters
/// only after a failure, when more than one process writes.
class FileLock : private base::NonCopyable {
 public:
  explicit FileLock(int descriptor) : descriptor_(descriptor) { set(F_WRLCK); }

  ~FileLock() { set(F_UNLCK); }

 private:
  void set(short type) const {
    struct flock whole {};

    whole.l_type = type;
    while (fcntl(descriptor_, F_SETLKW, &whole) != 0 && errno == EINTR) {
    }
  }

  int descriptor_;
};

}  // namespace

TraceFile::TraceFile(std::string path, const std::string& id) : path_(std::move(path)) {
  std::error_code ignored;  // open() reports it
  std::filesystem::create_directories(std::filesystem::path(path_).parent_path(), ignored);
  descriptor_ = open(path_.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0666);
  if (descriptor_ < 0) throw_write_error(errno);
  try {
    begin_with(
        fmt::format("[\n"
                    R"({{"ph":"M","name":"tutti_trace","pid":0,"args":{{"id":"{}"}}}})",
                    id));
  } catch (...) {
    close(descriptor_);
    throw;
  }
}

TraceFile::~TraceFile() {
  close(descriptor_);
}

void TraceFile::begin_with(const std::string& header) {
  const FileLock lock(descriptor_);
  std::string found(header.size(), '\0');
  if (pread(descriptor_, found.data(), found.size(), 0) > 0 && found == header) return;
  const int error = ftruncate(descriptor_, 0) != 0 ? errno : write_at(0, header + std::string(end_of_array));
  if (error != 0) throw_write_error(error);
}

void TraceFile::append(base::TraceBatch batch) {
  for (const base::TraceArrival& arrival : batch.arrivals) add_arrival(arrival, batch.events);
  batch.events += end_of_array;
  const FileLock lock(descriptor_);
  const std::uint64_t before = size();
  if (before < end_of_array.size())
    base::fail<SystemError>("another program has emptied the trace '{}'", path_);
  if (before + batch.events.size() > max_bytes)
    base::fail<SystemError>("the trace '{}' has reached {} GiB, which is all that viewers can open", path_,
                            max_bytes >> 30U);
  const std::uint64_t offset = before - end_of_array.size();
  const int error = write_at(offset, batch.events);
  if (error == 0) return;
  if (ftruncate(descriptor_, static_cast<off_t>(before)) == 0) write_at(offset, end_of_array);
  throw_write_error(error);
}

void TraceFile::add_arrival(const base::TraceArrival& arrival, std::string& events) {
  // If a rank never reports, its collectives would accumulate.
  constexpr std::size_t max_incomplete = 1 << 18;
  if (incomplete_.size() >= max_incomplete) incomplete_.clear();
  const auto entry =
      incomplete_.try_emplace({arrival.group, arrival.sequence}, Arrivals{arrival.seconds, arrival}).first;
  Arrivals& call = entry->second;
  call.first = std::min(call.first, arrival.seconds);
  if (arrival.seconds > call.last.seconds) call.last = arrival;
  if (++call.count < arrival.ranks) return;
  base::TraceRows& rows = rows_.try_emplace(call.last.process, call.last.process).first->second;
  rows.append({base::TraceCategory::late, fmt::format("rank {} came last", call.last.rank),
               Seconds(call.first), Seconds(call.last.seconds),
               fmt::format(R"("group":{},"sequence":{})", arrival.group, arrival.sequence)},
              events);
  incomplete_.erase(entry);
}

std::uint64_t TraceFile::size() const {
  const off_t end = lseek(descriptor_, 0, SEEK_END);
  if (end < 0) throw_write_error(errno);
  return static_cast<std::uint64_t>(end);
}

int TraceFile::write_at(std::uint64_t offset, std::string_view bytes) const {
  for (std::size_t done = 0; done < bytes.size();) {
    const ssize_t written =
        pwrite(descriptor_, bytes.data() + done, bytes.size() - done, static_cast<off_t>(offset + done));
    if (written < 0 && errno != EINTR) return errno;
    done += static_cast<std::size_t>(std::max<ssize_t>(written, 0));
  }
  return 0;
}

void TraceFile::throw_write_error(int error) const {
  base::fail<SystemError>("cannot write the trace '{}': {}", path_, base::errno_text(error));
}

}  // namespace tutti::tracing
