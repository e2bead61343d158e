#include <array>
#include <cstdint>
#include <memory>
#include <span>
#include <string_view>
#include <vector>

#include "codecs/arithmetic/select.hpp"
#include "codecs/codec.hpp"
#include "codecs/device_format.hpp"
#include "codecs/sparse/select.hpp"
#include "codecs/sparse/wire.hpp"

namespace tutti::codecs {
namespace {

/// topk: sends the k = ceil(density · n) largest of the n values of a slice, after adding the residual. Among
/// equal values those with the lowest index are sent; zeros never are. The residual keeps the others (error
/// feedback: Stich, Cordonnier, Jaggi, Sparsified SGD with memory, 2018).
///
/// `reuse=N` uses the threshold of an exact search for N further encodings, as in Ok-Topk (Li, Hoefler 2022).
/// The threshold is lowered when fewer than 2/3 k values reach it. It is raised when more than 5/4 k do,
/// since no more than that are sent.
///
/// Encoding: sparse/wire.hpp, with about 6 bytes for each value sent, or 4 with values=bf16. The rounding
/// error of bf16 stays in the residual.
///
/// Reduction: an allgather, after which each rank adds all encodings. A rank receives (p - 1) · 6k bytes; an
/// uncompressed ring allreduce moves 8n (p - 1) / p. Uncompressed gradients are therefore faster from 4 / (3
/// · density) ranks on: 133 ranks at 1 %. int8 is faster from 33 ranks on.
class TopK final : public Codec {
 public:
  explicit TopK(const Selection& selection)
      : selection_(selection),
        format_(selection.sends_bf16 ? SparseFormat::Values::bf16 : SparseFormat::Values::fp32),
        device_format_{selection} {}

  Aggregation aggregation() const override { return Aggregation::allgather; }

  bool has_feedback() const override { return true; }

  const DeviceFormat* device_format() const override { return &device_format_; }

  std::size_t max_bytes(std::size_t count) const override {
    return format_.bound(count, selection_.max_count(count, 0));
  }

  std::size_t encode(const TensorSlice& slice, std::span<const float> in, CodecState& state,
                     std::span<std::byte> out) override {
    const auto residual = state.residual(slice, in.size());
    if (selection_.threshold_reuses == 0) {
      search(slice, in, residual);
    } else {
      search_or_reuse(slice, in, residual, state);
    }
    if (selection_.sends_bf16) {
      for (std::size_t i = 0; i < entries_.size(); ++i) {
        const float value = entries_.value[i];
        residual[entries_.index[i]] = residual_after(value, from_bfloat16(to_bfloat16(value)));
      }
    }
    entries_.drop_overflow_from(residual);
    return format_.write(in.size(), entries_.index, entries_.value, out);
  }

 protected:
  void read(const TensorSlice& /*slice*/, std::span<const std::byte> in, std::span<float> values,
            bool add) const override {
    format_.decode(in, values, add);
  }

 private:
  Key search(const TensorSlice& slice, std::span<const float> in, std::span<float> residual) {
    return select_largest_by_sample(
        add_pass(in, residual), residual, selection_.target_count(in.size(), slice.step),
        draws_of(slice).of(slice.offset), [&](std::size_t i) { return in[i] + residual[i]; }, entries_);
  }

  void search_or_reuse(const TensorSlice& slice, std::span<const float> in, std::span<float> residual,
                       CodecState& state) {
    double& threshold = state.number(state_name(threshold_name, slice.offset));
    if (selection_.needs_search(state.number(state_name(reuses_name, slice.offset)))) {
      threshold = search(slice, in, residual);
      return;
    }
    const SelectionLimits limit{.target = selection_.target_count(in.size(), slice.step),
                                .maximum = selection_.max_count(in.size(), slice.step)};
    const Threshold cut{.threshold = static_cast<Key>(threshold)};
    const Key reached = select_above(add_pass(in, residual), residual, cut, limit, entries_);
    threshold = next_threshold(reached, entries_.size(), limit.target);
  }

  Selection selection_;
  SparseFormat format_;
  DeviceFormat device_format_;
  SparseValues entries_;
};

std::unique_ptr<Codec> make_topk(OptionParser& options) {
  const double density = options.real("density", 0.01, 1e-7, 1, "Fraction of the values that is sent");
  const bool rounds =
      options.choice("values", {"fp32", "bf16"}, "Number format of the values that are sent") == "bf16";
  const std::uint64_t reuse = options.number(
      "reuse", 0, 0, 1000000, "Reuse each threshold this many times, instead of searching for a new one");
  return std::make_unique<TopK>(
      Selection{.density = density, .sends_bf16 = rounds, .threshold_reuses = reuse});
}

}  // namespace

CodecDescriptor describe_topk() {
  return {.name = "topk",
          .summary =
              "Sparsification to the largest values. Source: Stich et al., Sparsified SGD with memory, 2018; "
              "for reuse, Li, Hoefler, Ok-Topk, PPoPP 2022",
          .make = make_topk,
          .advice = delayed_gradient_advice(),
          .variants = {"density=0.05", "density=0.05:values=bf16", "density=0.05:reuse=2",
                       "density=0.05:values=bf16:reuse=4"},
          .max_error = 0.999};
}

}  // namespace tutti::codecs
