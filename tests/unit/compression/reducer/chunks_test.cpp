#include "reducer/layout.hpp"

#include <algorithm>

#include "codecs/codec.hpp"
#include "support/catch.hpp"

using namespace tutti;
using reducer::chunk_elements;
using reducer::Chunker;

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

collectives::Topology nodes_of(int nodes, int ranks_per_node) {
  std::vector<std::int32_t> node_of;
  for (int rank = 0; rank < nodes * ranks_per_node; ++rank) node_of.push_back(rank / ranks_per_node);
  return collectives::topology_of(node_of);
}

}  // namespace

TEST_CASE("chunks for by-owner codecs cover the bucket once, with whole blocks and a slice for each rank") {
  const auto codec = codecs::make_codec("int8:block=64");
  const auto bucket = bucket_of({100, 3 * chunk_elements + 17, 1, 5000});
  const auto parts = Chunker(*codec, nodes_of(3, 1), false).split(bucket, {});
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
  for (const auto& part : Chunker(*codec, nodes_of(3, 1), false).split(bucket, {})) {
    CHECK(part.slices.empty());
    parameters.push_back(part.runs.size());
    CHECK(std::ranges::all_of(
        part.runs, [](const compressed_allreduce::ParameterSlice& run) { return run.count == run.size; }));
  }
  CHECK(parameters == std::vector<std::size_t>{2, 1, 1, 1, 1});
}

// Too many ranks to run, but the slices of the owners determine the messages.
TEST_CASE("default buckets give each owner a long message, and all rails and links the same load") {
  for (const auto& [nodes, rails] :
       {std::pair(3, 48), {8, 96}, {16, 6}, {32, 8}, {64, 48}, {300, 1}, {1250, 8}}) {
    const collectives::Topology topology = nodes_of(nodes, rails);
    for (const CodecDescriptor& descriptor : codecs::codec_table()) {
      const auto codec = codecs::make_codec(descriptor.name);
      if (codec->aggregation() != Aggregation::by_owner) continue;
      INFO(descriptor.name << " on " << nodes << " nodes of " << rails);
      Chunker chunker(*codec, topology, rails > 1);
      const std::size_t count = chunker.enlarge_bucket(4 << 20) / sizeof(float);
      std::vector<double> of_nodes(static_cast<std::size_t>(nodes));
      std::vector<std::size_t> of_rails(static_cast<std::size_t>(rails));
      std::size_t covered = 0;
      std::size_t shortest = ~std::size_t{0};
      for (int bucket = 0; bucket < rails; ++bucket) {
        for (const auto& chunk : chunker.split(bucket_of({count}), {})) {
          for (std::size_t i = 0; i < chunk.slices.size(); ++i) {
            const std::size_t rail = i / of_nodes.size();
            if (rails > 1 && chunk.shares[rail].empty()) continue;
            const std::size_t elements = elements_of(chunk.slices[i]);
            shortest = std::min(shortest, codec->max_bytes(elements));
            covered += elements;
            of_nodes[i % of_nodes.size()] += static_cast<double>(elements);
            ++of_rails[rail];
          }
        }
      }
      CHECK(covered == count * of_rails.size());
      const std::size_t wanted = count * sizeof(float) < reducer::large_bucket_bytes ? 16 << 10 : 4 << 10;
      CHECK(shortest + codec->max_bytes(2 * codec->block()) + 16 >=
            wanted);  // slices end at the borders of blocks
      CHECK(std::ranges::max(of_nodes) <= 1.1 * static_cast<double>(covered) / nodes);
      CHECK(std::ranges::max(of_rails) == std::ranges::min(of_rails));
    }
  }
}
