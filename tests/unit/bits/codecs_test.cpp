// Compares every codec with recorded results, so that a change of their bits is a decision.
//
// Each line of recorded/codecs.txt has specs, separated by commas, and four hashes of all their results:
// encodings, decoded values, state, and averages over three ranks.
#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <fstream>
#include <set>
#include <sstream>
#include <string>
#include <vector>

#include "base/random.hpp"
#include "codecs/codec.hpp"
#include "support/codecs.hpp"
#include "support/local.hpp"
#include "tutti/reducer.hpp"
#include "unit/bits/bits.hpp"

using namespace tutti;
using namespace tutti::codecs;

namespace {

constexpr std::uint64_t steps = 3;
constexpr std::size_t rows = 20;  // rows of each parameter, for codecs that need a matrix
constexpr std::array<std::size_t, 3> parameter_sizes{20, 1020, 5060};  // elements of each parameter

/// Values of magnitudes from 2^-16 to 1, computed without library functions that may differ between machines.
std::vector<float> gradient_of(std::size_t parameter, Rank rank, std::uint64_t step) {
  base::Random random(step * parameter_sizes.size() + parameter, static_cast<std::uint64_t>(rank));
  std::vector<float> values(parameter_sizes[parameter]);
  for (float& value : values)
    value = static_cast<float>(random.unit() - 0.5) / static_cast<float>(1U << random.below(16));
  return values;
}

struct CodecHashes {
  bits::Hash encoded;
  bits::Hash decoded;
  bits::Hash state;
  bits::Hash averages;
};

/// Encodes and decodes each parameter on one rank, for some steps.
void add_one_rank(const std::string& variant, CodecHashes& hashes) {
  const auto codec = make_codec(variant);
  for (std::size_t parameter = 0; parameter < parameter_sizes.size(); ++parameter) {
    const std::size_t count = parameter_sizes[parameter];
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
void add_three_ranks(const std::string& variant, CodecHashes& hashes) {
  constexpr Rank ranks = 3;
  std::array<std::vector<float>, ranks> averages;
  LocalOptions local;
  local.core.timeout = Seconds(60);
  run_local(ranks, local, [&](Communicator& world) {
    std::vector<Reducer::Parameter> parameters;
    for (const std::size_t size : parameter_sizes)
      parameters.push_back({.name = "", .count = size, .rows = rows});
    ReducerOptions options;
    options.codec = variant;
    Reducer reducer(world, parameters, options);
    std::vector<float>& mine = averages[static_cast<std::size_t>(world.rank())];
    for (std::uint64_t step = 0; step < steps; ++step) {
      for (std::size_t parameter = parameter_sizes.size(); parameter-- > 0;) {
        std::ranges::copy(gradient_of(parameter, world.rank(), step), reducer.gradient(parameter).begin());
        reducer.ready(parameter);
      }
      reducer.finish();
      for (std::size_t parameter = 0; parameter < parameter_sizes.size(); ++parameter) {
        const auto average = reducer.gradient(parameter);
        mine.insert(mine.end(), average.begin(), average.end());
      }
    }
  });
  for (const auto& other : averages) CHECK(other == averages[0]);
  hashes.averages.add(averages[0]);
}

std::vector<std::string> split_at_commas(const std::string& list) {
  std::vector<std::string> parts;
  std::istringstream stream(list);
  for (std::string part; std::getline(stream, part, ',');) parts.push_back(part);
  return parts;
}

std::string line_of(const std::vector<std::string>& specs) {
  CodecHashes hashes;
  for (const std::string& spec : specs) {
    add_one_rank(spec, hashes);
    add_three_ranks(spec, hashes);
  }
  return fmt::format("{} {} {} {} {}", fmt::join(specs, ","), hashes.encoded.text(), hashes.decoded.text(),
                     hashes.state.text(), hashes.averages.text());
}

}  // namespace

TEST_CASE("every codec has its recorded bits on every instruction set", "[recorded]") {
  std::set<std::string> tested;
  std::ifstream lines(bits::recorded_folder + "codecs.txt");
  for (std::string line; std::getline(lines, line);) {
    const std::vector<std::string> specs = split_at_commas(line.substr(0, line.find(' ')));
    tested.insert(specs.begin(), specs.end());
    for (const std::string_view target : simd::simd_targets()) {
      INFO("instruction set " << target);
      simd::force_simd_target(target);
      CHECK(line_of(specs) == line);
    }
    simd::force_simd_target("");
  }
  for (const std::string& spec : all_codec_specs()) {
    if (!tested.contains(spec)) bits::record("codecs.txt", spec, [&] { return line_of({spec}); });
  }
}
