#include "tracing/trace_file.hpp"

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <charconv>
#include <filesystem>
#include <system_error>

#include "base/error.hpp"
#include "base/stored_format.hpp"
#include "base/wait.hpp"

namespace tutti::tracing {
namespace {

/// tools/report reads this format. The version changes only if an older reader would misread the file.
constexpr base::StoredFormat trace_format{"trace", 1};

/// Each append overwrites it, and writes it again.
constexpr std::string_view end_of_array = "\n]\n";

/// If a rank never reports, the collectives and messages that it took part in would accumulate.
constexpr std::size_t max_incomplete = 1 << 18;

constexpr std::string_view start_of_header =
    "[\n"
    R"({"ph":"M","name":"tutti_trace","pid":0,"args":{"start":)";

// Advisory locks on single bytes. Some cluster file systems have no locks. That matters only
// if several processes write.
constexpr off_t appending_byte = 0;  ///< locked by the process that changes the file
constexpr off_t open_byte = 1;       ///< shared by all that have the file open

/// Calls fcntl(), and returns the type of the lock that it reports, or -errno.
int lock_byte(int descriptor, int command, short type, off_t byte) {
  struct flock lock {};

  lock.l_type = type;
  lock.l_start = byte;
  lock.l_len = 1;
  return fcntl(descriptor, command, &lock) == 0 ? lock.l_type : -errno;
}

/// Keeps other processes away from the end of the file. It does without the lock rather than wait for a
/// process that was stopped.
class AppendLock : private base::NonCopyable {
 public:
  explicit AppendLock(int descriptor) : descriptor_(descriptor) {
    const Seconds deadline = base::Trace::now() + Seconds(1);
    for (base::Backoff backoff({}); base::Trace::now() < deadline; backoff.wait_once()) {
      const int result = lock_byte(descriptor, F_SETLK, F_WRLCK, appending_byte);
      if (result != -EAGAIN && result != -EACCES) return;
    }
  }

  ~AppendLock() { lock_byte(descriptor_, F_SETLK, F_UNLCK, appending_byte); }

 private:
  int descriptor_;
};

}  // namespace

TraceFile::TraceFile(std::string path, double start) : path_(std::move(path)), start_(start) {
  std::error_code ignored;  // open() reports it
  std::filesystem::create_directories(std::filesystem::path(path_).parent_path(), ignored);
  descriptor_ = open(path_.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0666);
  if (descriptor_ < 0) throw_write_error(errno);
  try {
    begin();
  } catch (...) {
    close(descriptor_);
    throw;
  }
}

TraceFile::~TraceFile() {
  close(descriptor_);
}

void TraceFile::begin() {
  const AppendLock lock(descriptor_);
  const bool is_open_elsewhere = lock_byte(descriptor_, F_GETLK, F_WRLCK, open_byte) == F_RDLCK;
  lock_byte(descriptor_, F_SETLK, F_RDLCK, open_byte);
  const std::string header = read_at(0, start_of_header.size() + 32);
  double found = 0;
  if (header.starts_with(start_of_header))
    std::from_chars(header.data() + start_of_header.size(), header.data() + header.size(), found);
  if (found > 0 && is_open_elsewhere) start_ = found;
  if (found == start_) return;
  const std::string empty = fmt::format("{}{},{}}}}}{}", start_of_header, start_,
                                        base::stamp_as_json_members(trace_format), end_of_array);
  const int error = ftruncate(descriptor_, 0) != 0 ? errno : write_at(0, empty);
  if (error != 0) throw_write_error(error);
}

void TraceFile::append(base::TraceBatch batch) {
  for (const base::TraceArrival& arrival : batch.arrivals) add_arrival(arrival, batch.events);
  for (const base::TraceMessage& message : batch.messages) add_message(message, batch.events);
  batch.events += end_of_array;
  const AppendLock lock(descriptor_);
  const std::uint64_t offset = end_of_events();
  if (offset + batch.events.size() > max_bytes)
    base::fail<SystemError>("the trace '{}' has reached {} GiB, which is all that viewers can open", path_,
                            max_bytes >> 30U);
  const int error = write_at(offset, batch.events);
  if (error == 0) return;
  if (ftruncate(descriptor_, static_cast<off_t>(offset + end_of_array.size())) == 0)
    write_at(offset, end_of_array);
  throw_write_error(error);
}

void TraceFile::add_arrival(const base::TraceArrival& arrival, std::string& events) {
  if (incomplete_.size() >= max_incomplete) incomplete_.clear();
  const auto entry =
      incomplete_.try_emplace({arrival.group, arrival.sequence}, Arrivals{arrival.seconds, arrival}).first;
  Arrivals& call = entry->second;
  call.first = std::min(call.first, arrival.seconds);
  if (arrival.seconds > call.last.seconds) call.last = arrival;
  if (++call.count < arrival.ranks) return;
  rows_of(call.last.process)
      .append({base::TraceCategory::late, fmt::format("rank {} came last", call.last.rank),
               Seconds(call.first), Seconds(call.last.seconds),
               fmt::format(R"("group":{},"sequence":{})", arrival.group, arrival.sequence)},
              events);
  incomplete_.erase(entry);
}

// Aligned clocks still differ by up to half the round trip of a ping, and a message can be faster than that,
// above all between two ranks of a host. The two ends arrive here in any order. The first one is written as
// it is, and the span of the second one is extended if its arrow would point backwards in time.
void TraceFile::add_message(base::TraceMessage message, std::string& events) {
  constexpr Seconds shortest_flight{2e-9};  // stays positive when times are rounded to nanoseconds
  Seconds correction{0};
  if (const auto other = unmatched_.extract(message.id)) {
    const Seconds flight =
        message.is_send != 0 ? other.mapped() - message.begin : message.end - other.mapped();
    correction = shortest_flight - flight;
  } else {
    if (unmatched_.size() >= max_incomplete) unmatched_.clear();
    unmatched_.emplace(message.id, message.arrow());
  }
  if (correction > Seconds(0)) {
    if (message.is_send != 0)
      message.begin -= correction;
    else
      message.end += correction;
    // The longer span could overlap its neighbors in the row that its process has reserved.
    message.row = rows_of(message.process)
                      .reserve(base::TraceCategory::message, message.begin,
                               message.end + base::TraceMessage::padding, events);
  }
  message.append_to(events, correction);
}

base::TraceRows& TraceFile::rows_of(base::TraceProcess process) {
  return rows_.try_emplace(process, process, base::TraceRows::first_row_of_writer).first->second;
}

std::uint64_t TraceFile::end_of_events() const {
  constexpr off_t longest_event = 16 << 10;
  const off_t size = lseek(descriptor_, 0, SEEK_END);
  if (size < 0) throw_write_error(errno);
  const auto first = static_cast<std::uint64_t>(std::max<off_t>(0, size - longest_event));
  const std::string tail = read_at(first, longest_event);
  if (tail.ends_with(end_of_array)) return first + tail.size() - end_of_array.size();
  // A process was killed in the middle of a write.
  const std::size_t cut = tail.rfind(",\n");
  if (cut == std::string::npos) base::fail<SystemError>("another program has changed the trace '{}'", path_);
  if (ftruncate(descriptor_, static_cast<off_t>(first + cut)) != 0) throw_write_error(errno);
  return first + cut;
}

std::string TraceFile::read_at(std::uint64_t offset, std::size_t max_bytes_read) const {
  std::string bytes(max_bytes_read, '\0');
  const ssize_t count = pread(descriptor_, bytes.data(), bytes.size(), static_cast<off_t>(offset));
  if (count < 0) throw_write_error(errno);
  bytes.resize(static_cast<std::size_t>(count));
  return bytes;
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
