#include "transport/shared_memory.hpp"

#include <fcntl.h>
#include <fmt/format.h>
#include <poll.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <sstream>
#include <string_view>
#include <utility>

#include "base/bits.hpp"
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

/// Throws SystemError on every rank if any rank passes an error message. The message comes from the lowest
/// such rank, and for ranks without a message the error is a base::PeerSystemError. Collective.
void throw_if_any_failed(const LocalRank& place, const std::string& error_message) {
  for (const SetupRecord& record : place.gather(record_of(error_message))) {
    if (text_of(record).empty()) continue;
    if (error_message.empty()) throw base::PeerSystemError(std::string(text_of(record)));
    throw SystemError(std::string(text_of(record)));
  }
}

/// Throws SystemError if `total` bytes are not available. Without this check, a later page fault could end
/// the process with SIGBUS.
void require_free_memory(std::size_t total, std::uint64_t limit) {
  const std::uint64_t room = limit > 0 ? limit : base::find_memory().available;
  if (total > room) {
    base::fail<SystemError>(
        "cannot allocate {} bytes of shared memory on {}: only {} bytes are available; "
        "free some memory, or increase TUTTI_SHM_LIMIT if it is set",
        total, base::host_name(), room);
  }
}

/// See make_process_memory_factory().
class ProcessSharer final : public SharedMemoryFactory {
 public:
  explicit ProcessSharer(std::uint64_t limit) : limit_(limit) {}

  std::shared_ptr<SharedMemory> allocate(const LocalRank& place, std::size_t part_bytes,
                                         std::size_t unreserved_bytes) override {
    const std::size_t total = part_bytes * static_cast<std::size_t>(place.ranks);
    const Descriptor memory = place.rank == 0 ? create_and_send(place, total) : receive(place);
    std::shared_ptr<Mapping> mapping;
    std::string error_message;
    try {
      mapping = std::make_shared<Mapping>(memory.number(), total);
      reserve_memory(memory, part_bytes * static_cast<std::size_t>(place.rank),
                     part_bytes - unreserved_bytes);
    } catch (const SystemError& error) {
      error_message = error.what();
    }
    throw_if_any_failed(place, error_message);
    probe(place, *mapping, part_bytes);
    mapping->protect_from_children();
    return mapping;
  }

 private:
  /// Creates the memory on rank 0 and sends its descriptor to the other ranks. Collective with receive().
  Descriptor create_and_send(const LocalRank& place, std::size_t total) const {
    Descriptor memory;
    std::optional<DescriptorServer> server;
    std::string error_message;
    try {
      memory = create_memory(total, limit_, server.emplace().name());
    } catch (const SystemError& error) {
      error_message = error.what();
    }
    throw_if_any_failed(place, error_message);
    place.gather(record_of(fmt::format("{} {} {}", server->name(), getpid(), memory.number())));
    int callers = 0;
    for (const SetupRecord& record : place.gather(SetupRecord{})) callers += record[0] == 'c' ? 1 : 0;
    server->serve(memory.number(), callers);
    throw_if_any_failed(place,
                        "");  // now every rank has opened the memory, and this descriptor may be closed
    return memory;
  }

  /// Receives the descriptor from rank 0. Collective with create_and_send().
  ///
  /// The socket and the memory have the same random name. So a peer that only claims to be on this machine
  /// can name no other file, and no memory of another job.
  static Descriptor receive(const LocalRank& place) {
    throw_if_any_failed(place, "");
    std::istringstream offer{std::string(text_of(place.gather(SetupRecord{})[0]))};
    std::string name;
    std::int64_t process = 0;
    std::int64_t number = 0;
    const bool is_valid = (offer >> name >> process >> number) && DescriptorServer::is_random_name(name);
    const Descriptor connection = is_valid ? connect_to(name) : Descriptor();
    place.gather(record_of(connection ? "connected" : ""));
    Descriptor memory = connection ? receive_from(connection) : Descriptor();
    if (!memory && is_valid) memory = open_memory(process, number, name);
    std::string error_message;
    if (!memory) {
      const std::string reason = !is_valid         ? "its offer is malformed"
                                 : errno == ENOENT ? "it has ended, or is in another PID namespace"
                                                   : base::errno_text(errno);
      error_message = fmt::format("cannot open the shared memory of rank 0 on {}, as rank {} of {}: {}",
                                  base::host_name(), place.rank, place.ranks, reason);
    }
    throw_if_any_failed(place, error_message);
    return memory;
  }

  /// Tests that every rank reads what the next one has written. Reading all parts would map pages of each.
  static void probe(const LocalRank& place, const Mapping& mapping, std::size_t part_bytes) {
    const auto word = [&](Rank rank) {
      return reinterpret_cast<volatile std::uint64_t*>(mapping.data() +
                                                       part_bytes * static_cast<std::size_t>(rank));
    };
    std::uint64_t nonce = 0;
    if (getrandom(&nonce, sizeof nonce, 0) != sizeof nonce) nonce = static_cast<std::uint64_t>(getpid());
    *word(place.rank) = nonce;
    std::string error_message;
    const auto all = place.gather(record_of(fmt::format("{}", nonce)));
    const Rank next = (place.rank + 1) % place.ranks;
    if (fmt::format("{}", *word(next)) != text_of(all[static_cast<std::size_t>(next)]))
      error_message = fmt::format("shared memory does not work on {}: rank {} cannot read what rank {} wrote",
                                  base::host_name(), place.rank, next);
    throw_if_any_failed(place, error_message);
    *word(place.rank) = 0;
    place.gather(SetupRecord{});
  }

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

std::optional<Rank> ProcessMonitor::ended_rank() const {
  if (processes_.empty()) return std::nullopt;
  const std::size_t turns = base::ceil_div(processes_.size(), processes_per_call);
  for (std::size_t i = calls_++ % turns; i < processes_.size(); i += turns) {
    if (has_process_ended(processes_[i].second)) return processes_[i].first;
  }
  return std::nullopt;
}

}  // namespace tutti::transport
