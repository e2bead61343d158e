#include "reducer/cost.hpp"

#include <string_view>
#include <vector>

#include "base/error.hpp"
#include "support/catch.hpp"

using namespace tutti;
using reducer::CodecCandidate;
using reducer::CollectiveCost;

namespace {

std::vector<compressed_allreduce::ParameterSlice> matrix(std::size_t rows, std::size_t columns) {
  return {{.count = rows * columns, .size = rows * columns, .rows = rows}};
}

const CodecCandidate& named(const std::vector<CodecCandidate>& candidates, std::string_view name) {
  for (const CodecCandidate& candidate : candidates) {
    if (candidate.spec == name) return candidate;
  }
  throw InvalidArgument("no such candidate");
}

}  // namespace

TEST_CASE("predictions depend on bytes if the network is slow, and on encoding time if it is fast") {
  std::vector<CodecCandidate> candidates;
  candidates.push_back({.spec = "dense"});
  for (const char* spec : {"bf16", "int8", "int4", "topk", "powersgd"}) {
    candidates.push_back({.spec = spec, .codec = codecs::make_codec(spec)});
    CodecCandidate& candidate = candidates.back();
    candidate.encode = 1e-9;
    candidate.decode = 1e-9;
    candidate.bytes = candidate.spec == "topk"
                          ? 0.06
                          : static_cast<double>(candidate.codec->max_bytes(1 << 20)) / (1 << 20);
  }
  // On 4 ranks, a ring sends 1.5 times the buffer.
  const CollectiveCost slow{.dense_latency = 1e-3,
                            .dense_per_byte = 1.5 / 1e7,
                            .message_latency = 1e-3,
                            .message_per_byte = 1 / 1e7};
  const CollectiveCost fast{
      .dense_latency = 1e-6, .dense_per_byte = 1e-11, .message_latency = 1e-6, .message_per_byte = 1e-11};
  const auto runs = matrix(1024, 1024);
  const auto time = [&](const CollectiveCost& wire, std::string_view name) {
    return reducer::predict(wire, named(candidates, name), 4, runs);
  };
  const double dense = time(slow, "dense");
  CHECK(dense == Approx(1e-3 + 1.5 * 4 * 1048576 / 1e7));
  CHECK(time(slow, "bf16") == Approx(dense / 2).epsilon(0.05));
  CHECK(time(slow, "int8") == Approx(dense / 4).epsilon(0.1));
  CHECK(time(slow, "topk") < dense / 12);
  CHECK(time(slow, "powersgd") < dense / 50);
  for (const CodecCandidate& candidate : candidates) {
    if (candidate.codec) CHECK(reducer::predict(fast, candidate, 4, runs) > 5 * time(fast, "dense"));
  }
  // PowerSGD does not compress a vector.
  CHECK(reducer::predict(slow, named(candidates, "powersgd"), 4, matrix(1, 100'000)) > 0.06);
}

TEST_CASE("a measured codec has positive times, and the bytes of its encoding") {
  CodecCandidate bf16{.spec = "bf16", .codec = codecs::make_codec("bf16")};
  reducer::measure_codec(bf16);
  CHECK(bf16.encode > 0);
  CHECK(bf16.decode > 0);
  CHECK(bf16.bytes == 2);
}
