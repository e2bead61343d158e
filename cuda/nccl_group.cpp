#include "cuda/nccl_group.hpp"

#include <algorithm>
#include <chrono>
#include <mutex>
#include <thread>
#include <utility>

#include "base/error.hpp"
#include "cuda/coded.hpp"

namespace tutti::cuda {

using collectives::Call;
using collectives::Status;
using schedule::Collective;

namespace {

/// Time limit for creating the NCCL communicator and for starting a call, if TUTTI_TIMEOUT is not set.
constexpr Seconds join_limit{60};

constexpr const char* busy = "in progress";

constexpr unsigned turns_before_sleep = 100;

}  // namespace

NcclGroup::NcclGroup(std::shared_ptr<DeviceApi> api, std::shared_ptr<NcclApi> nccl,
                     collectives::CommunicatorState& communicator, const NcclId& id)
    : api_(std::move(api)),
      nccl_(std::move(nccl)),
      communicator_(communicator),
      device_(api_->device()),
      stream_(api_),
      comm_(nccl_->join(id, communicator.rank(), communicator.size())) {
  try {
    settle("joining NCCL");
  } catch (const std::exception& error) {
    abort(error.what());
    throw;
  }
}

NcclGroup::~NcclGroup() {
  if (failed()) return;
  try {
    const DeviceGuard use(*api_, device_);
    api_->synchronize(stream_.get());
    nccl_->leave(comm_);
  } catch (const std::exception& error) {
    abort(error.what());
  }
}

void NcclGroup::settle(const char* what) {
  const Seconds timeout = communicator_.runtime().options.timeout;
  const Seconds limit = timeout == Seconds(0) ? join_limit : timeout;
  const base::SteadyClock clock;
  const Seconds begin = clock.now();
  for (unsigned turns = 0;; ++turns) {
    const std::string state = poll_state();
    if (state.empty()) return;
    if (state != busy) base::fail<SystemError>("{}: {}", what, state);
    const Seconds waited = clock.now() - begin;
    if (waited > limit)
      base::fail<TimeoutError>(
          "{} did not complete within {} s; if this is normal here, increase TUTTI_TIMEOUT", what,
          limit.count());
    if (turns < turns_before_sleep) {
      std::this_thread::yield();
    } else {
      call_the_roll(waited);
      std::this_thread::sleep_for(std::chrono::microseconds(200));
    }
  }
}

/// Finds out which rank has not started the call, while NCCL waits for it.
void NcclGroup::call_the_roll(Seconds idle) {
  if (entry_ == nullptr || !*entry_) return;
  const std::scoped_lock lock(communicator_.runtime().progress->lock());
  if ((*entry_)->advance() == Status::complete)
    entry_->reset();
  else
    (*entry_)->check_peers(idle);
}

bool NcclGroup::failed() const {
  const std::scoped_lock lock(mutex_);
  return !failure_.empty();
}

/// NCCL allows one thread at a time, and none after an abort. Even this query changes the communicator: it
/// completes a call that is in progress. A second thread would find that call done before it is on its
/// stream.
std::string NcclGroup::poll_state() const {
  const std::scoped_lock lock(mutex_);
  require_not_aborted();
  return nccl_->state(comm_);
}

void NcclGroup::require_not_aborted() const {
  if (!failure_.empty()) base::fail<PeerLostError>("NCCL was aborted: {}", failure_);
}

void NcclGroup::check() const {
  const std::string state = poll_state();
  if (!state.empty() && state != busy)
    base::fail<PeerLostError>("NCCL reports: {}; a rank or its network may be gone", state);
}

void NcclGroup::abort(const std::string& reason) noexcept {
  const std::scoped_lock lock(mutex_);
  if (!failure_.empty()) return;
  failure_ = reason.empty() ? "no reason" : reason;
  nccl_->abort(comm_);
}

template <class Calls>
void NcclGroup::grouped(const Calls& calls) {
  {
    const std::scoped_lock lock(mutex_);
    require_not_aborted();
    nccl_->group_start();
    calls();
    nccl_->group_end();
  }
  settle("a call of NCCL");
}

/// Enqueues the messages of a call. From then on, it only checks for errors.
class NcclTransfer final : public DeviceTransfer {
 public:
  NcclTransfer(NcclGroup& group, std::optional<void*> stream,
               std::unique_ptr<collectives::Operation>& arrival)
      : DeviceTransfer(group.api_, group.stream_.get(), stream), group_(group) {
    group.check();
    group.entry_ = &arrival;
  }

  ~NcclTransfer() override {
    if (!complete()) group_.abort("an operation was cancelled");
  }

  bool on_stream() const override { return true; }

  std::byte* reserve(std::size_t parts, std::size_t scratch) override {
    return group_.scratch(parts + scratch);
  }

  void send(Rank peer, std::span<const std::byte> part) override {
    if (!part.empty()) sent_.emplace_back(peer, part);
  }

  void receive(Rank peer, std::span<std::byte> part) override {
    if (!part.empty()) received_.emplace_back(peer, part);
  }

  Status advance() override {
    if (sent_.empty() && received_.empty()) return Status::complete;
    group_.grouped([&] {
      for (const auto& [peer, part] : sent_)
        group_.nccl_->send(part.data(), part.size(), DType::u8, peer, group_.comm_, stream());
      for (const auto& [peer, part] : received_)
        group_.nccl_->receive(part.data(), part.size(), DType::u8, peer, group_.comm_, stream());
    });
    sent_.clear();
    received_.clear();
    return Status::complete;
  }

  Status finish() override {
    if (group_.failed()) group_.check();
    return DeviceTransfer::finish();
  }

  std::string waiting_for() const override { return "waits for NCCL"; }

  void check() override { group_.check(); }

  void cancel(const std::string& reason) noexcept override { group_.abort(reason); }

 private:
  NcclGroup& group_;
  std::vector<std::pair<Rank, std::span<const std::byte>>> sent_;
  std::vector<std::pair<Rank, std::span<std::byte>>> received_;
};

/// A collective of NCCL. It has no parts.
class NcclCollective final : public Exchange {
 public:
  NcclCollective(NcclGroup& group, const Call& call) : group_(group), call_(call) {
    offsets_.resize(static_cast<std::size_t>(group.communicator_.size()) + 1);
  }

  bool has_owners() const override { return false; }

  std::size_t scratch_bytes() const override { return reduces_in_scratch() ? padded(input_bytes()) : 0; }

  void pack(std::byte* /*out*/, std::byte* scratch, Stream /*stream*/) override { scratch_ = scratch; }

  void unpack(const std::byte* /*parts*/, Stream stream) override {
    if (!reduces_in_scratch()) return group_.enqueue_own(call_, stream);
    // The copy is reduced in place. For a reduce-scatter, that means into the block of this rank.
    const std::size_t bytes = call_.count * call_.element_bytes();
    const bool scatters = call_.collective == Collective::reduce_scatter;
    Call aligned = call_;
    aligned.input = scratch_;
    aligned.output = scratch_ + (scatters ? static_cast<std::size_t>(rank()) * bytes : 0);
    group_.api_->copy(scratch_, call_.input, input_bytes(), stream);
    group_.enqueue_own(aligned, stream);
    if (has_output()) group_.api_->copy(call_.output, aligned.output, bytes, stream);
  }

 private:
  Rank rank() const { return group_.communicator_.rank(); }

  bool has_output() const { return call_.collective != Collective::reduce || rank() == call_.root; }

  std::size_t input_bytes() const {
    return call_.input_count(rank(), group_.communicator_.size()) * call_.element_bytes();
  }

  bool reduces_in_scratch() const {
    const std::size_t size = call_.element_bytes();
    return schedule::is_reduction(call_.collective) &&
           (!is_aligned(call_.input, size) || (has_output() && !is_aligned(call_.output, size)));
  }

  NcclGroup& group_;
  Call call_;
  std::byte* scratch_ = nullptr;
};

std::unique_ptr<DeviceTransfer> NcclGroup::transfer(std::optional<void*> stream,
                                                    std::unique_ptr<collectives::Operation>& arrival) {
  return std::make_unique<NcclTransfer>(*this, stream, arrival);
}

std::unique_ptr<Exchange> NcclGroup::own_collective(const Call& call) {
  return std::make_unique<NcclCollective>(*this, call);
}

void NcclGroup::enqueue_own(const Call& call, Stream stream) {
  const auto& r = call;
  const std::size_t bytes = r.count * r.element_bytes();  // copies go as bytes, which need no alignment
  grouped([&] {
    switch (r.collective) {
      case Collective::allreduce:
        return nccl_->all_reduce(r.input, r.output, r.count, r.type, r.op, comm_, stream);
      case Collective::reduce_scatter:
        return nccl_->reduce_scatter(r.input, r.output, r.count, r.type, r.op, comm_, stream);
      case Collective::allgather:
        return nccl_->all_gather(r.input, r.output, bytes, DType::u8, comm_, stream);
      case Collective::broadcast: return nccl_->broadcast(r.output, bytes, DType::u8, r.root, comm_, stream);
      case Collective::reduce:
        return nccl_->reduce(r.input, r.output, r.count, r.type, r.op, r.root, comm_, stream);
      case Collective::alltoall: break;  // it uses Way::host
    }
  });
}

/// Returns memory for an exchange. All of them use the same, since they follow each other on the stream.
/// Memory that has become too small is kept, since earlier calls may still use it; see also MemoryPool. Each
/// block has at least twice the size of the one before, so all old ones together are smaller than the last.
std::byte* NcclGroup::scratch(std::size_t bytes) {
  const std::size_t size = scratch_.empty() ? 0 : scratch_.back().bytes();
  if (scratch_.empty() || size < bytes)
    scratch_.emplace_back(api_, Memory::Kind::device, std::max(bytes, 2 * size));
  return scratch_.back().data();
}

}  // namespace tutti::cuda
