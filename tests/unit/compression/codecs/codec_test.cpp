#include "codecs/codec.hpp"

#include <algorithm>
#include <cmath>
#include <limits>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "base/named_options.hpp"
#include "base/random.hpp"
#include "simd/simd.hpp"
#include "support/catch.hpp"
#include "support/codecs.hpp"
#include "support/difference.hpp"
#include "support/same_bits.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::codecs;

namespace {

/// A format with any number of bits, whose codes are the integers from -largest to largest.
template <unsigned width>
struct Integers {
  static constexpr unsigned bits = width;
  static constexpr float largest = (1U << (width - 1)) - 1;

  static std::uint8_t nearest(float x) { return static_cast<std::uint8_t>(std::lround(x + largest)); }

  static float value(std::uint8_t code) { return static_cast<float>(code) - largest; }
};

/// Returns the specs of all built-in codecs, and of some that a program could register.
const std::vector<std::string>& variants() {
  static const std::vector<std::string> specs = [] {
    register_codec({.name = "own2", .make = ScalarBlockCodec<Integers<2>>::make});
    register_codec({.name = "own5", .make = ScalarBlockCodec<Integers<5>>::make});
    register_codec({.name = "own8", .make = ScalarBlockCodec<Integers<8>>::make});
    std::vector<std::string> all = all_codec_specs();
    all.insert(all.end(), {"own2", "own5:block=8", "own8:feedback=off"});
    return all;
  }();
  return specs;
}

std::vector<float> values(std::size_t count, std::uint64_t seed) {
  base::Random random(seed, 3);
  std::vector<float> result(count);
  for (float& x : result) x = static_cast<float>(random.normal() * std::exp(3 * random.normal()));
  return result;
}

TensorSlice tensor_slice_of(std::size_t count) {
  return {.parameter = 3, .offset = 0, .size = count, .step = 5, .seed = 11, .rank = 1, .ranks = 4};
}

struct Encoded {
  std::vector<std::byte> bytes;
  std::vector<float> decoded;
  std::vector<float> residual;

  bool operator==(const Encoded& other) const {
    return bytes == other.bytes && same_bits(decoded, other.decoded) && same_bits(residual, other.residual);
  }
};

/// Encodes and decodes several steps. Input and output addresses are misaligned by `shift` bytes.
Encoded run(const std::string& name, std::size_t count, std::size_t shift, int steps = 2) {
  const auto codec = make_codec(name);
  CodecState state(count);
  Encoded result;
  for (int step = 0; step < steps; ++step) {
    const std::vector<float> in = values(count, 17 + static_cast<std::uint64_t>(step));
    std::vector<float> shifted(count + 16);
    std::copy(in.begin(), in.end(), shifted.begin() + static_cast<std::ptrdiff_t>(shift % 16));
    std::vector<std::byte> out(codec->max_bytes(count) + 64);
    TensorSlice slice = tensor_slice_of(count);
    slice.step += static_cast<std::uint64_t>(step);
    const std::size_t bytes = codec->encode(slice, std::span(shifted).subspan(shift % 16, count), state,
                                            std::span(out).subspan(shift % 64, codec->max_bytes(count)));
    REQUIRE(bytes <= codec->max_bytes(count));
    if (codec->aggregation() != Aggregation::allgather) REQUIRE(bytes == codec->max_bytes(count));
    const auto used = std::span(out).subspan(shift % 64, bytes);
    result.bytes.insert(result.bytes.end(), used.begin(), used.end());
    result.decoded.assign(count, -1.0F);
    codec->decode(slice, used, result.decoded);
  }
  if (codec->has_feedback()) {
    const auto residual = state.array(residual_name);
    result.residual.assign(residual.begin(), residual.end());
  }
  return result;
}

}  // namespace

TEST_CASE("every option of a built-in codec has a meaning, which the listings and docstrings show") {
  for (const CodecDescriptor& entry : codec_table()) {
    for (const OptionParser::Option& option : base::all_options(entry.make)) {
      CAPTURE(entry.name, option.name);
      CHECK(!option.meaning.empty());
    }
  }
}

TEST_CASE("codecs are created by name and options, and unknown ones are refused") {
  std::set<std::string> names;
  for (const CodecDescriptor& entry : codec_table()) {
    CHECK(names.insert(entry.name).second);
    CHECK(!entry.summary.empty());
    CHECK(make_codec(entry.name) != nullptr);
    CHECK_THROWS_AS(make_codec(entry.name + ":nosuch=1"), InvalidArgument);
    CHECK_THROWS_AS(make_codec(entry.name + ":nosuch"), InvalidArgument);
  }
  CHECK_THROWS_WITH(make_codec("zip"), ContainsSubstring("expected one of"));
  CHECK_THROWS_WITH(make_codec("natural:feedback=on"), ContainsSubstring("use 'int8' instead"));
  CHECK_THROWS_WITH(make_codec("terngrad"), ContainsSubstring("use 'ternary' instead"));
}

TEST_CASE("encodings have the same bytes on every instruction set, at every address and length") {
  for (const std::string& name : variants()) {
    for (const std::size_t count :
         {0UL,  1UL,  2UL,   3UL,   7UL,   15UL,  16UL,  17UL,   31UL,   33UL,  63UL,
          64UL, 65UL, 100UL, 255UL, 256UL, 257UL, 511UL, 1000UL, 1025UL, 5000UL}) {
      INFO(name << ", " << count << " elements");
      const Encoded reference = run(name, count, 0);
      for (const std::string_view target : simd::simd_targets()) {
        simd::force_simd_target(target);
        for (const std::size_t shift : {0UL, 1UL, 7UL, 13UL}) {
          INFO(target << ", shift " << shift);
          CHECK(run(name, count, shift) == reference);
        }
      }
      simd::force_simd_target("");
    }
  }
}

// Only the undefined-behavior sanitizer sees a null pointer that is passed to memset() or memcpy().
TEST_CASE("a tensor without elements needs no memory") {
  for (const std::string& name : variants()) {
    INFO(name);
    const auto codec = make_codec(name);
    CodecState state(0);
    std::vector<std::byte> out(codec->max_bytes(0));
    out.resize(codec->encode(tensor_slice_of(0), {}, state, out));
    CHECK(out == run(name, 0, 0, 1).bytes);
    CHECK_NOTHROW(codec->decode(tensor_slice_of(0), out, {}));
    CHECK_NOTHROW(codec->decode_add(tensor_slice_of(0), out, {}));
  }
}

TEST_CASE("decode_add() equals decoding followed by addition") {
  for (const std::string& name : variants()) {
    for (const std::size_t count : {1UL, 64UL, 777UL, 4096UL}) {
      const auto codec = make_codec(name);
      CodecState state(count);
      const std::vector<float> in = values(count, 23);
      std::vector<std::byte> out(codec->max_bytes(count));
      const std::size_t bytes = codec->encode(tensor_slice_of(count), in, state, out);
      std::vector<float> decoded(count);
      codec->decode(tensor_slice_of(count), std::span(out).first(bytes), decoded);
      std::vector<float> sum = values(count, 29);
      std::vector<float> expected = sum;
      for (std::size_t i = 0; i < count; ++i) expected[i] += decoded[i];
      codec->decode_add(tensor_slice_of(count), std::span(out).first(bytes), sum);
      INFO(name << ", " << count << " elements");
      CHECK(sum == expected);
    }
  }
}

TEST_CASE("decoded values and the residual add up to the gradients over many steps") {
  for (const std::string& name : variants()) {
    if (!make_codec(name)->has_feedback()) continue;
    const auto codec = make_codec(name);
    constexpr std::size_t count = 3000;
    CodecState state(count);
    std::vector<double> balance(count);
    std::vector<double> scale(count);
    std::vector<float> decoded(count);
    std::vector<std::byte> out(codec->max_bytes(count));
    for (std::uint64_t step = 0; step < 50; ++step) {
      TensorSlice slice = tensor_slice_of(count);
      slice.step = step;
      const std::vector<float> in = values(count, 100 + step);
      const std::size_t bytes = codec->encode(slice, in, state, out);
      codec->decode(slice, std::span(out).first(bytes), decoded);
      for (std::size_t i = 0; i < count; ++i) {
        balance[i] += static_cast<double>(in[i]) - static_cast<double>(decoded[i]);
        scale[i] += std::abs(in[i]) + std::abs(decoded[i]);
      }
    }
    const auto residual = state.array(residual_name);
    double worst = 0;
    for (std::size_t i = 0; i < count; ++i)
      worst =
          std::max(worst, scaled_difference(balance[i], static_cast<double>(residual[i]), scale[i] + 1e-30));
    INFO(name);
    CHECK(worst < 1e-5);
  }
}

TEST_CASE("encoded values do not depend on where a parameter is split") {
  for (const std::string& name : variants()) {
    const auto whole = make_codec(name);
    if (whole->aggregation() != Aggregation::by_owner) continue;
    const std::size_t cut = 5 * std::max<std::size_t>(whole->block(), 4);
    const std::size_t count = cut + 333;
    const std::vector<float> in = values(count, 31);
    CodecState state(count);
    std::vector<std::byte> out(whole->max_bytes(count));
    TensorSlice slice = tensor_slice_of(count);
    whole->encode(slice, in, state, out);
    std::vector<float> expected(count);
    whole->decode(slice, out, expected);
    const auto parts = make_codec(name);
    CodecState state_of_parts(count);
    std::vector<float> found(count);
    for (const auto& [first, length] : {std::pair<std::size_t, std::size_t>{0, cut}, {cut, count - cut}}) {
      slice.offset = first;
      std::vector<std::byte> part(parts->max_bytes(length));
      parts->encode(slice, std::span(in).subspan(first, length), state_of_parts, part);
      parts->decode(slice, part, std::span(found).subspan(first, length));
    }
    INFO(name);
    CHECK(found == expected);
  }
}

TEST_CASE("NaN and infinity in a gradient are not lost") {
  for (const std::string& name : variants()) {
    for (const float bad : {std::numeric_limits<float>::quiet_NaN(), std::numeric_limits<float>::infinity(),
                            -std::numeric_limits<float>::infinity()}) {
      for (const std::size_t at : {0UL, 63UL, 500UL, 999UL}) {
        const auto codec = make_codec(name);
        CodecState state(1000);
        std::vector<float> in = values(1000, 41);
        in[at] = bad;
        std::vector<std::byte> out(codec->max_bytes(1000));
        const std::size_t bytes = codec->encode(tensor_slice_of(1000), in, state, out);
        std::vector<float> decoded(1000);
        codec->decode(tensor_slice_of(1000), std::span(out).first(bytes), decoded);
        INFO(name << ", " << bad << " at " << at);
        CHECK(std::ranges::any_of(decoded, [](float x) { return !std::isfinite(x); }));
      }
    }
  }
}

TEST_CASE("the steps after a gradient that has overflowed everywhere are finite") {
  for (const std::string& name : variants()) {
    for (const float bad :
         {std::numeric_limits<float>::quiet_NaN(), std::numeric_limits<float>::infinity()}) {
      const auto codec = make_codec(name);
      CodecState state(1000);
      for (std::uint64_t step = 0; step < 5; ++step) {
        TensorSlice slice = tensor_slice_of(1000);
        slice.step = step;
        std::vector<std::byte> out(codec->max_bytes(1000));
        out.resize(
            codec->encode(slice, step == 1 ? std::vector(1000, bad) : values(1000, 41 + step), state, out));
        std::vector<float> decoded(1000);
        codec->decode(slice, out, decoded);
        INFO(name << ", " << bad << ", step " << step);
        CHECK(std::ranges::all_of(decoded, [](float x) { return std::isfinite(x); }) == (step != 1));
      }
    }
  }
}

TEST_CASE("zeros are decoded as zeros, and an encoding of a wrong length is refused") {
  for (const std::string& name : variants()) {
    const auto codec = make_codec(name);
    CodecState state(512);
    const std::vector<float> in(512, 0.0F);
    std::vector<std::byte> out(codec->max_bytes(512));
    const std::size_t bytes = codec->encode(tensor_slice_of(512), in, state, out);
    std::vector<float> decoded(512, 7.0F);
    codec->decode(tensor_slice_of(512), std::span(out).first(bytes), decoded);
    INFO(name);
    CHECK(std::ranges::all_of(decoded, [](float x) { return x == 0.0F; }));
    if (codec->aggregation() == Aggregation::allgather) continue;
    CHECK_THROWS_AS(codec->decode(tensor_slice_of(512), std::span(out).first(bytes - 1), decoded),
                    MismatchError);
    CHECK_THROWS_AS(codec->decode_add(tensor_slice_of(512), std::span(out).first(bytes - 1), decoded),
                    MismatchError);
  }
}

TEST_CASE("a scalar block codec has the documented size, and rounds each value to the nearest code") {
  OptionParser options("", "block=8");
  ScalarBlockCodec<Integers<3>> codec(options);
  // The scales are 2 and 0.5.
  const std::vector<float> in{6, -6, 0.5F, 1.5F, -2.5F, 3.5F, 0, 4, -1.5F, 0.625F, 1};
  CodecState state(in.size());
  std::vector<std::byte> out(codec.max_bytes(in.size()));
  CHECK(codec.encode(tensor_slice_of(in.size()), in, state, out) == (4 + 3) + (4 + 2));
  std::vector<float> decoded(in.size());
  codec.decode(tensor_slice_of(in.size()), out, decoded);
  CHECK(decoded == std::vector<float>{6, -6, 0, 2, -2, 4, 0, 4, -1.5F, 0.5F, 1});
  CHECK(state.arrays().at("residual") ==
        std::vector<float>{0, 0, 0.5F, -0.5F, -0.5F, -0.5F, 0, 0, 0, 0.125F, 0});
}

TEST_CASE("a scalar block codec refuses blocks that do not fill bytes, and codes that do not fit") {
  struct TooWide : Integers<3> {
    static std::uint8_t nearest(float /*x*/) { return 8; }
  };

  OptionParser odd("", "block=12");
  CHECK_THROWS_WITH(ScalarBlockCodec<Integers<3>>::make(odd), ContainsSubstring("expected a multiple of 8"));
  OptionParser defaults("", "");
  ScalarBlockCodec<TooWide> codec(defaults);
  CodecState state(10);
  std::vector<std::byte> out(codec.max_bytes(10));
  CHECK_THROWS_WITH(codec.encode(tensor_slice_of(10), values(10, 1), state, out),
                    ContainsSubstring("the code 8, which does not fit in 3 bits"));
}
