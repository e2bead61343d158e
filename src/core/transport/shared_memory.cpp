#include "transport/shared_memory.hpp"

#include <fcntl.h>
#include <fmt/format.h>
#include <poll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <sstream>
#include <string_view>
#include <utility>

#include "base/bits.hpp"
#include "base/clock.hpp"
#include "base/error.hpp"
#include "base/fork.hpp"
#include "base/host.hpp"
#include "transport/descriptor.hpp"

// The headers of RHEL 8 are older than these calls, but the kernel may have them. If not, they fail.
#ifndef SYS_pidfd_open
#define SYS_pidfd_open 434  // on x86-64, Arm, POWER and RISC-V alike
#endif
#ifndef MADV_POPULATE_WRITE
#define MADV_POPULATE_WRITE 23
#endif

namespace tutti::transport {
namespace {

/// A memfd that is mapped into this process.
struct Mapping final : SharedMemory {
  Mapping(int descriptor, std::size_t size) : bytes_(size) {
    void* at = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_SHARED, descriptor, 0);
    if (at == MAP_FAILED)
      base::fail<SystemError>("cannot map {} bytes of shared memory into this process: {}", size,
                              base::errno_text(errno));
    data_ = static_cast<std::byte*>(at);
  }

  ~Mapping() override {
    protection_.reset();
    munmap(data_, bytes_);
  }

  std::byte* data() const override { return data_; }

  std::size_t bytes() const override { return bytes_; }

  /// Makes the memory read-only in forked children. Unlike private memory it is not copied for them, so what
  /// a child wrote would change the buffers of its parent.
  void protect_from_children() {
    protection_ = base::in_forked_children([this] { mprotect(data_, bytes_, PROT_READ); });
  }

 private:
  std::byte* data_;
  std::size_t bytes_;
  std::shared_ptr<void> protection_;
};

/// Stores a string in a record; longer ones are cut.
SetupRecord record_of(std::string_view text) {
  SetupRecord record{};
  text.copy(record.data(), record.size() - 1);
  return record;
}

std::string_view text_of(const SetupRecord& record) {
  return {record.data(), strnlen(record.data(), record.size())};
}

/// Throws SystemError if any rank has gathered an error message. The message comes from the lowest such rank,
/// and for ranks without an `own` message the error is a base::PeerSystemError.
void throw_first_error(const std::vector<SetupRecord>& records, const std::string& own) {
  for (const SetupRecord& record : records) {
    if (text_of(record).empty()) continue;
    if (own.empty()) throw base::PeerSystemError(std::string(text_of(record)));
    throw SystemError(std::string(text_of(record)));
  }
}

/// The memory that is free. Reading it from Linux takes several times as long as the rest of a split(). So a
/// reading stands for a second, as long as the requests since then amount to a small part of it.
std::uint64_t free_memory_for(std::size_t bytes) {
  thread_local Seconds expiry{0};
  thread_local std::uint64_t available = 0;
  thread_local std::uint64_t requested = 0;
  const Seconds now = base::SteadyClock().now();
  requested += bytes;
  if (now >= expiry || requested > available / 16) {
    available = base::find_memory().available;
    requested = bytes;
    expiry = now + Seconds(1);
  }
  return available;
}

/// Throws SystemError if `total` bytes are not available. Without this check, a later page fault could end
/// the process with SIGBUS.
void require_free_memory(std::size_t total, std::uint64_t limit) {
  const std::uint64_t room = limit > 0 ? limit : free_memory_for(total);
  if (total > room) {
    base::fail<SystemError>(
        "cannot allocate {} bytes of shared memory on {}: only {} bytes are available; "
        "free some memory, or increase TUTTI_SHM_LIMIT if it is set",
        total, base::host_name(), room);
  }
}

/// Returns the message of the SystemError that `action` throws, or nothing.
template <class Action>
std::string error_of(const Action& action) {
  try {
    action();
    return {};
  } catch (const SystemError& error) {
    return error.what();
  }
}

/// One rank's part in ProcessSharer::allocate(). Its public functions are collective.
///
/// The memory and the socket have the same random name. So a peer that only claims to be on this machine can
/// name no other file, and no memory of another job.
class Handover {
 public:
  Handover(const LocalRank& place, std::size_t part_bytes, std::size_t unreserved_bytes, std::uint64_t limit)
      : place_(place), part_bytes_(part_bytes), unreserved_bytes_(unreserved_bytes), limit_(limit) {}

  /// Creates the memory on rank 0, which the others try to open through /proc.
  void offer() {
    std::string text;
    if (place_.rank == 0) {
      text = error_of(
          [this] { memory_ = create_memory(total(), limit_, name_ = DescriptorServer::random_name()); });
      if (memory_) text = fmt::format("{}{} {} {}", offer_mark, name_, getpid(), memory_.number());
    }
    const SetupRecord record = place_.gather(record_of(text))[0];
    if (place_.rank == 0 && !memory_) throw SystemError(text);
    if (place_.rank == 0) return;
    if (record[0] != offer_mark) throw base::PeerSystemError(std::string(text_of(record)));
    std::istringstream words{std::string(text_of(record).substr(1))};
    std::int64_t process = 0;
    std::int64_t number = 0;
    if ((words >> name_ >> process >> number) && DescriptorServer::is_random_name(name_)) {
      memory_ = open_memory(process, number, name_);
      if (!memory_)
        obstacle_ =
            errno == ENOENT ? "it has ended, or is in another PID namespace" : base::errno_text(errno);
    } else {
      name_.clear();
      obstacle_ = "its offer is malformed";
    }
  }

  /// Returns the mapped memory. Afterwards no rank needs the descriptor of rank 0.
  std::shared_ptr<Mapping> map() {
    std::string error = memory_ ? try_to_map() : std::string();
    std::vector<SetupRecord> outcomes = place_.gather(record_of(memory_ ? error : lacks_memory));
    if (std::ranges::count(outcomes, lacks_memory, text_of) > 0) {
      send_through_socket();
      if (!mapping_ && error.empty()) error = try_to_map();
      outcomes = place_.gather(record_of(error));
    }
    throw_first_error(outcomes, error);
    return mapping_;
  }

 private:
  static constexpr char offer_mark = '+';  ///< no error message begins with it
  static constexpr std::string_view lacks_memory = "?";

  std::size_t total() const { return part_bytes_ * static_cast<std::size_t>(place_.ranks); }

  /// Returns an error message, or nothing.
  std::string try_to_map() {
    if (!memory_)
      return fmt::format("cannot open the shared memory of rank 0 on {}, as rank {} of {}: {}",
                         base::host_name(), place_.rank, place_.ranks, obstacle_);
    return error_of([this] {
      mapping_ = std::make_shared<Mapping>(memory_.number(), total());
      reserve_memory(memory_, part_bytes_ * static_cast<std::size_t>(place_.rank),
                     part_bytes_ - unreserved_bytes_);
    });
  }

  /// For ranks that /proc does not let in, such as those in containers of their own.
  void send_through_socket() {
    std::optional<DescriptorServer> server;
    const std::string error = place_.rank == 0 ? error_of([&] { server.emplace(name_); }) : std::string();
    throw_first_error(place_.gather(record_of(error)), error);
    const Descriptor connection = !memory_ && !name_.empty() ? connect_to(name_) : Descriptor();
    const std::vector<SetupRecord> callers = place_.gather(record_of(connection ? lacks_memory : ""));
    if (server)
      server->serve(memory_.number(), static_cast<int>(std::ranges::count(callers, lacks_memory, text_of)));
    if (connection) memory_ = receive_from(connection);
  }

  const LocalRank& place_;
  std::size_t part_bytes_;
  std::size_t unreserved_bytes_;
  std::uint64_t limit_;
  std::string name_;      ///< empty if the offer is malformed
  std::string obstacle_;  ///< why /proc did not work
  Descriptor memory_;
  std::shared_ptr<Mapping> mapping_;
};

/// See make_process_memory_factory().
class ProcessSharer final : public SharedMemoryFactory {
 public:
  explicit ProcessSharer(std::uint64_t limit) : limit_(limit) {}

  std::shared_ptr<SharedMemory> allocate(const LocalRank& place, std::size_t part_bytes,
                                         std::size_t unreserved_bytes) override {
    Handover handover(place, part_bytes, unreserved_bytes, limit_);
    handover.offer();
    const std::shared_ptr<Mapping> mapping = handover.map();
    mapping->protect_from_children();
    return mapping;
  }

 private:
  std::uint64_t limit_;
};

/// Ordinary memory of one process, for ranks that are threads.
class HeapMemory final : public SharedMemory {
 public:
  explicit HeapMemory(std::size_t bytes)
      : data_(static_cast<std::byte*>(std::aligned_alloc(4096, bytes)), std::free), bytes_(bytes) {
    if (!data_) throw std::bad_alloc();
    std::memset(data_.get(), 0, bytes);
  }

  std::byte* data() const override { return data_.get(); }

  std::size_t bytes() const override { return bytes_; }

 private:
  std::unique_ptr<std::byte, void (*)(void*)> data_;
  std::size_t bytes_;
};

/// See make_thread_memory_factory(). Rank 0 allocates the memory. The others copy its std::shared_ptr while
/// rank 0 waits.
class ThreadSharer final : public SharedMemoryFactory {
 public:
  std::shared_ptr<SharedMemory> allocate(const LocalRank& place, std::size_t part_bytes,
                                         std::size_t /*unreserved_bytes*/) override {
    std::shared_ptr<SharedMemory> memory;
    if (place.rank == 0)
      memory = std::make_shared<HeapMemory>(part_bytes * static_cast<std::size_t>(place.ranks));
    SetupRecord record{};
    const auto* address = &memory;
    std::memcpy(record.data(), &address, sizeof address);
    const auto all = place.gather(record);
    if (place.rank != 0) {
      const std::shared_ptr<SharedMemory>* source = nullptr;
      std::memcpy(&source, all[0].data(), sizeof source);
      memory = *source;
    }
    place.gather(SetupRecord{});
    return memory;
  }
};

/// A process counts as ended even if its parent has not yet waited for it, which kill() would not show.
bool has_process_ended(int pid) {
  const Descriptor process(static_cast<int>(syscall(SYS_pidfd_open, pid, 0)));
  if (!process) return errno == ESRCH;
  pollfd watched{process.number(), POLLIN, 0};
  return poll(&watched, 1, 0) > 0 && (watched.revents & POLLIN) != 0;
}

}  // namespace

Descriptor create_memory(std::size_t bytes, std::uint64_t limit, const std::string& name) {
  require_free_memory(bytes, limit);
  Descriptor memory(memfd_create(name.c_str(), MFD_CLOEXEC));
  if (!memory || ftruncate(memory.number(), static_cast<off_t>(bytes)) != 0)
    base::fail<SystemError>("cannot create {} bytes of shared memory on {}: {}", bytes, base::host_name(),
                            base::errno_text(errno));
  return memory;
}

Descriptor open_memory(std::int64_t process, std::int64_t descriptor, const std::string& name) {
  // O_PATH pins the file without opening it, which for a device or a FIFO would already have effects.
  const Descriptor pinned(
      open(fmt::format("/proc/{}/fd/{}", process, descriptor).c_str(), O_PATH | O_CLOEXEC));
  if (!pinned) return Descriptor();
  const std::string own_link = fmt::format("/proc/self/fd/{}", pinned.number());
  std::error_code error;
  if (std::filesystem::read_symlink(own_link, error) == fmt::format("/memfd:{} (deleted)", name))
    return Descriptor(open(own_link.c_str(), O_RDWR | O_CLOEXEC));
  errno = error ? error.value() : ENOENT;
  return Descriptor();
}

void reserve_memory(const Descriptor& memory, std::size_t begin, std::size_t bytes) {
  const int error = posix_fallocate(memory.number(), static_cast<off_t>(begin), static_cast<off_t>(bytes));
  if (error != 0)
    base::fail<SystemError>("cannot reserve {} bytes of shared memory on {}: {}", bytes, base::host_name(),
                            base::errno_text(error));
}

void commit_memory(std::span<std::byte> memory) {
  const std::size_t in_page =
      reinterpret_cast<std::uintptr_t>(memory.data()) % static_cast<std::size_t>(getpagesize());
  if (madvise(memory.data() - in_page, in_page + memory.size(), MADV_POPULATE_WRITE) == 0) return;
  if (errno == ENOMEM || errno == EFAULT)
    base::fail<SystemError>("cannot reserve {} bytes of shared memory on {}; free some memory", memory.size(),
                            base::host_name());
}

std::shared_ptr<SharedMemory> map_memory(const Descriptor& memory, std::size_t bytes) {
  return std::make_shared<Mapping>(memory.number(), bytes);
}

std::unique_ptr<SharedMemoryFactory> make_process_memory_factory(std::uint64_t limit) {
  return std::make_unique<ProcessSharer>(limit);
}

std::unique_ptr<SharedMemoryFactory> make_thread_memory_factory() {
  return std::make_unique<ThreadSharer>();
}

ProcessMonitor::ProcessMonitor(const LocalRank& place) {
  std::error_code error;
  const std::string space = std::filesystem::read_symlink("/proc/self/ns/pid", error).string();
  const auto all = place.gather(record_of(fmt::format("{} {}", getpid(), space)));
  for (Rank rank = 0; rank < place.ranks; ++rank) {
    const std::string text(text_of(all[static_cast<std::size_t>(rank)]));
    const int pid = std::atoi(text.c_str());
    if (pid == getpid() || space.empty() || text.substr(text.find(' ') + 1) != space) continue;
    processes_.emplace_back(rank, pid);
  }
}

std::optional<Rank> ProcessMonitor::ended_rank(const std::function<bool(Rank)>& is_needed) const {
  if (processes_.empty()) return std::nullopt;
  const std::size_t turns = base::ceil_div(processes_.size(), processes_per_call);
  for (std::size_t i = calls_++ % turns; i < processes_.size(); i += turns) {
    // What a rank has done is final only after its end, so the order of the two tests matters.
    const auto [rank, pid] = processes_[i];
    if (has_process_ended(pid) && is_needed(rank)) return rank;
  }
  return std::nullopt;
}

}  // namespace tutti::transport
