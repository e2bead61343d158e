#include "unit/core/conformance/trial.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cstring>
#include <numeric>
#include <utility>

#include "base/random.hpp"

namespace tutti::conformance {
namespace {

using schedule::Collective;

std::size_t sum_of(std::span<const std::size_t> counts) {
  return std::accumulate(counts.begin(), counts.end(), std::size_t{0});
}

std::vector<std::size_t> block_sizes(const Case& test, Rank ranks) {
  return test.uneven ? uneven_counts(test, ranks) : std::vector(static_cast<std::size_t>(ranks), test.count);
}

/// The elements that a rank sends to each rank in an alltoall.
std::vector<std::size_t> counts_sent_by(Rank sender, Case test, Rank ranks) {
  if (!test.uneven) return std::vector(static_cast<std::size_t>(ranks), test.count);
  if (test.count < 100) {
    test.seed += static_cast<std::uint64_t>(sender) << 32U;
    return uneven_counts(test, ranks);
  }
  // Long blocks grow with the count, so that ranks with different counts differ only at the end of each
  // block.
  std::vector<std::size_t> counts;
  for (Rank to = 0; to < ranks; ++to)
    counts.push_back(test.count + static_cast<std::size_t>((sender + 2 * to) % 7));
  return counts;
}

void append(std::vector<std::byte>& to, std::span<const std::byte> bytes) {
  to.insert(to.end(), bytes.begin(), bytes.end());
}

/// `block` is the index of the output's first element in the whole reduction.
std::string compare(const Case& test, Rank ranks, std::size_t block, std::span<const std::byte> found,
                    const std::vector<std::byte>& expected) {
  if (std::ranges::equal(found, expected)) return {};
  const std::size_t width = size_of(test.type);
  const std::size_t elements = expected.size() / width;
  const bool any_bits = !test.exact && !canonical(test, ranks);
  if (any_bits) {
    const double error = order_error(test, ranks, block, elements, found.data(), expected.data());
    return error <= 1 ? "" : fmt::format("{:.3g} times the error that another order may make", error);
  }
  std::size_t wrong = 0;
  std::size_t first = elements;
  for (std::size_t i = 0; i < elements; ++i) {
    if (std::memcmp(found.data() + i * width, expected.data() + i * width, width) == 0) continue;
    ++wrong;
    first = std::min(first, i);
  }
  return fmt::format("{} of {} elements wrong, the first at {}", wrong, elements, first);
}

}  // namespace

std::size_t Trial::symmetric_bytes(const Case& test, Rank ranks) {
  const auto blocks = static_cast<std::size_t>(schedule::is_by_rank(test.collective) ? ranks : 1);
  const std::size_t elements = 2 * (test.count + 4) * blocks;
  return 2 * GuardedBuffer::footprint(elements * size_of(test.type));
}

Trial::Trial(Communicator& world, const Case& test, std::span<std::byte> symmetric,
             BufferMemory* other_memory)
    : world_(world), test_(test), other_memory_(other_memory) {
  if (test.mixed) {
    const std::uint64_t bits = base::mix(test.seed * 64 + static_cast<std::uint64_t>(world.rank()));
    test_.in_place = (bits & 1U) != 0;
    test_.symmetric = test.symmetric && (bits & 2U) != 0;
    test_.async = (bits & 4U) != 0;
    test_.misalignment = bits >> 8U & 63U;
  }
  if (test.collective == Collective::alltoall) test_.in_place = false;
  if (test.collective == Collective::broadcast) test_.in_place = true;
  if (!test_.symmetric) symmetric = {};
  describe_blocks();
  if (!test_.in_place) in_.first = out_.first = 0;

  const std::size_t width = size_of(test.type);
  const auto side = test.seed % 2 == 0 ? GuardedBuffer::Side::start : GuardedBuffer::Side::end;
  const std::size_t half = symmetric.size() / 2;
  const std::size_t elements = test_.in_place ? std::max(in_.count, out_.count) : out_.count;
  output_.emplace(elements * width, side, test_.misalignment, symmetric.first(half));
  std::ranges::fill(output_->bytes(), std::byte{0xee});
  if (!test_.in_place) input_.emplace(in_.count * width, side, test_.misalignment, symmetric.subspan(half));
  contribution_ = contribution(test_, world.rank(), in_.count);
  std::ranges::copy(contribution_, bytes_of(input_ ? *input_ : *output_, in_).begin());
  if (test_.in_place) append(before_, output_->bytes());

  if (other_memory_ == nullptr) {
    if (input_) input_->make_read_only();
    return;
  }
  // Overwriting the originals ensures that the call and the comparison use the copies.
  const auto move_away = [&](const GuardedBuffer& buffer) {
    std::byte* const copy = other_memory_->put(buffer.pages());
    std::ranges::fill(buffer.pages(), std::byte{0x5c});
    return copy;
  };
  output_copy_ = move_away(*output_);
  if (input_) input_copy_ = move_away(*input_);
}

Trial::~Trial() {
  fetch_copies();
}

/// Sets the sizes of input and output, their places for a call in place, and the expected output.
void Trial::describe_blocks() {
  const Rank ranks = world_.size();
  const auto p = static_cast<std::size_t>(ranks);
  const auto r = static_cast<std::size_t>(world_.rank());
  const std::size_t n = test_.count;
  const std::size_t block_bytes = n * size_of(test_.type);
  const bool is_root = world_.rank() == test_.root;
  if (test_.is_barrier) return;
  in_ = out_ = {0, n};
  if (test_.collective == Collective::scatter) {
    append(expected_, std::span<const std::byte>(contribution(test_, test_.root, n * p))
                          .subspan(r * block_bytes, block_bytes));
    in_.count = is_root ? n * p : 0;
    out_.first = is_root ? r * n : 0;
  } else if (test_.collective == Collective::gather && !is_root) {
    out_.count = 0;
  } else if (test_.collective == Collective::gather || test_.collective == Collective::allgather) {
    out_counts_ = block_sizes(test_, ranks);
    in_ = {sum_of(std::span(out_counts_).first(r)), out_counts_[r]};
    out_.count = sum_of(out_counts_);
    for (std::size_t peer = 0; peer < p; ++peer)
      append(expected_, contribution(test_, static_cast<Rank>(peer), out_counts_[peer]));
  } else if (test_.collective == Collective::alltoall) {
    describe_alltoall();
  } else if (test_.collective == Collective::reduce_scatter) {
    in_counts_ = block_sizes(test_, ranks);
    in_.count = sum_of(in_counts_);
    block_ = sum_of(std::span(in_counts_).first(r));
    out_ = {block_, in_counts_[r]};
    expected_ = reduced_output(placement_of(world_, test_));
  } else if (test_.collective == Collective::broadcast) {
    expected_ = contribution(test_, test_.root, n);
  } else if (test_.collective == Collective::allreduce || is_root) {
    expected_ = reduced_output(placement_of(world_, test_));
  } else {
    out_.count = 0;
  }
}

/// Returns this rank's part of the reference's reduction.
std::vector<std::byte> Trial::reduced_output(const Placement& placement) const {
  const std::size_t width = size_of(test_.type);
  std::vector<std::byte> whole = reduced(test_, world_.size(), in_.count, placement);
  if (out_.count == in_.count) return whole;
  return {std::from_range, std::span(whole).subspan(block_ * width, out_.count * width)};
}

void Trial::describe_alltoall() {
  const auto r = static_cast<std::size_t>(world_.rank());
  const std::size_t width = size_of(test_.type);
  in_counts_ = counts_sent_by(world_.rank(), test_, world_.size());
  for (Rank peer = 0; peer < world_.size(); ++peer) {
    const std::vector<std::size_t> theirs = counts_sent_by(peer, test_, world_.size());
    const std::vector<std::byte> sent = contribution(test_, peer, sum_of(std::span(theirs).first(r + 1)));
    out_counts_.push_back(theirs[r]);
    append(expected_, std::span(sent).last(theirs[r] * width));
  }
  in_.count = sum_of(in_counts_);
  out_.count = sum_of(out_counts_);
}

std::span<std::byte> Trial::bytes_of(const GuardedBuffer& buffer, Part part) const {
  return buffer.bytes().subspan(part.first * size_of(test_.type), part.count * size_of(test_.type));
}

Trial::Arguments Trial::arguments() const {
  const auto address = [this](const GuardedBuffer& buffer, Part part, std::byte* copy) {
    std::byte* const here = bytes_of(buffer, part).data();
    return copy == nullptr ? here : copy + (here - buffer.pages().data());
  };
  const void* const in = input_ ? address(*input_, in_, input_copy_) : address(*output_, in_, output_copy_);
  void* const out = address(*output_, out_, output_copy_);
  CallOptions options{.name = test_.name, .prescale = test_.prescale, .algorithm = test_.algorithm};
  if (other_memory_ != nullptr) {
    options.stream = other_memory_->stream();
    if (!test_.any_order) options.order = Order::levels;  // the default of GPU buffers is any
  } else if (test_.any_order) {
    options.order = Order::any;
  }
  if (test_.canonical_order) options.order = Order::canonical;
  return {{in, in_.count, test_.type}, {out, out_.count, test_.type}, in_counts_, out_counts_, options};
}

template <class Reduction>
Work Trial::reduce(const Reduction& op) {
  const auto [in, out, in_counts, out_counts, options] = arguments();
  if (test_.collective == Collective::allreduce) {
    if (test_.async) return world_.allreduce_async(in, out, op, options);
    world_.allreduce(in, out, op, options);
  } else if (test_.collective == Collective::reduce) {
    if (test_.async) return world_.reduce_async(in, out, op, test_.root, options);
    world_.reduce(in, out, op, test_.root, options);
  } else if (test_.uneven) {
    if (test_.async) return world_.reduce_scatterv_async(in, out, in_counts, op, options);
    world_.reduce_scatterv(in, out, in_counts, op, options);
  } else {
    if (test_.async) return world_.reduce_scatter_async(in, out, op, options);
    world_.reduce_scatter(in, out, op, options);
  }
  return {};
}

Work Trial::start() {
  if (!test_.is_barrier && schedule::is_reduction(test_.collective))
    return test_.custom ? reduce(custom_op_of(test_)) : reduce(test_.op);
  if (test_.async) return call_async();
  call_blocking();
  return {};
}

void Trial::call_blocking() {
  const auto [in, out, in_counts, out_counts, options] = arguments();
  if (test_.is_barrier) return world_.barrier();
  switch (test_.collective) {
    case Collective::gather: return world_.gather(in, out, test_.root, options);
    case Collective::scatter: return world_.scatter(in, out, test_.root, options);
    case Collective::broadcast: return world_.broadcast(out, test_.root, options);
    case Collective::alltoall:
      if (!test_.uneven) return world_.alltoall(in, out, options);
      return world_.alltoallv(in, in_counts, out, out_counts, options);
    default: break;
  }
  if (!test_.uneven) return world_.allgather(in, out, options);
  return world_.allgatherv(in, out, out_counts, options);
}

Work Trial::call_async() {
  const auto [in, out, in_counts, out_counts, options] = arguments();
  if (test_.is_barrier) return world_.barrier_async();
  switch (test_.collective) {
    case Collective::gather: return world_.gather_async(in, out, test_.root, options);
    case Collective::scatter: return world_.scatter_async(in, out, test_.root, options);
    case Collective::broadcast: return world_.broadcast_async(out, test_.root, options);
    case Collective::alltoall:
      if (!test_.uneven) return world_.alltoall_async(in, out, options);
      return world_.alltoallv_async(in, in_counts, out, out_counts, options);
    default: break;
  }
  if (!test_.uneven) return world_.allgather_async(in, out, options);
  return world_.allgatherv_async(in, out, out_counts, options);
}

void Trial::fetch_copies() {
  if (input_copy_ != nullptr) other_memory_->take(std::exchange(input_copy_, nullptr), input_->pages());
  if (output_copy_ != nullptr) other_memory_->take(std::exchange(output_copy_, nullptr), output_->pages());
}

std::string Trial::wrong_values() {
  fetch_copies();
  Case judged = test_;
  // In any order, GPUs round bf16 as if NCCL had been named.
  if (other_memory_ != nullptr && test_.type == DType::bf16 && test_.any_order && test_.algorithm.empty())
    judged.algorithm = "nccl";
  const std::span<const std::byte> found = bytes_of(*output_, out_);
  std::string problem = compare(judged, world_.size(), block_, found, expected_);
  // In any order, they may also skip the levels. The result then has no rounded partial sums.
  const bool may_skip_levels =
      other_memory_ != nullptr && test_.any_order && schedule::is_reduction(test_.collective);
  if (!problem.empty() && may_skip_levels && std::ranges::equal(found, reduced_output({}))) return {};
  return problem;
}

std::string Trial::wrong_writes() {
  fetch_copies();
  if (!output_->is_pattern_intact() || (input_ && !input_->is_pattern_intact()))
    return "bytes beside a buffer were written";
  if (input_) return std::ranges::equal(input_->bytes(), contribution_) ? "" : "the input was written";
  std::vector<std::byte> allowed = before_;
  std::ranges::copy(bytes_of(*output_, out_), allowed.data() + out_.first * size_of(test_.type));
  return std::ranges::equal(output_->bytes(), allowed)
             ? ""
             : "a part of the input that is not the output was written";
}

}  // namespace tutti::conformance
