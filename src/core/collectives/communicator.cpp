#include "tutti/communicator.hpp"

#include <cmath>
#include <exception>
#include <limits>
#include <utility>

#include "base/error.hpp"
#include "collectives/communicator_state.hpp"

namespace tutti {

using collectives::Call;
using schedule::Collective;

// ---- Work

Work::Work() noexcept : exceptions_(std::uncaught_exceptions()) {}

Work::Work(std::shared_ptr<collectives::AsyncOperation> pending) noexcept
    : pending_(std::move(pending)), exceptions_(std::uncaught_exceptions()) {}

Work::Work(Work&& other) noexcept
    : pending_(std::move(other.pending_)), exceptions_(std::uncaught_exceptions()) {}

Work& Work::operator=(Work&& other) noexcept {
  // The destructor of `old` waits, since the caller may release the buffers of the old operation now.
  Work old(std::move(*this));
  pending_ = std::move(other.pending_);
  return *this;
}

Work::~Work() {
  if (!pending_) return;
  if (pending_->process().is_inherited()) {
    base::leak(pending_);
    return;
  }
  try {
    collectives::ProgressEngine::release(*pending_, std::uncaught_exceptions() > exceptions_);
  } catch (...) {  // NOLINT(bugprone-empty-catch): only ordering a CUDA stream can throw, and a destructor
                   // must not
  }
}

void Work::wait() {
  if (!pending_) return;
  pending_->process().require_owner("Work::wait");
  collectives::ProgressEngine::wait(*pending_);
}

bool Work::test() {
  if (!pending_) return true;
  pending_->process().require_owner("Work::test");
  return collectives::ProgressEngine::test(*pending_);
}

// ---- Communicator

Communicator::Communicator(std::shared_ptr<collectives::CommunicatorState> state) noexcept
    : state_(std::move(state)) {}

Communicator::Communicator(Communicator&&) noexcept = default;

Communicator& Communicator::operator=(Communicator&& other) noexcept {
  Communicator moved(std::move(other));
  std::swap(state_, moved.state_);
  return *this;
}

Communicator::~Communicator() {
  if (state_ && state_->process().is_inherited()) base::leak(state_);
}

void Communicator::abort(std::string_view reason) {
  state_->abort(reason);
}

Rank Communicator::rank() const noexcept {
  return state_->rank();
}

Rank Communicator::size() const noexcept {
  return state_->size();
}

void Communicator::set_timeout(double seconds) {
  base::require(seconds >= 0 && std::isfinite(seconds),
                "set_timeout: {} s; expected a positive number, or 0 for no limit", seconds);
  state_->set_timeout(Seconds(seconds));
}

void Communicator::wait_all() {
  state_->wait_all();
}

Communicator Communicator::split(int color, int key) {
  return Communicator(state_->split(color, key));
}

std::shared_ptr<std::byte> Communicator::allocate_bytes(std::size_t count, std::size_t size) {
  base::require(count <= std::numeric_limits<std::size_t>::max() / size,
                "allocate: {} elements of {} bytes do not fit in memory", count, size);
  return state_->allocate(count * size);
}

namespace {

/// Returns a call without options. `count` is that of Call::count.
Call request(Collective collective, const void* in, void* out, std::size_t count, DType type, Op op = Op::sum,
             Rank root = 0) {
  return {.collective = collective,
          .input = in,
          .output = out,
          .count = count,
          .type = type,
          .op = op,
          .root = root};
}

}  // namespace

void Communicator::allreduce(const void* in, void* out, std::size_t count, DType type, Op op,
                             const CallOptions& options) {
  state_->run(state_->prepare(request(Collective::allreduce, in, out, count, type, op), options));
}

Work Communicator::allreduce_async(const void* in, void* out, std::size_t count, DType type, Op op,
                                   const CallOptions& options) {
  return Work(
      state_->start(state_->prepare(request(Collective::allreduce, in, out, count, type, op), options)));
}

void Communicator::reduce_scatter(const void* in, void* out, std::size_t count, DType type, Op op,
                                  const CallOptions& options) {
  state_->run(state_->prepare(request(Collective::reduce_scatter, in, out, count, type, op), options));
}

Work Communicator::reduce_scatter_async(const void* in, void* out, std::size_t count, DType type, Op op,
                                        const CallOptions& options) {
  return Work(
      state_->start(state_->prepare(request(Collective::reduce_scatter, in, out, count, type, op), options)));
}

void Communicator::allgather(const void* in, void* out, std::size_t count, DType type,
                             const CallOptions& options) {
  state_->run(state_->prepare(request(Collective::allgather, in, out, count, type), options));
}

Work Communicator::allgather_async(const void* in, void* out, std::size_t count, DType type,
                                   const CallOptions& options) {
  return Work(state_->start(state_->prepare(request(Collective::allgather, in, out, count, type), options)));
}

namespace {

Call allgatherv_request(const Communicator& communicator, const void* in, std::size_t in_count, void* out,
                        std::size_t out_count, std::span<const std::size_t> counts, DType type) {
  const Rank rank = communicator.rank();
  const Rank size = communicator.size();
  base::require(std::cmp_equal(counts.size(), size),
                "allgatherv: `counts` has {} entries, but the communicator has {} ranks", counts.size(),
                size);
  const std::size_t total = collectives::sum_of_counts("allgatherv", counts);
  base::require(total == out_count, "allgatherv: the counts add up to {} elements, but the output has {}",
                total, out_count);
  const std::size_t own = counts[static_cast<std::size_t>(rank)];
  base::require(own == in_count, "allgatherv: counts[{}] is {}, but the input of rank {} has {} elements",
                rank, own, rank, in_count);
  Call call = request(Collective::allgather, in, out, total, type);
  call.counts = counts;
  return call;
}

}  // namespace

void Communicator::allgatherv(const void* in, std::size_t in_count, void* out, std::size_t out_count,
                              std::span<const std::size_t> counts, DType type, const CallOptions& options) {
  state_->run(
      state_->prepare(allgatherv_request(*this, in, in_count, out, out_count, counts, type), options));
}

Work Communicator::allgatherv_async(const void* in, std::size_t in_count, void* out, std::size_t out_count,
                                    std::span<const std::size_t> counts, DType type,
                                    const CallOptions& options) {
  return Work(state_->start(
      state_->prepare(allgatherv_request(*this, in, in_count, out, out_count, counts, type), options)));
}

void Communicator::alltoall(const void* in, void* out, std::size_t count, DType type,
                            const CallOptions& options) {
  state_->run(state_->prepare(request(Collective::alltoall, in, out, count, type), options));
}

Work Communicator::alltoall_async(const void* in, void* out, std::size_t count, DType type,
                                  const CallOptions& options) {
  return Work(state_->start(state_->prepare(request(Collective::alltoall, in, out, count, type), options)));
}

std::size_t Communicator::block_size(const char* call, std::size_t in, std::size_t out) const {
  require_equal(call, in, out);
  const auto ranks = static_cast<std::size_t>(size());
  base::require(in % ranks == 0, "{}: the buffers have {} elements, which cannot be divided into {} blocks",
                call, in, ranks);
  return in / ranks;
}

void Communicator::broadcast(void* data, std::size_t count, DType type, Rank root,
                             const CallOptions& options) {
  state_->run(
      state_->prepare(request(Collective::broadcast, data, data, count, type, Op::sum, root), options));
}

Work Communicator::broadcast_async(void* data, std::size_t count, DType type, Rank root,
                                   const CallOptions& options) {
  return Work(state_->start(
      state_->prepare(request(Collective::broadcast, data, data, count, type, Op::sum, root), options)));
}

void Communicator::reduce(const void* in, void* out, std::size_t count, DType type, Op op, Rank root,
                          const CallOptions& options) {
  state_->run(state_->prepare(request(Collective::reduce, in, out, count, type, op, root), options));
}

Work Communicator::reduce_async(const void* in, void* out, std::size_t count, DType type, Op op, Rank root,
                                const CallOptions& options) {
  return Work(
      state_->start(state_->prepare(request(Collective::reduce, in, out, count, type, op, root), options)));
}

// A barrier is an allreduce of zero elements: no rank can complete it before all ranks have started it.
static constexpr CallOptions barrier_options{.name = "barrier"};

void Communicator::barrier() {
  allreduce(nullptr, nullptr, 0, DType::u8, Op::max, barrier_options);
}

Work Communicator::barrier_async() {
  return allreduce_async(nullptr, nullptr, 0, DType::u8, Op::max, barrier_options);
}

void Communicator::require_equal(const char* call, std::size_t found, std::size_t expected) {
  base::require(
      found == expected,
      "{}: the sizes of input and output do not match: {} and {} elements, counting the blocks of all "
      "ranks; see tutti/communicator.hpp",
      call, found, expected);
}

}  // namespace tutti
