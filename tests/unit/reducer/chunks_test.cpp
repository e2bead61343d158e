#include "reducer/layout.hpp"

#include <algorithm>

#include "codecs/codec.hpp"
#include "support/catch.hpp"

using namespace tutti;
using reducer::chunk_elements;
using reducer::split_into_chunks;

namespace {

std::vector<compressed_allreduce::ParameterSlice> bucket_of(std::initializer_list<std::size_t> sizes) {
  std::vector<compressed_allreduce::ParameterSlice> bucket;
  std::size_t at = 0;
  for (const std::size_t size : sizes) {
    const auto parameter = static_cast<std::uint32_t>(bucket.size());
    bucket.push_back({.parameter = parameter, .count = size, .size = size, .at = at});
    at += size;
  }
  return bucket;
}

std::size_t elements_of(const std::vector<compressed_allreduce::ParameterSlice>& runs) {
  std::size_t count = 0;
  for (const compressed_allreduce::ParameterSlice& run : runs) count += run.count;
  return count;
}

}  // namespace

TEST_CASE("chunks for by-owner codecs cover the bucket once, with whole blocks and a slice for each rank") {
  const auto codec = codecs::make_codec("int8:block=64");
  const auto bucket = bucket_of({100, 3 * chunk_elements + 17, 1, 5000});
  const auto parts = split_into_chunks(bucket, *codec, 3);
  CHECK(parts.size() > 3);
  std::size_t next = 0;
  for (const auto& part : parts) {
    CHECK(elements_of(part.runs) <= chunk_elements + 2 * codec->block());
    std::size_t in_slices = 0;
    REQUIRE(part.slices.size() == 3);
    for (const auto& slice : part.slices) in_slices += elements_of(slice);
    CHECK(in_slices == elements_of(part.runs));
    for (const compressed_allreduce::ParameterSlice& run : part.runs) {
      CHECK(run.at == next);
      CHECK(run.offset % codec->block() == 0);
      next = run.at + run.count;
    }
  }
  CHECK(next == elements_of(bucket));
}

TEST_CASE("chunks for other codecs contain whole parameters, and long parameters are alone") {
  const auto codec = codecs::make_codec("topk");
  const auto bucket = bucket_of({100, 200, 3 * chunk_elements, 5, chunk_elements, 1});
  std::vector<std::size_t> parameters;
  for (const auto& part : split_into_chunks(bucket, *codec, 3)) {
    CHECK(part.slices.empty());
    parameters.push_back(part.runs.size());
    CHECK(std::ranges::all_of(
        part.runs, [](const compressed_allreduce::ParameterSlice& run) { return run.count == run.size; }));
  }
  CHECK(parameters == std::vector<std::size_t>{2, 1, 1, 1, 1});
}
