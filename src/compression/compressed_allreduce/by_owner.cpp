#include <algorithm>
#include <cmath>

#include "base/error.hpp"
#include "compressed_allreduce/codec_call.hpp"

namespace tutti::compressed_allreduce {
namespace {

/// The owner of a slice decodes the contributions, adds them in rank order, and encodes the sum once.
class SlicesByOwner final : public Exchange {
 public:
  explicit SlicesByOwner(const CodecCall& call) : call_(call) {
    for (Rank owner = 0; owner < call.ranks(); ++owner) {
      std::size_t end = offsets_.back();
      for (const ParameterSlice& run : call.slice(owner)) end += call.codec().max_bytes(run.count);
      offsets_.push_back(end);
    }
  }

  bool has_owners() const override { return true; }

  void pack_for(Rank owner, std::byte* out) override { encode(owner, call_.rank(), out); }

  /// This rank's own contribution is encoded and decoded like all others.
  void reduce(std::span<const std::byte* const> contributions, std::byte* out) override {
    const Rank me = call_.rank();
    each_run(me, contributions[static_cast<std::size_t>(me)],
             [&](const ParameterSlice& run, std::span<const std::byte> part) {
               if (!call_.codec().all_finite(part)) examine(run, true);
             });
    for (Rank from = 0; from < call_.ranks(); ++from)
      each_run(me, contributions[static_cast<std::size_t>(from)],
               [&](const ParameterSlice& run, std::span<const std::byte> part) {
                 call_.decode(run, from, part, call_.values(run), from > 0);
               });
    for (const ParameterSlice& run : call_.slice(me)) call_.divide(call_.values(run));
    encode(me, call_.ranks(), out);
  }

  void unpack(const std::byte* parts) override {
    for (Rank owner = 0; owner < call_.ranks(); ++owner)
      each_run(owner, parts + offset(owner), [&](const ParameterSlice& run, std::span<const std::byte> part) {
        if (!call_.codec().all_finite(part)) {
          if (!call_.is_of_share()) call_.state(run).range.infinite_result = true;
          examine(run, owner != call_.rank());
        }
        call_.decode(run, call_.ranks(), part, call_.result(run), false);
      });
  }

 private:
  /// Calls use(run, encoding) for each run in the part of an owner.
  template <class Use>
  void each_run(Rank owner, const std::byte* part, const Use& use) const {
    for (const ParameterSlice& run : call_.slice(owner)) {
      const std::size_t size = call_.codec().max_bytes(run.count);
      use(run, std::span(part, size));
      part += size;
    }
  }

  /// Encodes the slice of an owner. `from` is this rank, or the number of ranks if this rank is the owner.
  void encode(Rank owner, Rank from, std::byte* out) const {
    for (const ParameterSlice& run : call_.slice(owner)) {
      const std::size_t size = call_.codec().max_bytes(run.count);
      if (from == call_.ranks()) {
        CodecState& state = call_.state(run).owner;
        call_.codec().encode(call_.tensor_slice_of(run, from), call_.values(run), state, {out, size});
        require_only_residual(state);
      } else {
        call_.encode(run, {out, size});
      }
      out += size;
    }
  }

  /// Slices change owners when buckets or ranks change, and only a residual can be divided along with them.
  /// Anything else would silently be lost then, and in every checkpoint.
  void require_only_residual(const CodecState& owner) const {
    const auto refuse = [](std::string_view name) {
      base::fail<InvalidArgument>(
          "the codec keeps '{}' when an owner encodes a sum (TensorSlice::rank == ranks), but an owner can "
          "keep only the residual of a codec with has_feedback(), and arrays for which is_cache() is true; "
          "keep other state only when a rank encodes its own values",
          name);
    };
    for (const auto& [name, values] : owner.arrays()) {
      const bool is_saved = name == residual_name && call_.codec().has_feedback();
      if (!is_saved && !call_.codec().is_cache(name)) refuse(name);
    }
    if (!owner.numbers().empty()) refuse(owner.numbers().begin()->first);
  }

  /// Finds out why an encoding is not finite: whether the values that it was made from are too large for the
  /// codec, or were infinite before. If `gradient` is false, these are sums of decoded values.
  void examine(const ParameterSlice& run, bool gradient) const {
    RangeReport& report = call_.state(run).range;
    for (const float value : call_.values(run)) {
      if (!std::isfinite(value))
        report.infinite_gradient = report.infinite_gradient || gradient;
      else if (std::abs(value) > call_.codec().max_value())
        report.largest = std::max(report.largest, std::abs(value));
    }
  }

  CodecCall call_;
};

}  // namespace

std::unique_ptr<Exchange> make_by_owner(const CodecCall& call) {
  return std::make_unique<SlicesByOwner>(call);
}

}  // namespace tutti::compressed_allreduce
