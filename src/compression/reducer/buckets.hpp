#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/clock.hpp"
#include "base/non_copyable.hpp"
#include "base/trace.hpp"
#include "reducer/gradient_buffer.hpp"
#include "reducer/layout.hpp"
#include "reducer/sparse.hpp"
#include "reducer/states.hpp"
#include "tutti/communicator.hpp"
#include "tutti/reducer.hpp"

namespace tutti::reducer {

/// Whether codecs encode the sums of the top-level groups, instead of the gradients of each rank.
/// Results then depend on the placement, so canonical order rules it out.
bool compresses_in_levels(Communicator& communicator, std::optional<Order> order);

/// Whether a codec holds back parts of gradients. `codec` may be empty.
bool keeps_residuals(std::string_view codec);

/// The parts of a Reducer that all of its buckets use.
struct BucketSettings {
  Communicator& communicator;
  const ReducerOptions& options;
  GradientBuffer& buffer;
  compressed_allreduce::DeviceCodecs* device_codecs = nullptr;  ///< for gradients on a GPU
  /// Whether the Reducer makes up for ranks without data before a codec encodes.
  bool scales_gradients = false;

  CallOptions call_options() const;

  /// The operation for uncompressed gradients. If ranks may run out of data, or have shards, it is a sum,
  /// which is divided at the end of the step.
  Op exact_op() const { return options.uneven_inputs || options.shards > 0 ? Op::sum : options.op; }
};

/// Gradients that are reduced together.
class GradientBucket : private base::NonCopyable {
 public:
  virtual ~GradientBucket() = default;

  /// Starts reducing the gradients, which must be ready.
  virtual void start() = 0;
  /// Waits for the result. If start() was not called in this step, does its work first.
  virtual void finish() = 0;
  /// Turns the result into the average over `active` ranks or shards.
  virtual void average_over(Rank active) = 0;

  /// The parts that a codec encodes. Empty if the bucket is not compressed.
  virtual std::span<const compressed_allreduce::Chunk> chunks() const { return {}; }
};

/// Uncompressed gradients, reduced by an allreduce.
class DenseBucket final : public GradientBucket {
 public:
  /// `values` is a part of the gradient buffer.
  DenseBucket(const BucketSettings& settings, std::span<float> values)
      : settings_(settings), values_(values) {}

  void start() override;
  void finish() override;
  void average_over(Rank active) override;

 private:
  BucketSettings settings_;
  std::span<float> values_;
  std::optional<Work> work_;
};

/// Gradients that a codec compresses.
class CompressedBucket final : public GradientBucket {
 public:
  /// `chunks` cover `values`. `states` and `step`, the number of completed steps, must outlive the bucket.
  CompressedBucket(const BucketSettings& settings, std::span<float> values,
                   std::vector<compressed_allreduce::Chunk> chunks, Codec& codec, const CodecStates& states,
                   const std::uint64_t& step)
      : settings_(settings),
        values_(values),
        codec_(codec),
        states_(states),
        step_(step),
        chunks_(std::move(chunks)) {}

  void start() override;
  void finish() override;
  void average_over(Rank active) override;

  std::span<const compressed_allreduce::Chunk> chunks() const override { return chunks_; }

 private:
  BucketSettings settings_;
  std::span<float> values_;
  Codec& codec_;
  const CodecStates& states_;
  const std::uint64_t& step_;
  std::vector<compressed_allreduce::Chunk> chunks_;
  std::vector<Work> works_;
  Communicator* shared_among_ = nullptr;  ///< see compressed_allreduce::start_chunks()
};

/// The changed rows of one sparse parameter.
class SparseBucket final : public GradientBucket {
 public:
  SparseBucket(const BucketSettings& settings, SparseGradient& gradient)
      : settings_(settings), gradient_(gradient) {}

  void start() override;
  void finish() override;

  void average_over(Rank active) override { gradient_.divide(active); }

 private:
  BucketSettings settings_;
  SparseGradient& gradient_;
  std::optional<Work> work_;
};

/// All buckets of a Reducer. They start in a fixed order, which is the same on all ranks.
class BucketQueue {
 public:
  /// `trace` may be null. `codec` is the name that it shows for compressed buckets.
  BucketQueue(base::Trace* trace, std::string codec) : trace_(trace), codec_(std::move(codec)) {}

  /// Replaces the buckets between two steps. `places` has an element for each.
  void assign(std::vector<std::unique_ptr<GradientBucket>> buckets, const std::vector<Bucket>& places);

  /// Marks one of a bucket's gradients as ready. Starts each bucket that is complete and whose predecessors
  /// have started, except the last one: no computation is left to overlap with it.
  void ready(std::size_t bucket);
  /// Starts the last bucket too. All gradients must be ready.
  void start_all();
  /// Waits for all buckets, and times each wait. All gradients must be ready. `step` is for the trace.
  void finish(std::uint64_t step);
  void average_over(Rank active);

  /// Returns what a rank encodes in all buckets.
  Ownership ownership_of(Rank rank, const collectives::Topology& topology) const;

  std::size_t size() const { return buckets_.size(); }

  /// Measurements of the last step.
  std::span<const BucketTime> times() const { return times_; }

 private:
  void begin_step();
  void start_next();
  void trace_bucket(std::size_t bucket, std::uint64_t step, Seconds wait_began, Seconds end) const;

  std::vector<Bucket> places_;
  std::vector<std::unique_ptr<GradientBucket>> buckets_;
  std::vector<std::size_t> missing_;  ///< for each bucket, the number of gradients that are not ready
  std::size_t started_ = 0;
  std::vector<BucketTime> times_;
  base::SteadyClock clock_;

  base::Trace* trace_;
  std::string codec_;
  // Of the current step, and only with a trace.
  std::optional<Seconds> first_gradient_at_;
  std::vector<Seconds> started_at_;
};

}  // namespace tutti::reducer
