#include "reducer/layout.hpp"

#include <algorithm>
#include <numeric>
#include <utility>

namespace tutti::reducer {
namespace {

std::size_t elements_of(std::span<const compressed_allreduce::ParameterSlice> runs) {
  std::size_t count = 0;
  for (const compressed_allreduce::ParameterSlice& run : runs) count += run.count;
  return count;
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

std::vector<compressed_allreduce::ParameterSlice> contents_of(
    const Layout& layout, std::size_t bucket, std::span<const Reducer::Parameter> parameters) {
  std::vector<compressed_allreduce::ParameterSlice> runs;
  for (std::size_t i = 0; i < parameters.size(); ++i) {
    const Reducer::Parameter& parameter = parameters[i];
    if (layout.bucket_of[i] == bucket && parameter.count > 0 && !parameter.sparse)
      runs.push_back({.parameter = static_cast<std::uint32_t>(i),
                      .count = parameter.count,
                      .size = parameter.count,
                      .at = layout.offsets[i] - layout.buckets[bucket].first,
                      .rows = parameter.rows});
  }
  std::ranges::sort(runs, {}, &compressed_allreduce::ParameterSlice::at);
  return runs;
}

std::vector<std::vector<compressed_allreduce::ParameterSlice>> contents_to_encode(
    const Layout& layout, std::span<const Reducer::Parameter> parameters) {
  std::vector<std::vector<compressed_allreduce::ParameterSlice>> buckets(layout.buckets.size());
  for (std::size_t i = 0; i < buckets.size(); ++i) {
    if (layout.buckets[i].kind == BucketKind::encoded) buckets[i] = contents_of(layout, i, parameters);
  }
  return buckets;
}

std::vector<EncodedChunk> split_into_chunks(std::span<const compressed_allreduce::ParameterSlice> bucket,
                                            const Codec& codec, Rank ranks, std::size_t target_elements) {
  std::vector<EncodedChunk> chunks;
  // Only codecs with slice owners can encode parts of a parameter.
  if (codec.aggregation() != Aggregation::by_owner) {
    for (const compressed_allreduce::ParameterSlice& run : bucket) {
      if (chunks.empty() || elements_of(chunks.back().runs) + run.count > target_elements)
        chunks.emplace_back();
      chunks.back().runs.push_back(run);
    }
    return chunks;
  }
  const auto count = static_cast<Rank>(elements_of(bucket) / target_elements + 1);
  for (auto& runs : compressed_allreduce::slices_of(bucket, count, codec.block())) {
    if (runs.empty()) continue;
    // Every rank owns a slice of each chunk, so that all have the same work at any time.
    auto slices = compressed_allreduce::slices_of(runs, ranks, codec.block());
    chunks.push_back({std::move(runs), std::move(slices)});
  }
  return chunks;
}

}  // namespace tutti::reducer
