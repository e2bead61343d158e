#include "collectives/mpi/backend.hpp"

#include <fmt/format.h>

#include <utility>

#include "collectives/aligned_bytes.hpp"
#include "collectives/backend_context.hpp"
#include "simd/simd.hpp"

namespace tutti::collectives {

using schedule::Collective;

namespace {

/// The arguments of a call as MPI expects them, and the work that remains after MPI has executed it.
class MpiArguments {
 public:
  /// `mixed` says whether the call is in place on some ranks only, which MPI does not allow.
  MpiArguments(const Call& call, Rank rank, Rank ranks, bool mixed)
      : call_(call),
        rank_(rank),
        contributors_(call.contributors != 0 ? call.contributors : static_cast<std::uint64_t>(ranks)) {
    arguments_ = {.collective = call.collective,
                  .in = call.input,
                  .out = call.output,
                  .count = call.count,
                  .type = call.type,
                  .op = call.op,
                  .root = call.root};
    const std::size_t bytes = call.count * call.element_bytes();
    if (!call.in_place(rank)) return;
    if (call.collective == Collective::reduce_scatter) {
      scratch_ = AlignedBytes(bytes);
      arguments_.out = scratch_.data();
    } else if (call.collective == Collective::allgather ||
               (mixed && schedule::is_reduction(call.collective))) {
      scratch_ = AlignedBytes(bytes);
      simd::copy(scratch_.data(), call.input, bytes);
      arguments_.in = scratch_.data();
    }
  }

  const transport::MpiCall& mpi_call() const { return arguments_; }

  /// Divides averages, replaces NaNs by the canonical one if bits matter, and copies the result to its place.
  void finish() {
    if (!schedule::is_reduction(call_.collective)) return;
    if (call_.collective == Collective::reduce && rank_ != call_.root) return;
    const bool average = call_.op == Op::average;
    if (average || (is_floating(call_.type) && call_.order != Order::any)) {
      const std::uint64_t divisor = average ? contributors_ : 0;
      const simd::Target target{call_.output, call_.type};
      const simd::Source source{arguments_.out, call_.type};
      if (average)
        simd::convert(call_.type, call_.op, target, source, call_.count, divisor);
      else
        simd::scale(call_.type, call_.op, target, source, call_.count, 1.0);
    } else if (arguments_.out != call_.output) {
      simd::copy(call_.output, arguments_.out, call_.count * call_.element_bytes());
    }
  }

 private:
  Call call_;
  transport::MpiCall arguments_;
  AlignedBytes scratch_;
  Rank rank_;
  std::uint64_t contributors_;
};

}  // namespace

MpiBackend::MpiBackend(BackendContext& communicator)
    : communicator_(communicator), mpi_(communicator.transport().mpi_collectives()) {}

std::string MpiBackend::unsupported(const Call& call) const {
  if (mpi_ == nullptr) return "this job does not run on MPI";
  if (!mpi_->supports(call.type, 1)) return fmt::format("MPI has no type {}", name_of(call.type));
  if (!mpi_->supports(call.type, call.count))
    return fmt::format("MPI cannot count {} elements of {}", call.count, name_of(call.type));
  if (!call.counts.empty()) return "it supports neither allgatherv nor reduce_scatterv";
  if (call.prescale != 1.0) return "MPI does not scale";
  if (call.partial_input || call.partial_output) return "MPI rounds every sum";
  if (!schedule::is_reduction(call.collective)) return {};
  if (call.collective == Collective::reduce) return "some MPI libraries crash in reduce (MPICH 4.0)";
  if (call.op == Op::average && !is_floating(call.type))
    return "MPI's sums of integers may overflow where averages may not";
  const bool bytes = call.type == DType::i8 || call.type == DType::u8;
  if (bytes && (call.op == Op::sum || call.op == Op::product))
    return "some MPI libraries saturate sums of 8-bit integers (Open MPI 4 with AVX), here they wrap";
  const bool compares = call.op == Op::min || call.op == Op::max;
  if (!is_floating(call.type) && !is_signed_integer(call.type) && compares)
    return "some MPI libraries compare unsigned integers as if they had a sign (MPICH 4.0)";
  if (is_floating(call.type) && compares) return "MPI does not say what min and max make of NaN";
  if (call.order != Order::any && !any_order_gives_equal_bits(call, communicator_.size()))
    return "MPI adds in an order of its own, which needs Order::any or TUTTI_ORDER=any";
  return {};
}

namespace {

/// The flags that ranks exchange when they start a call, each 0 or 1. All ranks get the maximum.
struct ArrivalFlags {
  std::uint8_t asynchronous = 0;
  std::uint8_t in_place = 0;
  std::uint8_t out_of_place = 0;
};

/// Waits until all ranks have started the call, then passes it to MPI. If all ranks block in the call without
/// a timeout, MPI blocks as well, which is often faster.
class MpiTask final : public Task {
 public:
  MpiTask(transport::MpiCollectives& mpi, const NumberedCall& numbered, BackendContext& communicator)
      : mpi_(mpi), communicator_(communicator), call_(numbered.call) {
    const bool in_place = call_.in_place(communicator.rank());
    // Nothing can interrupt a blocking call of MPI, so it could not keep a timeout.
    const bool may_block = numbered.blocking && communicator.timeout() == Seconds(0);
    here_ = {.asynchronous = may_block ? std::uint8_t{0} : std::uint8_t{1},
             .in_place = in_place ? std::uint8_t{1} : std::uint8_t{0},
             .out_of_place = in_place ? std::uint8_t{0} : std::uint8_t{1}};
    const Call flags{
        .input = &here_, .output = &all_, .count = sizeof here_, .type = DType::u8, .op = Op::max};
    arrival_ = communicator.arrival_barrier(
        {.call = flags, .sequence = numbered.sequence, .signature = numbered.signature});
  }

  /// MPI cannot cancel a collective, and may still access its buffers. So they are never freed.
  ~MpiTask() override {
    if (!request_) return;
    static_cast<void>(request_.release());    // NOLINT(bugprone-unused-return-value): see above
    static_cast<void>(arguments_.release());  // NOLINT(bugprone-unused-return-value): see above
  }

  Status advance() override {
    if (arrival_) {
      const Status status = arrival_->advance();
      if (status != Status::complete) return status;
      arrival_.reset();
      return start();
    }
    if (request_) {
      if (!request_->test()) return Status::waiting;
      request_.reset();
      arguments_->finish();
    }
    return Status::complete;
  }

  std::string waiting_for() const override { return "waits for MPI"; }

  std::vector<Operation*> children() const override {
    return arrival_ ? std::vector{arrival_.get()} : std::vector<Operation*>();
  }

  bool next_may_start() const override { return request_ != nullptr; }

  void check(Seconds /*idle*/) override {
    if (request_) communicator_.presume_progress(call_.bytes());
  }

  void run_in_caller() override {
    mpi_.run(arguments_->mpi_call());
    arguments_->finish();
  }

 private:
  Status start() {
    if (call_.count == 0) return Status::complete;
    const bool mixed = all_.in_place != 0 && all_.out_of_place != 0;
    arguments_ = std::make_unique<MpiArguments>(call_, communicator_.rank(), communicator_.size(), mixed);
    if (all_.asynchronous == 0) return Status::run_in_caller;
    request_ = mpi_.start(arguments_->mpi_call());
    return Status::progressed;
  }

  transport::MpiCollectives& mpi_;
  BackendContext& communicator_;
  Call call_;
  ArrivalFlags here_;
  ArrivalFlags all_;
  std::unique_ptr<Operation> arrival_;
  std::unique_ptr<MpiArguments> arguments_;
  std::unique_ptr<transport::MpiRequest> request_;
};

}  // namespace

std::unique_ptr<Operation> MpiBackend::start(const NumberedCall& call) {
  return std::make_unique<TaskOperation>(call.call, call.sequence, communicator_.detector(),
                                         std::make_unique<MpiTask>(*mpi_, call, communicator_), &queue_);
}

}  // namespace tutti::collectives
