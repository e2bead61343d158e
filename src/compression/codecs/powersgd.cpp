#include <algorithm>
#include <array>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <limits>
#include <memory>
#include <span>
#include <vector>

#include "base/error.hpp"
#include "codecs/arithmetic/lowrank.hpp"
#include "codecs/codec.hpp"
#include "codecs/device_format.hpp"
#include "codecs/loops/lowrank.hpp"

namespace tutti::codecs {
namespace {

constexpr float nan = std::numeric_limits<float>::quiet_NaN();

bool finite(std::span<const float> values) {
  return std::ranges::all_of(values, [](float x) { return std::isfinite(x); });
}

/// Returns the sum of term(i) over all rows, in the order that arithmetic/lowrank.hpp fixes.
template <class Term>
double sum_over(std::size_t rows, const Term& term) {
  std::array<double, column_sums> sums{};
  std::size_t i = 0;
  for (; i + column_sums <= rows; i += column_sums) {
    for (std::size_t t = 0; t < column_sums; ++t) sums[t] += term(i + t);
  }
  for (std::size_t t = 0; i + t < rows; ++t) sums[t] += term(i + t);
  return pairwise_sum(sums);
}

/// Makes the columns of P (rows × rank, row by row) orthonormal, starting with the first. A column that
/// depends on previous ones becomes 0. It computes in fp64 and in a fixed order, so that every rank has the
/// same bits.
void orthonormalize(std::span<float> p, std::size_t rank) {
  const std::size_t rows = p.size() / rank;
  std::vector<double> done(p.size());  // stored column by column
  for (std::size_t c = 0; c < rank; ++c) {
    const auto column = std::span(done).subspan(c * rows, rows);
    for (std::size_t i = 0; i < rows; ++i) column[i] = static_cast<double>(p[i * rank + c]);
    const auto norm_of = [&] {
      return std::sqrt(sum_over(rows, [&](std::size_t i) { return column[i] * column[i]; }));
    };
    const double before = norm_of();
    // Two passes are enough (Giraud, Langou, Rozloznik 2005).
    for (int pass = 0; pass < 2; ++pass) {
      for (std::size_t other = 0; other < c; ++other) {
        const auto known = std::span(done).subspan(other * rows, rows);
        const double along = sum_over(rows, [&](std::size_t i) { return known[i] * column[i]; });
        for (std::size_t i = 0; i < rows; ++i) column[i] -= along * known[i];
      }
    }
    const double norm = norm_of();
    // If almost nothing is left of a column, it is the rounding error of fp32 sums and has no meaningful
    // direction.
    const double factor = norm > before * 1e-6 ? 1 / norm : 0;
    for (std::size_t i = 0; i < rows; ++i) {
      column[i] *= factor;
      p[i * rank + c] = static_cast<float>(column[i]);
    }
  }
}

/// powersgd: approximates a matrix M (m × n, gradient + residual) by P Qᵀ of rank r. Source: Vogels,
/// Karimireddy, Jaggi, PowerSGD, NeurIPS 2019, algorithms 1 and 2.
///
/// It computes P = M Q with Q of the previous step (warm start), adds P over all ranks and makes it
/// orthonormal. Then it computes Q = Mᵀ P and adds it over all ranks. The residual keeps M - P Qᵀ with this
/// rank's own Q. Initially, and if they are 0, columns of Q are random.
///
/// Parameters that are not matrices are sent uncompressed, as are matrices whose factors would be larger than
/// half of them. If a value of a matrix is NaN or infinite, every rank receives NaN for the whole matrix, and
/// starts again without a residual and with a random Q. The first `warmup` steps are uncompressed.
///
/// Encoding: m · r fp32 values, and n · r in a second round that depends on the first. Reduction: two
/// allreduces, whose cost does not grow with the rank count as that of sparse codecs does.
///
/// Uncompressed gradients are faster where two latencies and six passes over M cost more than the bytes
/// saved. That is the case inside a node, on networks from about 10 Gbit/s, and for small models. int8 is
/// more accurate for gradients that are far from low rank.
class PowerSgd final : public LinearCodec {
 public:
  PowerSgd(std::size_t rank, std::uint64_t warmup)
      : rank_(rank), warmup_(warmup), device_format_{Factorization{rank}} {}

  bool has_feedback() const override { return true; }

  std::uint64_t uncompressed_steps() const override { return warmup_; }

  bool same_on_all_ranks(std::string_view array) const override { return array == previous_q_name; }

  std::size_t rounds() const override { return 2; }

  const DeviceFormat* device_format() const override { return &device_format_; }

  std::size_t max_bytes(std::size_t count) const override { return sizeof(float) * count; }

  std::size_t sum_count(const TensorSlice& slice, std::size_t count, std::size_t round) const override {
    const loops::LowRank shape = shape_of(slice, count);
    if (shape.rank == 0) return round == 0 ? count : 0;
    return shape.rank * (round == 0 ? shape.rows : shape.columns);
  }

  void encode_round(const TensorSlice& slice, std::size_t round, std::span<const float> in, CodecState& state,
                    std::span<float> before, std::span<float> out) override {
    const loops::LowRank shape = shape_of(slice, in.size());
    if (shape.rank == 0) {
      if (round == 0) std::ranges::copy(in, out.begin());
      return;
    }
    const std::span<float> matrix = state.array(residual_name);
    if (round == 0) {
      const std::span<float> warm = state.array(previous_q_name, shape.rank * shape.columns);
      draw_what_is_zero(slice, shape, warm);
      loops::add_and_project(shape, in.data(), matrix.data(), warm.data(), out.data());
      return;
    }
    if (!finite(before)) {
      std::ranges::fill(before, nan);
      std::ranges::fill(out, nan);
      // The NaNs that are sent report the overflow. Even the finite values may be so large that they would
      // overflow again in every later step.
      std::ranges::fill(matrix, 0.0F);
      return;
    }
    orthonormalize(before, shape.rank);
    loops::project_back(shape, matrix.data(), before.data(), out.data());
    loops::expand(shape, loops::Accumulate::subtract, before.data(), out.data(), matrix.data());
  }

  void decode_sums(const TensorSlice& slice, std::span<const float> sums, CodecState& state,
                   std::span<float> values) override {
    const loops::LowRank shape = shape_of(slice, values.size());
    apply(shape, sums, false, values);
    if (shape.rank == 0) return;
    const auto warm = state.array(previous_q_name, shape.rank * shape.columns);
    for (std::size_t c = 0; c < shape.rank; ++c) {
      const auto q = sums.subspan(shape.rank * shape.rows + c * shape.columns, shape.columns);
      keep_warm(q, slice.ranks, warm.subspan(c * shape.columns, shape.columns));
    }
  }

  std::size_t encode(const TensorSlice& slice, std::span<const float> in, CodecState& state,
                     std::span<std::byte> out) override {
    const std::size_t first = sum_count(slice, in.size(), 0);
    std::vector<float> all(first + sum_count(slice, in.size(), 1));
    const auto before = std::span(all).first(first);
    encode_round(slice, 0, in, state, {}, before);
    const auto own = std::span(all).subspan(first);
    encode_round(slice, 1, in, state, before, own);
    if (!own.empty()) keep_warm(own, 1, state.array(previous_q_name, own.size()));
    if (!all.empty()) std::memcpy(out.data(), all.data(), sizeof(float) * all.size());
    return sizeof(float) * all.size();
  }

 protected:
  void read(const TensorSlice& slice, std::span<const std::byte> in, std::span<float> values,
            bool add) const override {
    const std::size_t expected = sum_count(slice, values.size(), 0) + sum_count(slice, values.size(), 1);
    if (in.size() != sizeof(float) * expected)
      base::fail<MismatchError>(
          "powersgd: received {} bytes for {} elements, expected {}; do all ranks use the same codec?",
          in.size(), values.size(), sizeof(float) * expected);
    std::vector<float> all(expected);
    if (expected > 0) std::memcpy(all.data(), in.data(), in.size());
    apply(shape_of(slice, values.size()), all, add, values);
  }

 private:
  /// Returns the shape of the factors. Its rank is 0 if the parameter is sent uncompressed.
  loops::LowRank shape_of(const TensorSlice& slice, std::size_t count) const {
    return count == slice.size ? loops::low_rank_of(rank_, slice.rows, count) : loops::LowRank();
  }

  /// Stores the average of Q for the next step. After an overflow, it stores zeros, so that the next step
  /// draws new columns: Q grows with the gradient, and the old Q may itself have caused the overflow.
  static void keep_warm(std::span<const float> sum, Rank ranks, std::span<float> warm) {
    const bool is_finite = finite(sum);
    for (std::size_t j = 0; j < sum.size(); ++j) warm[j] = is_finite ? sum[j] / static_cast<float>(ranks) : 0;
  }

  /// Draws new columns for those that are 0, since they would remain 0.
  static void draw_what_is_zero(const TensorSlice& slice, const loops::LowRank& shape, std::span<float> q) {
    RandomKey draws = draws_of(slice);
    draws.rank = 0;
    for (std::size_t c = 0; c < shape.rank; ++c) {
      const auto column = q.subspan(c * shape.columns, shape.columns);
      if (std::ranges::any_of(column, [](float x) { return x != 0; })) continue;
      for (std::size_t j = 0; j < column.size(); ++j) column[j] = centered(draws.of(c * shape.columns + j));
    }
  }

  static void apply(const loops::LowRank& shape, std::span<const float> sums, bool add,
                    std::span<float> values) {
    if (shape.rank > 0) {
      loops::expand(shape, add ? loops::Accumulate::add : loops::Accumulate::set, sums.data(),
                    sums.data() + shape.rank * shape.rows, values.data());
    } else {
      for (std::size_t i = 0; i < values.size(); ++i) values[i] = add ? values[i] + sums[i] : sums[i];
    }
  }

  std::size_t rank_;
  std::uint64_t warmup_;
  DeviceFormat device_format_;
};

std::unique_ptr<Codec> make_powersgd(OptionParser& options) {
  const std::uint64_t rank = options.number("rank", 4, 1, 64, "Rank of the approximation of each matrix");
  const std::uint64_t warmup =
      options.number("warmup", 0, 0, max_steps, "Number of steps at the start that are sent uncompressed");
  return std::make_unique<PowerSgd>(rank, warmup);
}

}  // namespace

CodecDescriptor describe_powersgd() {
  return {.name = "powersgd",
          .summary =
              "Low-rank approximation of each matrix; other tensors are sent uncompressed. Source: Vogels, "
              "Karimireddy, Jaggi, PowerSGD, NeurIPS 2019",
          .make = make_powersgd,
          .keeps_zeros = false,
          .variants = {"warmup=1", "rank=1", "rank=5:warmup=1", "rank=2"},
          .max_error = 0.999};
}

}  // namespace tutti::codecs
