// Measures the speed of codecs on one core. This is a benchmark, not a test.
// Usage: bench_codec [MiB of fp32, default 64] [codec…]
//
// Prints median nanoseconds per element, and the speed relative to a copy of the same bytes (input, residual
// read and written, payload). The copy uses plain loads and stores, or memcpy if that is faster.
#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <chrono>
#include <cstring>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "base/median.hpp"
#include "base/random.hpp"
#include "codecs/codec.hpp"
#include "simd/simd.hpp"

using namespace tutti;
using namespace tutti::codecs;

namespace {

double seconds_of(const std::function<void()>& call) {
  const auto start = std::chrono::steady_clock::now();
  call();
  return std::chrono::duration<double>(std::chrono::steady_clock::now() - start).count();
}

void measure(const std::string& name, std::size_t count) {
  const auto codec = make_codec(name);
  CodecState state(count);
  base::Random random(1);
  std::vector<float> in(count);
  for (float& x : in) x = static_cast<float>(random.normal());
  std::vector<float> sum(count);
  std::vector<float> copy(count);
  std::vector<std::byte> out(codec->max_bytes(count));
  const std::size_t rows = std::size_t{1} << static_cast<unsigned>(std::bit_width(count) / 2);
  TensorSlice slice{.parameter = 1, .size = count, .rows = rows, .seed = 3, .ranks = 2};
  std::size_t bytes = 0;
  std::vector<double> copying;
  std::vector<double> encoding;
  std::vector<double> decoding;
  const int repeats = count > (4U << 20U) ? 7 : 40;
  for (int i = 0; i < repeats + 2; ++i) {
    slice.step = static_cast<std::uint64_t>(i);
    const double a = std::min(seconds_of([&] { std::memcpy(copy.data(), in.data(), count * sizeof(float)); }),
                              seconds_of([&] { simd::copy(copy.data(), in.data(), count * sizeof(float)); }));
    const double b = seconds_of([&] { bytes = codec->encode(slice, in, state, out); });
    const double c = seconds_of([&] { codec->decode_add(slice, std::span(out).first(bytes), sum); });
    if (i < 2) continue;
    copying.push_back(a);
    encoding.push_back(b);
    decoding.push_back(c);
  }
  const auto n = static_cast<double>(count);
  const double rate = 2 * sizeof(float) * n / base::median(copying);
  const double encode_bytes = 4 * n + (codec->has_feedback() ? 8 * n : 0) + static_cast<double>(bytes);
  const double decode_bytes = 8 * n + static_cast<double>(bytes);
  fmt::print(
      "{:<28} {:>7.2f} x smaller  encode {:>6.3f} ns ({:>5.1f} %)  decode-add {:>6.3f} ns ({:>5.1f} %)  copy "
      "{:.3f} ns\n",
      name, 4 * n / static_cast<double>(bytes), 1e9 * base::median(encoding) / n,
      100 * encode_bytes / rate / base::median(encoding), 1e9 * base::median(decoding) / n,
      100 * decode_bytes / rate / base::median(decoding), 1e9 * base::median(copying) / n);
}

}  // namespace

int main(int argc, char** argv) {
  const std::size_t mebibytes = argc > 1 ? std::stoul(argv[1]) : 64;
  std::vector<std::string> names(argv + std::min(argc, 2), argv + argc);
  if (names.empty()) {
    for (const CodecDescriptor& entry : codec_table()) names.emplace_back(entry.name);
  }
  for (const std::string& name : names) measure(name, (mebibytes << 20U) / sizeof(float));
  return 0;
}
