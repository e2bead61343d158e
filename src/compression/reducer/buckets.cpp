#include "reducer/buckets.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "collectives/progress_engine.hpp"
#include "simd/simd.hpp"

namespace tutti::reducer {

CallOptions BucketSettings::call_options() const {
  return {
      .name = "gradients", .order = options.order, .algorithm = options.algorithm, .stream = options.stream};
}

bool compresses_in_levels(Communicator& communicator, std::optional<Order> order) {
  return collectives::topology_of(communicator).has_levels() &&
         collectives::order_for(communicator, order) != Order::canonical;
}

// A codec that replaces the optimizer's momentum has residuals even if it has no plain error feedback.
bool keeps_residuals(std::string_view codec) {
  return !codec.empty() &&
         (codecs::make_codec(codec)->has_feedback() || codecs::find_codec(codec).advice.without_momentum);
}

void DenseBucket::start() {
  work_ = settings_.communicator.allreduce_async(values_, settings_.exact_op(), settings_.call_options());
}

void DenseBucket::finish() {
  if (work_) {
    std::exchange(work_, std::nullopt)->wait();
    return;
  }
  // A blocking call does not wake another thread.
  settings_.communicator.allreduce(values_, settings_.exact_op(), settings_.call_options());
}

void DenseBucket::average_over(Rank active) {
  settings_.buffer.divide(values_, static_cast<std::uint64_t>(active));
}

void CompressedBucket::start() {
  const ReducerOptions& options = settings_.options;
  using compressed_allreduce::UseOfNccl;
  shared_among_ = compressed_allreduce::start_chunks(
      settings_.communicator,
      {.bucket = values_,
       .states = states_.all(),
       .codec = &codec_,
       .op = options.op,
       .step = step_,
       .seed = options.seed,
       .stream = options.stream,
       .device_codecs = settings_.device_codecs,
       .nccl = options.algorithm == "mpi" ? UseOfNccl::none : UseOfNccl::everywhere,
       .order = options.order},
      chunks_, [this](const auto& call) { works_.emplace_back(call); });
}

void CompressedBucket::finish() {
  if (works_.empty()) start();
  for (Work& work : works_) work.wait();
  works_.clear();
  if (shared_among_ != nullptr)
    compressed_allreduce::gather_shares(*shared_among_, values_, settings_.options.stream);
}

/// Corrects the divisor. The codec has divided the sum by the number of all ranks, also of those without
/// data.
void CompressedBucket::average_over(Rank active) {
  const Rank ranks = settings_.communicator.size();
  if (active == ranks || settings_.scales_gradients) return;
  simd::scale(DType::f32, Op::sum, {values_.data(), DType::f32}, {values_.data(), DType::f32}, values_.size(),
              static_cast<double>(ranks) / active);
}

void SparseBucket::start() {
  const Order order = collectives::order_for(settings_.communicator, settings_.options.order);
  work_ = gradient_.start(settings_.communicator, settings_.exact_op(),
                          order == Order::any ? Order::levels : order);
}

void SparseBucket::finish() {
  if (!work_) start();
  std::exchange(work_, std::nullopt)->wait();
  gradient_.finish();
}

void BucketQueue::assign(std::vector<std::unique_ptr<GradientBucket>> buckets,
                         const std::vector<Bucket>& places) {
  places_ = places;
  buckets_ = std::move(buckets);
  begin_step();
}

void BucketQueue::begin_step() {
  started_ = 0;
  first_gradient_at_.reset();
  started_at_.clear();
  missing_.clear();
  for (const Bucket& place : places_) missing_.push_back(place.parameters);
}

void BucketQueue::start_next() {
  if (trace_ != nullptr) started_at_.push_back(clock_.now());
  buckets_[started_++]->start();
}

void BucketQueue::ready(std::size_t bucket) {
  if (trace_ != nullptr && !first_gradient_at_) first_gradient_at_ = clock_.now();
  --missing_[bucket];
  while (started_ + 1 < buckets_.size() && missing_[started_] == 0) start_next();
}

void BucketQueue::start_all() {
  while (started_ < buckets_.size()) start_next();
}

void BucketQueue::trace_bucket(std::size_t bucket, std::uint64_t step, Seconds wait_began,
                               Seconds end) const {
  const Seconds start = bucket < started_at_.size() ? started_at_[bucket] : wait_began;
  const std::string args = fmt::format(R"("bucket":{},"step":{},"bytes":{},"buckets":{},"codec":{})", bucket,
                                       step, times_[bucket].bytes, buckets_.size(),
                                       base::json_string(buckets_[bucket]->chunks().empty() ? "" : codec_));
  trace_->add({base::TraceCategory::bucket, "waiting for gradients", first_gradient_at_.value_or(start),
               start, args});
  trace_->add({base::TraceCategory::bucket, "in flight", start, end, args});
  trace_->add({base::TraceCategory::bucket, "exposed", wait_began, end, args});
}

void BucketQueue::finish(std::uint64_t step) {
  // A compressed bucket may make a further call in its finish(). Those calls must follow the starts of all
  // buckets on every rank, whether or not the rank has called start_all().
  if (!buckets_.back()->chunks().empty()) start_all();
  times_.resize(buckets_.size());
  for (std::size_t i = 0; i < buckets_.size(); ++i) {
    const Seconds begin = clock_.now();
    buckets_[i]->finish();
    const Seconds end = clock_.now();
    times_[i] = {places_[i].count * sizeof(float), (end - begin).count()};
    if (trace_ != nullptr) trace_bucket(i, step, begin, end);
  }
  begin_step();
}

void BucketQueue::average_over(Rank active) {
  for (const auto& bucket : buckets_) bucket->average_over(active);
}

Ownership BucketQueue::ownership_of(Rank rank, const collectives::Topology& topology) const {
  Ownership own;
  const auto append = [](auto& to, const auto& runs) { to.insert(to.end(), runs.begin(), runs.end()); };
  for (const auto& bucket : buckets_) {
    for (const compressed_allreduce::Chunk& chunk : bucket->chunks()) {
      append(own.slices, chunk.slice_of(rank, topology));
      if (!chunk.shares.empty() && topology.has_share(rank))
        append(own.share, chunk.shares[topology.first_share(rank, topology.inner.size())]);
    }
  }
  return own;
}

}  // namespace tutti::reducer
