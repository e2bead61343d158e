#include "reducer/layout.hpp"

#include <algorithm>
#include <numeric>
#include <utility>

namespace tutti::reducer {

using compressed_allreduce::Chunk;
using compressed_allreduce::ParameterSlice;

namespace {

using Runs = std::vector<ParameterSlice>;

std::size_t elements_of(std::span<const ParameterSlice> runs) {
  std::size_t count = 0;
  for (const ParameterSlice& run : runs) count += run.count;
  return count;
}

std::vector<Runs> runs_of_chunks(std::span<const ParameterSlice> bucket, const Codec& codec,
                                 std::size_t target_elements) {
  std::vector<Runs> chunks;
  // Only codecs with slice owners can encode parts of a parameter.
  if (codec.aggregation() == Aggregation::by_owner) {
    const auto count = static_cast<Rank>(elements_of(bucket) / target_elements + 1);
    chunks = compressed_allreduce::slices_of(bucket, count, codec.block());
    std::erase_if(chunks, [](const Runs& runs) { return runs.empty(); });
    return chunks;
  }
  for (const ParameterSlice& run : bucket) {
    if (chunks.empty() || elements_of(chunks.back()) + run.count > target_elements) chunks.emplace_back();
    chunks.back().push_back(run);
  }
  return chunks;
}

/// Assigns parameters to rails round-robin, about one chunk at a time. Chunks grow with the model, so that
/// all can be in flight at once.
std::vector<std::size_t> rails_of(std::span<const Reducer::Parameter> parameters, std::size_t rails) {
  std::size_t total = 0;
  for (const Reducer::Parameter& parameter : parameters) total += parameter.count;
  const std::size_t target = std::max(chunk_elements, total / max_chunks);
  std::vector<std::size_t> of_parameters;
  std::size_t turns = 0;
  std::size_t elements = 0;
  for (const Reducer::Parameter& parameter : parameters) {
    of_parameters.push_back(turns % rails);
    elements += parameter.count;
    if (elements < target) continue;
    ++turns;
    elements = 0;
  }
  return of_parameters;
}

}  // namespace

GradientOrder::GradientOrder(std::size_t parameters) : order_(parameters) {
  std::iota(order_.rbegin(), order_.rend(), 0U);
}

void GradientOrder::record(std::size_t parameter) {
  if (!learned_) seen_.push_back(static_cast<std::uint32_t>(parameter));
}

bool GradientOrder::learn(Communicator& communicator) {
  learned_ = true;
  std::vector<std::uint32_t> order = std::exchange(seen_, {});
  communicator.broadcast(order, 0, {.name = "order of gradients"});
  std::swap(order, order_);
  return order != order_;
}

Layout lay_out(std::span<const std::size_t> counts, std::span<const BucketKind> kinds,
               std::span<const std::uint32_t> order, std::size_t first_bucket_bytes,
               std::size_t bucket_bytes) {
  Layout layout;
  layout.offsets.resize(counts.size());
  layout.bucket_of.resize(counts.size());
  for (const std::size_t count : counts) layout.size += count;
  // The buffer is filled from its end, since `order` starts with the gradients that are ready first.
  std::size_t end = layout.size;
  bool open = false;
  for (const std::uint32_t parameter : order) {
    const BucketKind kind = kinds[parameter];
    if (!open || layout.buckets.back().kind != kind) layout.buckets.push_back({.kind = kind});
    Bucket& bucket = layout.buckets.back();
    end -= counts[parameter];
    layout.offsets[parameter] = end;
    layout.bucket_of[parameter] = layout.buckets.size() - 1;
    bucket.first = end;
    bucket.count += counts[parameter];
    ++bucket.parameters;
    const std::size_t capacity = layout.buckets.size() == 1 ? first_bucket_bytes : bucket_bytes;
    open = kind != BucketKind::sparse && bucket.count * sizeof(float) < capacity;
  }
  return layout;
}

std::vector<ParameterSlice> contents_of(const Layout& layout, std::size_t bucket,
                                        std::span<const Reducer::Parameter> parameters) {
  std::vector<ParameterSlice> runs;
  for (std::size_t i = 0; i < parameters.size(); ++i) {
    const Reducer::Parameter& parameter = parameters[i];
    if (layout.bucket_of[i] == bucket && parameter.count > 0 && !parameter.sparse)
      runs.push_back({.parameter = static_cast<std::uint32_t>(i),
                      .count = parameter.count,
                      .size = parameter.count,
                      .at = layout.offsets[i] - layout.buckets[bucket].first,
                      .rows = parameter.rows});
  }
  std::ranges::sort(runs, {}, &ParameterSlice::at);
  return runs;
}

std::vector<std::vector<ParameterSlice>> contents_to_encode(const Layout& layout,
                                                            std::span<const Reducer::Parameter> parameters) {
  std::vector<std::vector<ParameterSlice>> buckets(layout.buckets.size());
  for (std::size_t i = 0; i < buckets.size(); ++i) {
    if (layout.buckets[i].kind == BucketKind::encoded) buckets[i] = contents_of(layout, i, parameters);
  }
  return buckets;
}

std::vector<Chunk> split_into_chunks(std::span<const ParameterSlice> bucket, const Codec& codec, Rank ranks,
                                     std::size_t target_elements) {
  std::vector<Chunk> chunks;
  // Every rank owns a slice of each chunk, so that all have the same work at any time.
  for (Runs& runs : runs_of_chunks(bucket, codec, target_elements))
    chunks.push_back(compressed_allreduce::chunk_of(std::move(runs), codec, ranks));
  return chunks;
}

std::vector<Chunk> split_into_chunks(std::span<const ParameterSlice> bucket, const Codec& codec,
                                     const collectives::Topology& topology,
                                     std::span<const Reducer::Parameter> parameters,
                                     std::size_t target_elements) {
  std::vector<Chunk> chunks;
  if (codec.aggregation() == Aggregation::by_owner) {
    constexpr std::size_t min_share_elements = 16 << 10;
    const std::size_t target = std::max(target_elements, min_share_elements * topology.shares());
    for (Runs& runs : runs_of_chunks(bucket, codec, target))
      chunks.push_back(compressed_allreduce::chunk_in_levels(std::move(runs), codec, topology));
    return chunks;
  }
  const std::vector<std::size_t> rails = rails_of(parameters, topology.shares());
  for (const ParameterSlice& run : bucket) {
    const std::size_t rail = rails[run.parameter];
    if (chunks.empty() || chunks.back().shares[rail].empty() ||
        elements_of(chunks.back().runs) >= target_elements)
      chunks.push_back({.runs = {}, .shares = std::vector<Runs>(topology.shares())});
    chunks.back().runs.push_back(run);
    chunks.back().shares[rail].push_back(run);
  }
  return chunks;
}

}  // namespace tutti::reducer
