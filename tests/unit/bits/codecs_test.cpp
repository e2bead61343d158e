#include <algorithm>
#include <array>
#include <string>
#include <utility>
#include <vector>

#include "base/random.hpp"
#include "codecs/codec.hpp"
#include "support/local.hpp"
#include "tutti/reducer.hpp"
#include "unit/bits/bits.hpp"

using namespace tutti;
using namespace tutti::codecs;

namespace {

constexpr std::uint64_t steps = 3;
constexpr std::size_t rows = 20;  // rows of each parameter, for codecs that need a matrix
constexpr std::array<std::size_t, 3> sizes{20, 1020, 5060};  // elements of each parameter

/// Values of magnitudes from 2^-16 to 1, computed without library functions that may differ between machines.
std::vector<float> gradient_of(std::size_t parameter, Rank rank, std::uint64_t step) {
  base::Random random(step * sizes.size() + parameter, static_cast<std::uint64_t>(rank));
  std::vector<float> values(sizes[parameter]);
  for (float& value : values)
    value = static_cast<float>(random.unit() - 0.5) / static_cast<float>(1U << random.below(16));
  return values;
}

/// Lists all codecs, each with its defaults and with options that use other code.
const std::vector<std::pair<std::string, std::vector<std::string>>>& variants() {
  static const std::vector<std::pair<std::string, std::vector<std::string>>> table{
      {"fp16", {""}},
      {"bf16", {""}},
      {"int8", {"", ":rounding=stochastic", ":block=64", ":feedback=on"}},
      {"int4", {"", ":rounding=stochastic", ":block=128", ":feedback=off"}},
      {"fp8", {"", ":rounding=stochastic", ":block=64", ":feedback=on"}},
      {"ternary", {"", ":rounding=stochastic", ":block=64", ":feedback=off"}},
      {"onebit", {"", ":block=128", ":feedback=off", ":warmup=1"}},
      {"qsgd", {"", ":bits=4", ":block=64"}},
      {"topk", {"", ":density=0.05", ":density=0.05:values=bf16", ":density=0.05:reuse=2"}},
      {"blocktopk", {"", ":density=0.05:block=64", ":density=0.05:values=bf16"}},
      {"dgc",
       {":density=0.001", ":density=0.05", ":density=0.05:momentum=0", ":density=0.05:clip=1",
        ":density=0.001:warmup=8"}},
      {"redsync",
       {"", ":small=0:density=0.05", ":small=0:density=0.05:quantized=off", ":small=0:density=0.05:large=0",
        ":small=0:density=0.05:large=0:quantized=off"}},
      {"randomk", {":density=0.01", ":density=0.05", ":density=0.05:feedback=off"}},
      {"powersgd", {"", ":rank=2", ":warmup=1"}},
  };
  return table;
}

struct Hashes {
  bits::Hash encoded;
  bits::Hash decoded;
  bits::Hash state;
  bits::Hash averages;
};

/// Encodes and decodes each parameter on one rank, for some steps.
void add_one_rank(const std::string& variant, Hashes& hashes) {
  const auto codec = make_codec(variant);
  for (std::size_t parameter = 0; parameter < sizes.size(); ++parameter) {
    const std::size_t count = sizes[parameter];
    CodecState state(count);
    std::vector<float> sum(count);
    for (std::uint64_t step = 0; step < steps; ++step) {
      const TensorSlice slice{.parameter = static_cast<std::uint32_t>(parameter),
                              .size = count,
                              .rows = rows,
                              .step = step,
                              .seed = 7};
      std::vector<std::byte> encoded(codec->max_bytes(count));
      encoded.resize(codec->encode(slice, gradient_of(parameter, 0, step), state, encoded));
      hashes.encoded.add(encoded);
      std::vector<float> decoded(count);
      codec->decode(slice, encoded, decoded);
      hashes.decoded.add(decoded);
      codec->decode_add(slice, encoded, sum);
    }
    hashes.decoded.add(sum);
    for (const auto& [name, values] : state.arrays()) hashes.state.add(values);
    for (const auto& [name, number] : state.numbers()) hashes.state.add(std::vector{number});
  }
}

/// Averages encoded gradients over three ranks, for some steps.
void add_three_ranks(const std::string& variant, Hashes& hashes) {
  constexpr Rank ranks = 3;
  std::array<std::vector<float>, ranks> averages;
  LocalOptions local;
  local.core.timeout = Seconds(60);
  run_local(ranks, local, [&](Communicator& world) {
    std::vector<Reducer::Parameter> parameters;
    for (const std::size_t size : sizes) parameters.push_back({.name = "", .count = size, .rows = rows});
    ReducerOptions options;
    options.codec = variant;
    Reducer reducer(world, parameters, options);
    std::vector<float>& mine = averages[static_cast<std::size_t>(world.rank())];
    for (std::uint64_t step = 0; step < steps; ++step) {
      for (std::size_t parameter = sizes.size(); parameter-- > 0;) {
        std::ranges::copy(gradient_of(parameter, world.rank(), step), reducer.gradient(parameter).begin());
        reducer.ready(parameter);
      }
      reducer.finish();
      for (std::size_t parameter = 0; parameter < sizes.size(); ++parameter) {
        const auto average = reducer.gradient(parameter);
        mine.insert(mine.end(), average.begin(), average.end());
      }
    }
  });
  for (const auto& other : averages) CHECK(other == averages[0]);
  hashes.averages.add(averages[0]);
}

}  // namespace

TEST_CASE("every codec has recorded bits") {
  for (const CodecEntry& entry : codec_table()) {
    INFO(entry.name);
    CHECK(std::ranges::count(variants(), entry.name, [](const auto& row) { return row.first; }) == 1);
  }
}

TEST_CASE("codecs have the recorded bits on every instruction set") {
  bits::check_all_targets("bits-codecs.txt", [] {
    std::string text = "Hashes of each codec: encoded, decoded, state, and averages over 3 ranks.\n";
    for (const auto& [name, options] : variants()) {
      Hashes hashes;
      for (const std::string& option : options) {
        add_one_rank(name + option, hashes);
        add_three_ranks(name + option, hashes);
      }
      text += fmt::format("{} {} {} {} {}\n", name, hashes.encoded.text(), hashes.decoded.text(),
                          hashes.state.text(), hashes.averages.text());
    }
    return text;
  });
}
