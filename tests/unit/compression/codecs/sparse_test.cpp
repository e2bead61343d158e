#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstring>
#include <limits>
#include <map>
#include <numeric>
#include <string>
#include <vector>

#include "base/random.hpp"
#include "codecs/arithmetic/select.hpp"
#include "codecs/codec.hpp"
#include "codecs/loops/select.hpp"
#include "codecs/sparse/select.hpp"
#include "codecs/sparse/wire.hpp"
#include "simd/simd.hpp"
#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::codecs;

namespace {

TensorSlice slice_at_step(std::size_t count, std::uint64_t step = 0) {
  return {.parameter = 3, .size = count, .step = step, .seed = 11, .rank = 1, .ranks = 4};
}

std::vector<float> numbers(std::size_t count, std::uint64_t seed) {
  base::Random random(seed, 3);
  std::vector<float> result(count);
  for (float& x : result) x = static_cast<float>(random.normal());
  return result;
}

/// Finds the k largest values by sorting. Among equal values the lowest index is first; zeros are
/// never selected.
std::vector<std::uint32_t> largest(const std::vector<float>& values, std::size_t k) {
  std::vector<std::uint32_t> order(values.size());
  std::iota(order.begin(), order.end(), 0U);
  std::ranges::stable_sort(order, [&](auto a, auto b) { return key_of(values[a]) > key_of(values[b]); });
  order.resize(std::min(k, order.size()));
  std::erase_if(order, [&](auto i) { return key_of(values[i]) == 0; });
  std::ranges::sort(order);
  return order;
}

/// Returns distributions for which estimates from a histogram, a sample or a mean are wrong.
std::vector<std::pair<std::string, std::vector<float>>> distributions(std::size_t count) {
  std::vector<std::pair<std::string, std::vector<float>>> all;
  all.emplace_back("normal", numbers(count, 1));
  all.emplace_back("zeros", std::vector<float>(count, 0.0F));
  all.emplace_back("equal", std::vector<float>(count, -2.5F));
  std::vector<float> values(count);
  for (std::size_t i = 0; i < count; ++i)
    values[i] = std::bit_cast<float>(0x3F800000U + static_cast<std::uint32_t>(i % 977));
  all.emplace_back("one bin", values);
  for (std::size_t i = 0; i < count; ++i)
    values[i] = std::bit_cast<float>(static_cast<std::uint32_t>(i * 7919 % 5003));
  all.emplace_back("denormal", values);
  for (std::size_t i = 0; i < count; ++i) values[i] = i % 2 == 0 ? 1.0F : -1.0F;
  all.emplace_back("two signs", values);
  std::ranges::fill(values, 0.0F);
  for (std::size_t i = 0; i < count; i += 1009) values[i] = static_cast<float>(i) + 1;
  all.emplace_back("few", values);
  values = numbers(count, 2);
  for (std::size_t i = 0; i < count / 50; ++i) values[i] *= 1000;
  all.emplace_back("large ones first", values);
  values = numbers(count, 2);
  if (count > 0) values[count / 2] = 1e30F;
  all.emplace_back("an outlier", values);
  return all;
}

struct Sent {
  std::vector<float> decoded;
  std::vector<std::uint32_t> index;  ///< indices of the values that are not 0
  std::size_t bytes = 0;
};

Sent send(Codec& codec, const TensorSlice& slice, const std::vector<float>& in, CodecState& state) {
  std::vector<std::byte> out(codec.max_bytes(in.size()));
  Sent sent;
  sent.bytes = codec.encode(slice, in, state, out);
  sent.decoded.assign(in.size(), 5.0F);
  codec.decode(slice, std::span(out).first(sent.bytes), sent.decoded);
  for (std::uint32_t i = 0; i < in.size(); ++i) {
    if (sent.decoded[i] != 0.0F) sent.index.push_back(i);
  }
  return sent;
}

std::vector<float> kept(CodecState& state, std::string_view name = residual_name) {
  const auto values = state.array(name);
  return {values.begin(), values.end()};
}

}  // namespace

TEST_CASE("kth_largest() equals sorting") {
  for (const auto& [name, values] : distributions(3001)) {
    INFO(name);
    for (const std::size_t size : {100UL, 3001UL}) {
      std::vector<Key> sorted(size);
      std::ranges::transform(std::span(values).first(size), sorted.begin(), key_of);
      std::ranges::sort(sorted, std::greater<>());
      for (const std::size_t k : {1UL, 2UL, 30UL, 100UL, 1500UL, 3000UL, 3001UL}) {
        if (k > size) continue;
        const auto [key, equal] = kth_largest(std::span(values).first(size), k);
        CHECK(key == sorted[k - 1]);
        CHECK(equal == static_cast<std::size_t>(
                           std::count(sorted.begin(), sorted.begin() + static_cast<std::ptrdiff_t>(k), key)));
      }
    }
  }
}

TEST_CASE("topk sends exactly the largest values, the lowest index first, and keeps the rest") {
  for (const std::size_t count : {0UL, 1UL, 2UL, 100UL, 5000UL, 300000UL}) {
    for (const auto& [name, values] : distributions(count)) {
      for (const double density : {1e-4, 0.01, 0.3, 1.0}) {
        if (count > 10000 && density == 0.3) continue;
        INFO(name << ", " << count << " elements, density " << density);
        const auto codec = make_codec("topk:density=" + std::to_string(density));
        CodecState state(count);
        std::vector<float> sum(count);
        for (std::uint64_t step = 0; step < 2; ++step) {
          for (std::size_t i = 0; i < count; ++i) sum[i] = values[i] + sum[i];
          const Sent sent = send(*codec, slice_at_step(count, step), values, state);
          const auto expected = largest(sum, selected_count(density, count));
          REQUIRE(sent.index == expected);
          for (const std::uint32_t i : expected) {
            REQUIRE(sent.decoded[i] == sum[i]);
            sum[i] = 0;
          }
          REQUIRE(kept(state) == sum);
        }
      }
    }
  }
}

TEST_CASE(
    "with 2 bits, blocktopk sends the same places, with their signs and the mean magnitude of their class") {
  for (const std::string density : {"0.0001", "0.03125", "0.3", "1"}) {
    const auto exact = make_codec("blocktopk:block=65535:density=" + density);
    const auto coarse = make_codec("blocktopk:block=65535:values=2bit:density=" + density);
    for (const std::size_t count : {1UL, 100UL, 4096UL, 65535UL}) {
      INFO(density << " of " << count);
      std::vector<float> in = numbers(count, 3);
      for (std::size_t i = count / 2; i + 1 < count; ++i) in[i] = 0;  // so that some entries stay unused
      CodecState exact_state(count);
      CodecState state(count);
      const std::vector<float> selected = send(*exact, slice_at_step(count), in, exact_state).decoded;
      const std::vector<float> decoded = send(*coarse, slice_at_step(count), in, state).decoded;
      std::map<float, std::pair<double, double>>
          classes;  // sum of magnitudes and count, by decoded magnitude
      std::size_t wrong = 0;
      for (std::size_t i = 0; i < count; ++i) {
        wrong += (decoded[i] > 0) != (selected[i] > 0) || (decoded[i] < 0) != (selected[i] < 0) ? 1 : 0;
        wrong += state.array("residual")[i] != in[i] - decoded[i] ? 1 : 0;
        if (selected[i] == 0) continue;
        classes[std::abs(decoded[i])].first += static_cast<double>(std::abs(selected[i]));
        ++classes[std::abs(decoded[i])].second;
      }
      CHECK(wrong == 0);
      CHECK(classes.size() <= 2);
      for (const auto& [level, members] : classes)
        CHECK(level == Approx(members.first / members.second).epsilon(1.0 / 256));
    }
  }
  // 128 entries of 9 bits, and the header.
  CHECK(make_codec("blocktopk:block=4096:density=0.03125:values=2bit")->max_bytes(4096) == 150);
}

TEST_CASE("blocktopk sends what sorting selects, at every density and on every instruction set") {
  for (const std::string_view target : simd::simd_targets()) {
    simd::force_simd_target(target);
    for (const std::size_t count : {1UL, 37UL, 3001UL}) {
      for (const auto& [name, values] : distributions(count)) {
        for (const std::string density : {"0.02", "0.04", "0.15", "1"}) {
          INFO(target << ", " << name << ", " << count << " elements, density " << density);
          const auto exact = make_codec("blocktopk:density=" + density);
          const auto coarse = make_codec("blocktopk:values=2bit:density=" + density);
          CodecState state(count);
          std::vector<float> sum(count);
          // Each step begins with a threshold that is far too low or too high.
          for (const float factor : {1.0F, 1e6F, 1e-6F}) {
            std::vector<float> in = values;
            for (std::size_t i = 0; i < count; ++i) sum[i] += in[i] *= factor;
            const auto expected = largest(sum, selected_count(std::stod(density), count));
            CodecState fresh(count);
            const Sent in_two_bits = send(*coarse, slice_at_step(count), sum, fresh);
            // The level of denormal numbers may round to zero.
            REQUIRE(std::ranges::includes(expected, in_two_bits.index));
            REQUIRE((in_two_bits.index.size() == expected.size() || name == "denormal"));
            REQUIRE(send(*exact, slice_at_step(count), in, state).index == expected);
            for (const std::uint32_t i : expected) sum[i] = 0;
            REQUIRE(kept(state) == sum);
          }
        }
      }
    }
  }
  simd::force_simd_target("");
}

TEST_CASE("the residual of blocktopk decays before each use") {
  const auto codec = make_codec("blocktopk:block=32:density=0.03:decay=0.5");
  CodecState state(32);
  std::vector<float> in(32);
  in[3] = 8;
  in[9] = 4;
  CHECK(send(*codec, slice_at_step(32), in, state).decoded[3] == 8);
  CHECK(send(*codec, slice_at_step(32, 1), std::vector<float>(32), state).decoded[9] == 2);
}

TEST_CASE("blocktopk sends exactly the largest values of each block, whatever the last threshold was") {
  constexpr std::size_t block = 512;
  constexpr double density = 0.02;
  for (const std::string values_form : {"fp32", "bf16"}) {
    const auto codec = make_codec("blocktopk:block=512:density=0.02:values=" + values_form);
    for (const std::size_t count : {1UL, 100UL, 512UL, 5000UL}) {
      for (const auto& [name, values] : distributions(count)) {
        INFO(name << ", " << count << " elements");
        CodecState state(count);
        std::vector<float> sum(count);
        for (std::uint64_t step = 0; step < 4; ++step) {
          const float scale = step == 2 ? 1e-3F : 1.0F;
          std::vector<float> in(values.begin(), values.end());
          for (float& x : in) x *= scale;
          for (std::size_t i = 0; i < count; ++i) sum[i] = in[i] + sum[i];
          const Sent sent = send(*codec, slice_at_step(count, step), in, state);
          std::vector<float> decoded(count);
          for (std::size_t at = 0; at < count; at += block) {
            const std::size_t size = std::min(block, count - at);
            const std::vector<float> part(sum.begin() + static_cast<std::ptrdiff_t>(at),
                                          sum.begin() + static_cast<std::ptrdiff_t>(at + size));
            for (const std::uint32_t i : largest(part, selected_count(density, size))) {
              decoded[at + i] = values_form == "fp32" ? sum[at + i] : from_bfloat16(to_bfloat16(sum[at + i]));
              sum[at + i] -= decoded[at + i];
            }
          }
          REQUIRE(sent.decoded == decoded);
          REQUIRE(kept(state) == sum);
        }
      }
    }
  }
}

TEST_CASE("the selection does not depend on the estimated threshold") {
  const auto values = numbers(20000, 9);
  const auto expected = largest(values, 200);
  for (const Key guess : {min_key, key_of(0.1F), key_of(2.5F), key_of(3.9F), key_of(100.0F), infinity_key}) {
    auto array = values;
    SparseValues entries;
    const Key smallest = select_exactly(find_pass(array), array, {.threshold = guess}, 200, entries);
    CHECK(entries.index == expected);
    CHECK(std::ranges::all_of(entries.value, [&](float x) { return key_of(x) >= smallest; }));
  }
}

TEST_CASE("a reused threshold stays within its limits and follows the gradients") {
  constexpr std::size_t count = 50000;
  for (const auto& [name, values] : distributions(count)) {
    INFO(name);
    const auto codec = make_codec("topk:reuse=8");
    CodecState state(count);
    std::size_t steps_near = 0;
    for (std::uint64_t step = 0; step < 60; ++step) {
      std::vector<float> in = values;
      if (name == "normal") in = numbers(count, 100 + step);
      const Sent sent = send(*codec, slice_at_step(count, step), in, state);
      CHECK(sent.index.size() <= 625);
      if (step % 9 == 0 && name == "normal") CHECK(sent.index.size() == 500);
      if (step >= 20 && sent.index.size() * 2 >= 500) ++steps_near;
    }
    if (name == "normal" || name == "an outlier") CHECK(steps_near >= 36);
  }
}

TEST_CASE("dgc follows the recurrence of Deep Gradient Compression") {
  constexpr std::size_t count = 4000;
  for (const std::string options : {"", ":momentum=0.5:clip=1", ":warmup=8:clip=100"}) {
    INFO(options);
    const auto codec = make_codec("dgc:density=0.01" + options);
    CHECK_FALSE(codec->has_feedback());
    const float beta = options.find("momentum") == std::string::npos ? 0.9F : 0.5F;
    const double clip = options.empty() ? 0 : options.find("=100") != std::string::npos ? 100 : 1;
    const std::uint64_t warmup = options.find("warmup") == std::string::npos ? 0 : 8;
    CodecState state(count);
    std::vector<float> u(count);
    std::vector<float> v(count);
    for (std::uint64_t step = 0; step < 12; ++step) {
      const auto in = numbers(count, 40 + step);
      const float scale = dgc_scale(std::sqrt(loops::sum_of_squares(in.data(), count)), clip, 4);
      for (std::size_t i = 0; i < count; ++i) {
        u[i] = dgc_momentum(u[i], in[i], beta, scale);
        v[i] += u[i];
      }
      const std::size_t wanted = selected_count(dgc_density(0.01, step, warmup), count);
      const Sent sent = send(*codec, slice_at_step(count, step), in, state);
      REQUIRE(sent.index == largest(v, wanted));
      for (const std::uint32_t i : sent.index) {
        REQUIRE(sent.decoded[i] == v[i]);
        u[i] = v[i] = 0;
      }
      REQUIRE(kept(state, "momentum") == u);
      REQUIRE(kept(state) == v);
    }
  }
}

TEST_CASE("redsync selects values by the size of the parameter") {
  constexpr std::size_t count = 50000;
  constexpr std::size_t k = 500;
  for (const auto& [name, values] : distributions(count)) {
    INFO(name);
    CodecState trimmed_state(count);
    const auto trimmed = make_codec("redsync:density=0.01:small=0:quantized=off");
    CHECK(send(*trimmed, slice_at_step(count), values, trimmed_state).index == largest(values, k));

    CodecState state(count);
    const auto searched = make_codec("redsync:density=0.01:small=0:large=0:quantized=off");
    for (std::uint64_t step = 0; step < 8; ++step) {
      const Sent sent = send(*searched, slice_at_step(count, step), values, state);
      CHECK(sent.index.size() <= 2 * k);
      if (step == 0) CHECK(sent.index.size() >= std::min(k, largest(values, k).size()));
    }
  }
  const auto values = numbers(count, 3);
  for (const char* large : {"0", "4096"}) {
    const auto codec = make_codec(std::string("redsync:density=0.01:small=0:large=") + large);
    CodecState state(count);
    for (std::uint64_t step = 0; step < 4; ++step) {
      const Sent sent = send(*codec, slice_at_step(count, step), values, state);
      REQUIRE(!sent.index.empty());
      const float mean = sent.decoded[sent.index[0]];
      CHECK((mean > 0) == (step % 2 == 0));
      for (const std::uint32_t i : sent.index) REQUIRE(sent.decoded[i] == mean);
      CHECK(sent.bytes <= 4 + 4 + 2 * (2 * k + 1));
    }
  }
  const auto small = make_codec("redsync");
  CodecState state(1000);
  CHECK(send(*small, slice_at_step(1000), numbers(1000, 4), state).decoded == numbers(1000, 4));
}

TEST_CASE("randomk selects the same elements on every rank, uniformly, so encodings can be added") {
  constexpr std::size_t count = 1000;
  const auto codec = make_codec("randomk:density=0.05");
  std::vector<int> drawn(count);
  for (std::uint64_t step = 0; step < 2000; ++step) {
    const std::vector<float> ones(count, 1.0F);
    TensorSlice slice = slice_at_step(count, step);
    CodecState state(count);
    const Sent sent = send(*codec, slice, ones, state);
    REQUIRE(sent.index.size() == 50);
    for (const std::uint32_t i : sent.index) ++drawn[i];
    if (step > 20) continue;
    slice.rank = 3;
    CodecState other(count);
    REQUIRE(send(*codec, slice, ones, other).index == sent.index);
  }
  // The expected count is 100, with a standard deviation of 10.
  CHECK(*std::ranges::min_element(drawn) > 50);
  CHECK(*std::ranges::max_element(drawn) < 150);

  std::array<std::vector<std::byte>, 2> encodings;
  std::vector<float> both(count);
  for (std::size_t rank = 0; rank < 2; ++rank) {
    TensorSlice slice = slice_at_step(count);
    slice.rank = static_cast<Rank>(rank);
    CodecState state(count);
    encodings[rank].resize(codec->max_bytes(count));
    codec->encode(slice, numbers(count, rank), state, encodings[rank]);
    codec->decode_add(slice, encodings[rank], both);
  }
  for (std::size_t at = 0; at < encodings[0].size(); at += 4) {
    std::array<float, 2> x{};
    for (std::size_t rank = 0; rank < 2; ++rank) std::memcpy(&x[rank], encodings[rank].data() + at, 4);
    x[0] += x[1];
    std::memcpy(encodings[0].data() + at, x.data(), 4);
  }
  std::vector<float> sum(count);
  codec->decode(slice_at_step(count), encodings[0], sum);
  CHECK(sum == both);

  CodecState state(count);
  const auto scaled = make_codec("randomk:density=0.05:feedback=off");
  const Sent sent = send(*scaled, slice_at_step(count), std::vector<float>(count, 1.0F), state);
  for (const std::uint32_t i : sent.index) CHECK(sent.decoded[i] == 20.0F);
  CHECK(state.arrays().empty());
}

TEST_CASE("NaN and infinity are sent once and do not remain in the residual") {
  for (const std::string name :
       {"topk", "topk:values=bf16", "dgc:momentum=0", "dgc", "randomk", "redsync:small=0:density=0.01",
        "redsync:small=0:large=0:density=0.01", "redsync:small=0:quantized=off:density=0.01", "blocktopk",
        "blocktopk:values=bf16", "blocktopk:values=2bit"}) {
    INFO(name);
    constexpr std::size_t count = 6000;
    const auto codec = make_codec(name);
    CodecState state(count);
    std::vector<float> in = numbers(count, 1);
    in[17] = std::numeric_limits<float>::quiet_NaN();
    in[5500] = -std::numeric_limits<float>::infinity();
    send(*codec, slice_at_step(count), in, state);
    const auto finite = [](float x) { return std::isfinite(x); };
    for (const auto& [array, values] : state.arrays()) {
      INFO(array);
      CHECK(std::ranges::all_of(values, finite));
    }
    CHECK(
        std::ranges::all_of(send(*codec, slice_at_step(count, 1), numbers(count, 2), state).decoded, finite));
  }
}

TEST_CASE("sums of sparse encodings contain the canonical NaN on every machine") {
  const SparseFormat format(SparseFormat::Values::fp32);
  const std::array<std::uint32_t, 1> index{1};
  std::vector<float> sum{1, -std::numeric_limits<float>::infinity()};
  std::vector<std::byte> out(format.bound(2, 1));
  out.resize(format.write(2, index, std::array{std::numeric_limits<float>::infinity()}, out));
  format.decode(out, sum, true);
  CHECK(std::bit_cast<std::uint32_t>(sum[1]) == 0x7FC00000U);
}

TEST_CASE("indices are written in the shortest format and decoded correctly") {
  for (const auto& [count, k] : std::vector<std::pair<std::size_t, std::size_t>>{{0, 0},
                                                                                 {1, 1},
                                                                                 {9, 9},
                                                                                 {1000, 0},
                                                                                 {1000, 3},
                                                                                 {1000, 100},
                                                                                 {1000, 1000},
                                                                                 {200000, 1},
                                                                                 {500000, 3},
                                                                                 {200000, 20},
                                                                                 {2000000, 2}}) {
    for (const auto form :
         {SparseFormat::Values::fp32, SparseFormat::Values::bf16, SparseFormat::Values::one}) {
      INFO(k << " of " << count);
      const SparseFormat format(form);
      std::vector<std::uint32_t> index(k);
      for (std::size_t i = 0; i < k; ++i)
        index[i] = static_cast<std::uint32_t>((2 * i + 1) * count / (2 * k));
      if (k > 1) index.back() = static_cast<std::uint32_t>(count - 1);
      const std::vector<float> values(k, 1.5F);
      std::vector<std::byte> out(format.bound(count, k));
      const std::size_t bytes = format.write(count, index, values, out);
      CHECK(bytes <= out.size());
      CHECK(format.bound(count, k) <= 4 + 4 * k + std::min(4 * k, (count + 7) / 8));
      std::vector<float> decoded(count, 7.0F);
      format.decode(std::span(out).first(bytes), decoded);
      std::vector<float> expected(count);
      for (const std::uint32_t i : index) expected[i] = 1.5F;
      CHECK(decoded == expected);
      // An encoding of another length, or with one byte more or less, is refused.
      const std::vector<float> untouched(count, 7.0F);
      std::vector<float> sum = untouched;
      CHECK_THROWS_AS(format.decode(std::span(out).first(bytes - 1), sum), MismatchError);
      out.resize(bytes + 1);
      CHECK_THROWS_AS(format.decode(out, sum, true), MismatchError);
      CHECK(sum == untouched);
    }
  }
  CHECK_THROWS_AS(SparseFormat(SparseFormat::Values::fp32).bound(1ULL << 32U, 1), InvalidArgument);
}

TEST_CASE("decoding damaged messages throws or returns, and never accesses other memory") {
  base::Random random(4);
  for (const std::string name : {"topk", "topk:density=0.2", "blocktopk", "blocktopk:values=2bit",
                                 "blocktopk:values=2bit:density=0.3", "dgc", "redsync:small=0", "redsync"}) {
    constexpr std::size_t count = 5000;
    const auto codec = make_codec(name);
    CodecState state(count);
    std::vector<std::byte> right(codec->max_bytes(count));
    right.resize(codec->encode(slice_at_step(count), numbers(count, 6), state, right));
    std::vector<float> decoded(count);
    int refused = 0;
    for (int i = 0; i < 3000; ++i) {
      auto bytes = right;
      const std::size_t changes = 1 + random.below(4);
      for (std::size_t change = 0; change < changes; ++change)
        bytes[random.below(bytes.size())] = static_cast<std::byte>(random.below(256));
      if (i % 3 == 0) bytes.resize(random.below(bytes.size() + 1));
      try {
        codec->decode(slice_at_step(count), bytes, decoded);
      } catch (const MismatchError&) {
        ++refused;
      }
    }
    INFO(name);
    CHECK(refused > 900);
  }
}
