#include <cmath>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "codecs/arithmetic/select.hpp"
#include "codecs/codec.hpp"
#include "codecs/defaults_for_deltas.hpp"
#include "codecs/device_format.hpp"
#include "codecs/loops/select.hpp"
#include "codecs/sparse/select.hpp"
#include "codecs/sparse/wire.hpp"

namespace tutti::codecs {
namespace {

/// dgc: Deep Gradient Compression (Lin, Han, Mao, Wang, Dally, ICLR 2018), after the paper and its authors'
/// code. For every element, with the state arrays "momentum" u and "residual" v:
///     u = momentum · u + g;  v = v + u;  the largest values of v are sent, and there u = v = 0.
///
/// The gradient g is scaled first, so that the norm of the slice is at most clip / sqrt(p); clip=0 disables
/// this. k = ceil(density · n) values are sent. The first `warmup` steps send at least 25, 6.3, 1.5 and 0.4 %
/// of n, a quarter of these steps each. The k largest are found exactly, as in topk; the authors' code
/// adjusts the threshold of a sample until about k values reach it.
///
/// Encoding and reduction are those of topk, with fp32 values. The optimizer must not use momentum as well.
/// With momentum, the sum of sent values and residual is not the sum of gradients, so has_feedback() is
/// false.
///
/// The density of the paper is 0.1 %. It needs many steps or the warm-up, since an element then waits for up
/// to 1000 steps.
///
/// Uncompressed gradients are faster from 4 / (3 · density) ranks on: 133 ranks at 1 %. They are also faster
/// where 20 bytes of memory traffic for each element take longer than the bytes saved on the network.
class Dgc final : public Codec {
 public:
  explicit Dgc(const Selection& selection)
      : selection_(selection), format_(SparseFormat::Values::fp32), device_format_{selection} {}

  Aggregation aggregation() const override { return Aggregation::allgather; }

  bool has_feedback() const override { return !selection_.corrects_gradients(); }

  const DeviceFormat* device_format() const override { return &device_format_; }

  std::size_t max_bytes(std::size_t count) const override {
    return format_.bound(count, selection_.max_count(count, 0));
  }

  std::size_t encode(const TensorSlice& slice, std::span<const float> in, CodecState& state,
                     std::span<std::byte> out) override {
    const auto sums = state.residual(slice, in.size());
    if (selection_.corrects_gradients()) {
      correct(slice, in, sums, state.array(momentum_name).subspan(slice.offset, in.size()));
      entries_.drop_overflow_from(state.array(momentum_name).subspan(slice.offset, in.size()));
    } else {
      select_largest_by_sample(
          add_pass(in, sums), sums, selection_.target_count(in.size(), slice.step),
          draws_of(slice).of(slice.offset), [&](std::size_t i) { return in[i] + sums[i]; }, entries_);
    }
    entries_.drop_overflow_from(sums);
    return format_.write(in.size(), entries_.index, entries_.value, out);
  }

 protected:
  void read(const TensorSlice& /*slice*/, std::span<const std::byte> in, std::span<float> values,
            bool add) const override {
    format_.decode(in, values, add);
  }

 private:
  void correct(const TensorSlice& slice, std::span<const float> in, std::span<float> sums,
               std::span<float> velocity) {
    const double clip = selection_.clip * slice.weight;
    const double norm = clip > 0 ? std::sqrt(loops::sum_of_squares(in.data(), in.size())) : 0;
    const float beta = selection_.momentum;
    const float scale = dgc_scale(norm, clip, static_cast<std::uint64_t>(slice.ranks));
    const SearchPass pass = [&](std::size_t first, std::size_t count, Threshold cut, std::uint32_t* found) {
      const loops::Momentum momentum{.beta = beta, .scale = scale, .momentum = velocity.data() + first};
      return loops::momentum_and_find(in.data() + first, momentum, sums.data() + first, count, cut, found);
    };
    select_largest_by_sample(
        pass, sums, selection_.target_count(in.size(), slice.step), draws_of(slice).of(slice.offset),
        [&](std::size_t i) { return sums[i] + dgc_momentum(velocity[i], in[i], beta, scale); }, entries_);
    for (const std::uint32_t i : entries_.index) velocity[i] = 0;
  }

  Selection selection_;
  SparseFormat format_;
  DeviceFormat device_format_;
  SparseValues entries_;
};

std::unique_ptr<Codec> make_dgc(OptionParser& options, double default_momentum) {
  return std::make_unique<Dgc>(Selection{
      .density = options.real("density", 0.01, 1e-7, 1, "Fraction of the values that is sent"),
      .warmup = options.number("warmup", 0, 0, max_steps,
                               "Number of steps at the start in which the density falls from 25 %"),
      .momentum = static_cast<float>(
          options.real("momentum", default_momentum, 0, 1,
                       "Momentum in place of the optimizer's; the default is 0 with local SGD")),
      .clip = options.real("clip", 0, 0, 1e30,
                           "Limit for the gradient norm, applied to each slice; 0 turns clipping off"),
  });
}

}  // namespace

std::unique_ptr<Codec> make_dgc_for_deltas(OptionParser& options) {
  return make_dgc(options, 0);
}

CodecDescriptor describe_dgc() {
  return {.name = "dgc",
          .summary =
              "Sparsification to the largest values, with momentum correction. Source: Lin et al., Deep "
              "Gradient Compression, ICLR 2018, sections 3.1 to 3.3 and the authors' code",
          .make = [](OptionParser& options) { return make_dgc(options, 0.9); },
          .advice = {.without_momentum = true, .reason = "the codec applies the momentum"},
          .variants = {"density=0.001", "density=0.001:warmup=8", "density=0.05", "momentum=0:warmup=40",
                       "density=0.05:momentum=0", "density=0.05:clip=1"},
          .max_error = 0.999};
}

}  // namespace tutti::codecs
