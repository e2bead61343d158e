#include "fakes/fake_nccl.hpp"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cstring>
#include <functional>
#include <random>
#include <thread>
#include <utility>

#include "base/error.hpp"
#include "simd/simd.hpp"

namespace tutti::fakes {

namespace {

constexpr std::size_t channel_bytes = 16 << 10;
constexpr std::size_t most_ranks = 8;

/// Transfers bytes from one rank to another.
struct Channel {
  std::atomic<std::uint64_t> written{0};
  std::atomic<std::uint64_t> read{0};
  std::array<std::byte, channel_bytes> data;
};

/// The memory that the ranks of a communicator share. Its initial state is all zeros.
struct Segment {
  std::atomic<std::uint32_t> joined;
  std::array<Channel, most_ranks * most_ranks> channels;
};

}  // namespace

struct FakeNccl::Transfer {
  Rank peer = 0;
  bool sends = false;
  std::byte* data = nullptr;
  std::size_t bytes = 0;
  std::size_t moved = 0;
};

/// Calls that are added to a stream together.
struct FakeNccl::Group {
  std::shared_ptr<Comm> comm = {};
  cuda::Stream stream = nullptr;
  std::vector<Transfer> transfers = {};
  std::vector<std::function<void()>> after = {};  ///< called when all transfers are complete
  std::vector<std::vector<std::byte>> aside = {};
  bool hangs = false;
  int depth = 0;

  bool advance();
};

struct FakeNccl::Comm {
  std::string name;
  Segment* segment = nullptr;
  Rank rank = 0;
  Rank ranks = 0;
  std::vector<std::shared_ptr<Group>> waiting;  ///< accepted groups that are not yet on their stream
  std::atomic<bool> aborted{false};
  std::string failure;
  unsigned asked = 0;
  bool is_launching = false;  ///< whether a thread is putting `waiting` on the streams

  ~Comm() {
    if (segment != nullptr) munmap(segment, sizeof(Segment));
  }

  Channel& channel(Rank from, Rank to) const {
    return segment->channels[static_cast<std::size_t>(from) * most_ranks + static_cast<std::size_t>(to)];
  }
};

bool FakeNccl::Group::advance() {
  if (comm->aborted) return true;
  if (hangs) return false;
  std::array<bool, 2 * most_ranks> busy{};  // one transfer in each direction at a time, in the order of calls
  bool all = true;
  for (Transfer& t : transfers) {
    if (t.moved == t.bytes) continue;
    all = false;
    bool& taken = busy[static_cast<std::size_t>(t.peer) * 2 + (t.sends ? 1 : 0)];
    if (std::exchange(taken, true)) continue;
    Channel& channel = t.sends ? comm->channel(comm->rank, t.peer) : comm->channel(t.peer, comm->rank);
    const std::uint64_t written = channel.written.load(std::memory_order_acquire);
    const std::uint64_t read = channel.read.load(std::memory_order_acquire);
    const std::uint64_t at = t.sends ? written : read;
    const std::size_t most = t.sends ? channel_bytes - (written - read) : written - read;
    const std::size_t bytes = std::min({most, t.bytes - t.moved, channel_bytes - at % channel_bytes});
    std::byte* const there = channel.data.data() + at % channel_bytes;
    std::byte* const here = t.data + t.moved;
    std::memcpy(t.sends ? there : here, t.sends ? here : there, bytes);
    (t.sends ? channel.written : channel.read).store(at + bytes, std::memory_order_release);
    t.moved += bytes;
  }
  if (!all) return false;
  for (const auto& run : after) run();
  return true;
}

FakeNccl::FakeNccl(std::shared_ptr<FakeDevice> device, const FakeNcclOptions& options)
    : device_(std::move(device)), options_(options) {}

FakeNccl::~FakeNccl() = default;

cuda::NcclId FakeNccl::make_id() {
  std::random_device random;
  cuda::NcclId id{};
  const std::string name = fmt::format("/tutti-test-{:08x}{:08x}", random(), random());
  std::memcpy(id.data(), name.data(), name.size());
  return id;
}

cuda::NcclComm FakeNccl::join(const cuda::NcclId& id, Rank rank, Rank ranks) {
  if (options_.fail_join) throw SystemError("ncclCommInitRank: injected failure");
  auto comm = std::make_shared<Comm>();
  comm->name = reinterpret_cast<const char*>(id.data());
  comm->rank = rank;
  comm->ranks = ranks;
  const int file = shm_open(comm->name.c_str(), O_RDWR | O_CREAT, 0600);
  if (file < 0 || ftruncate(file, sizeof(Segment)) != 0) throw SystemError("ncclCommInitRank: no memory");
  void* const memory = mmap(nullptr, sizeof(Segment), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  close(file);
  if (memory == MAP_FAILED) throw SystemError("ncclCommInitRank: mmap failed");
  comm->segment = static_cast<Segment*>(memory);
  if (comm->segment->joined.fetch_add(1) + 1 == static_cast<std::uint32_t>(ranks))
    shm_unlink(comm->name.c_str());
  const std::scoped_lock lock(mutex_);
  comms_.push_back(comm);
  return comm.get();
}

std::string FakeNccl::state(cuda::NcclComm handle) {
  std::vector<std::shared_ptr<Group>> ready;
  {
    const std::scoped_lock lock(mutex_);
    Comm& comm = *static_cast<Comm*>(handle);
    if (!comm.failure.empty()) return comm.failure;
    if (comm.segment->joined.load() < static_cast<std::uint32_t>(comm.ranks)) return "in progress";
    if (comm.is_launching) return "two threads use the communicator at the same time";
    if (comm.waiting.empty()) return {};
    if (++comm.asked % 3 != 0) return "in progress";
    ready = std::exchange(comm.waiting, {});
    comm.is_launching = true;
  }
  std::this_thread::yield();  // a launch takes time, in which another thread could come
  for (const auto& group : ready) device_->enqueue(group->stream, [group] { return group->advance(); });
  const std::scoped_lock lock(mutex_);
  ready.front()->comm->is_launching = false;
  return {};
}

void FakeNccl::leave(cuda::NcclComm handle) noexcept {
  const std::scoped_lock lock(mutex_);
  std::erase_if(comms_, [&](const auto& comm) { return comm.get() == handle; });
}

void FakeNccl::abort(cuda::NcclComm handle) noexcept {
  const std::scoped_lock lock(mutex_);
  const auto found = std::ranges::find_if(comms_, [&](const auto& comm) { return comm.get() == handle; });
  if (found == comms_.end()) std::terminate();  // destroyed twice, or after leave()
  (*found)->aborted = true;
  (*found)->waiting.clear();  // they own the communicator
  shm_unlink((*found)->name.c_str());
  comms_.erase(found);
}

std::size_t FakeNccl::joined() const {
  const std::scoped_lock lock(mutex_);
  return comms_.size();
}

void FakeNccl::group_start() {
  const std::scoped_lock lock(mutex_);
  if (!open_) open_ = std::make_shared<Group>();
  ++open_->depth;
}

void FakeNccl::group_end() {
  const std::scoped_lock lock(mutex_);
  if (--open_->depth > 0) return;
  const auto group = std::exchange(open_, nullptr);
  if (!group->comm) return;
  ++groups_;
  if (options_.fail_at != 0 && groups_ >= options_.fail_at) {
    group->comm->failure = "remote process exited or there was a network error (injected)";
    group->hangs = true;
  }
  if (groups_ == options_.hang_at) group->hangs = true;
  group->comm->waiting.push_back(group);
}

void FakeNccl::add(cuda::NcclComm handle, cuda::Stream stream, Transfer transfer) {
  const auto found = std::ranges::find_if(comms_, [&](const auto& comm) { return comm.get() == handle; });
  if (found == comms_.end()) throw SystemError("invalid usage: no such communicator");
  if (!(*found)->waiting.empty()) throw SystemError("invalid usage: a call before this is in progress");
  if (open_->comm && (open_->comm != *found || open_->stream != stream))
    throw SystemError("invalid usage: one communicator and stream a group, here");
  open_->comm = *found;
  open_->stream = stream;
  if (transfer.bytes > 0) open_->transfers.push_back(transfer);
}

void FakeNccl::send(const void* data, std::size_t count, DType type, Rank peer, cuda::NcclComm comm,
                    cuda::Stream stream) {
  group_start();
  auto* const bytes = static_cast<std::byte*>(const_cast<void*>(data));
  add(comm, stream, {.peer = peer, .sends = true, .data = bytes, .bytes = count * size_of(type)});
  group_end();
}

void FakeNccl::receive(void* data, std::size_t count, DType type, Rank peer, cuda::NcclComm comm,
                       cuda::Stream stream) {
  group_start();
  add(comm, stream,
      {.peer = peer, .sends = false, .data = static_cast<std::byte*>(data), .bytes = count * size_of(type)});
  group_end();
}

/// Each rank receives its own blocks from all ranks and adds them.
void FakeNccl::reduce_scatter(const void* in, void* out, std::size_t count, DType type, Op op,
                              cuda::NcclComm handle, cuda::Stream stream) {
  const Comm& comm = *static_cast<Comm*>(handle);
  const std::size_t bytes = count * size_of(type);
  const auto* const blocks = static_cast<const std::byte*>(in);
  const auto me = static_cast<std::size_t>(comm.rank);
  require_aligned(in, type);
  require_aligned(out, type);
  group_start();
  std::vector<const void*> contributions;
  for (Rank r = comm.ranks - 1; r >= 0; --r) {
    const auto peer = static_cast<std::size_t>(r);
    open_->aside.emplace_back(bytes);
    std::byte* const copy = open_->aside.back().data();
    contributions.push_back(copy);
    if (r == comm.rank) {
      // The rank's own block is also copied when the stream reaches this point, not earlier.
      open_->after.emplace_back(
          [copy, from = blocks + me * bytes, bytes] { std::memcpy(copy, from, bytes); });
    } else {
      send(blocks + peer * bytes, count, type, r, handle, stream);
      receive(copy, count, type, r, handle, stream);
    }
  }
  if (comm.ranks == 1) add(handle, stream, {});
  const std::uint64_t divisor = op == Op::average ? static_cast<std::uint64_t>(comm.ranks) : 0;
  open_->after.emplace_back([=] {
    simd::reduce_many(op, type, {out, type}, contributions, type, count, divisor);
  });
  group_end();
}

void FakeNccl::all_reduce(const void* in, void* out, std::size_t count, DType type, Op op,
                          cuda::NcclComm handle, cuda::Stream stream) {
  reduce(in, out, count, type, op, -1, handle, stream);
}

/// If root is -1, all ranks receive the result.
void FakeNccl::reduce(const void* in, void* out, std::size_t count, DType type, Op op, Rank root,
                      cuda::NcclComm handle, cuda::Stream stream) {
  const Comm& comm = *static_cast<Comm*>(handle);
  const std::size_t bytes = count * size_of(type);
  const bool receives = root < 0 || root == comm.rank;
  require_aligned(in, type);
  if (receives) require_aligned(out, type);
  group_start();
  std::vector<const void*> contributions;
  for (Rank r = comm.ranks - 1; r >= 0; --r) {
    if (r != comm.rank && (root < 0 || root == r)) send(in, count, type, r, handle, stream);
    if (!receives) continue;
    if (r == comm.rank) {
      contributions.push_back(in);
      continue;
    }
    open_->aside.emplace_back(bytes);
    contributions.push_back(open_->aside.back().data());
    receive(open_->aside.back().data(), count, type, r, handle, stream);
  }
  if (comm.ranks == 1) add(handle, stream, {});
  const std::uint64_t divisor = op == Op::average ? static_cast<std::uint64_t>(comm.ranks) : 0;
  if (receives) {
    open_->after.emplace_back([=] {
      simd::reduce_many(op, type, {out, type}, contributions, type, count, divisor);
    });
  }
  group_end();
}

void FakeNccl::all_gather(const void* in, void* out, std::size_t count, DType type, cuda::NcclComm handle,
                          cuda::Stream stream) {
  const Comm& comm = *static_cast<Comm*>(handle);
  const std::size_t bytes = count * size_of(type);
  auto* const blocks = static_cast<std::byte*>(out);
  require_aligned(in, type);
  require_aligned(out, type);
  group_start();
  for (Rank r = 0; r < comm.ranks; ++r) {
    if (r == comm.rank) continue;
    send(in, count, type, r, handle, stream);
    receive(blocks + static_cast<std::size_t>(r) * bytes, count, type, r, handle, stream);
  }
  if (comm.ranks == 1) add(handle, stream, {});
  open_->after.emplace_back(
      [=, own = blocks + static_cast<std::size_t>(comm.rank) * bytes] { std::memmove(own, in, bytes); });
  group_end();
}

void FakeNccl::broadcast(void* data, std::size_t count, DType type, Rank root, cuda::NcclComm handle,
                         cuda::Stream stream) {
  const Comm& comm = *static_cast<Comm*>(handle);
  require_aligned(data, type);
  group_start();
  if (comm.rank == root) {
    for (Rank r = 0; r < comm.ranks; ++r) {
      if (r != root) send(data, count, type, r, handle, stream);
    }
    if (comm.ranks == 1) add(handle, stream, {});
  } else {
    receive(data, count, type, root, handle, stream);
  }
  group_end();
}

}  // namespace tutti::fakes
