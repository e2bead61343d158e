#include <utility>

#include "codecs/codec.hpp"
#include "gpu/selftest.hpp"
#include "gpu/subject.hpp"
#include "simd/simd.hpp"

namespace tutti::selftest {
namespace {

Bytes bytes_of(std::span<const float> values) {
  const auto bytes = std::as_bytes(values);
  return {bytes.begin(), bytes.end()};
}

class HostSubject final : public Implementation {
 public:
  explicit HostSubject(std::string instruction_set) : instruction_set_(std::move(instruction_set)) {}

  bool knows(const std::string& /*codec*/) const override { return true; }

  Bytes reduce(const ReduceCase& c, std::span<const Bytes> contributions) override {
    const Forced forced(instruction_set_);
    std::vector<const void*> sources;
    for (const Bytes& contribution : contributions) sources.push_back(contribution.data());
    Bytes result(c.count * size_of(c.target));
    simd::reduce_many(c.op, c.type, {result.data(), c.target}, sources, c.contribution, c.count, c.divisor);
    return result;
  }

  /// Follows compressed_allreduce/by_owner.cpp. If the codec does not encode sums again, the
  /// result is the sum.
  std::vector<Bytes> exchange(const CodecCase& c, std::span<const std::vector<float>> gradients) override {
    const Forced forced(instruction_set_);
    const auto codec = codecs::make_codec(c.codec);
    const auto ranks = static_cast<std::size_t>(c.ranks);
    std::vector<CodecState> states;
    for (std::size_t r = 0; r <= ranks; ++r) states.emplace_back(c.count);
    std::vector<Bytes> outcome;
    for (std::size_t step = 0; step < codec_steps; ++step) {
      const auto slice = [&](std::size_t rank) {
        return TensorSlice{.size = c.count,
                           .rows = rows_of(c.count),
                           .step = step,
                           .rank = static_cast<Rank>(rank),
                           .ranks = c.ranks};
      };
      const auto encode = [&](std::size_t rank, std::span<const float> values) {
        outcome.emplace_back(codec->max_bytes(c.count));
        outcome.back().resize(codec->encode(slice(rank), values, states[rank], outcome.back()));
      };
      std::vector<float> sum(c.count);
      for (std::size_t r = 0; r < ranks; ++r) {
        encode(r, gradients[step * ranks + r]);
        r == 0 ? codec->decode(slice(r), outcome.back(), sum)
               : codec->decode_add(slice(r), outcome.back(), sum);
      }
      if (c.op == Op::average)
        simd::convert(DType::f32, c.op, {sum.data()}, {sum.data()}, c.count,
                      static_cast<std::uint64_t>(c.ranks));
      if (codec->aggregation() == Aggregation::by_owner) {
        encode(ranks, sum);
        codec->decode(slice(ranks), outcome.back(), sum);
      }
      outcome.push_back(bytes_of(sum));
    }
    for (std::size_t r = 0; r < ranks; ++r) {
      for (const std::string_view name : kept_of(*codec)) outcome.push_back(bytes_of(states[r].array(name)));
    }
    if (codec->has_feedback()) outcome.push_back(bytes_of(states[ranks].array(residual_name)));
    return outcome;
  }

 private:
  /// All loops use this instruction set during the lifetime of the object.
  struct Forced {
    explicit Forced(const std::string& name) { simd::force_simd_target(name); }

    Forced(const Forced&) = delete;
    Forced& operator=(const Forced&) = delete;

    ~Forced() { simd::force_simd_target(""); }
  };

  std::string instruction_set_;
};

}  // namespace

std::string reference_target() {
  return std::string(simd::simd_targets().back());
}

std::unique_ptr<Implementation> make_host_subject(std::string instruction_set) {
  return std::make_unique<HostSubject>(std::move(instruction_set));
}

}  // namespace tutti::selftest
