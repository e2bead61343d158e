#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.hpp"
#include "reducer/cost.hpp"
#include "reducer/online_race.hpp"

namespace tutti::reducer {

/// Parses the codec option of a Reducer. For "auto" and "auto:error=CLASS" it returns the error class up
/// to which codecs may be chosen; otherwise nothing. Throws InvalidArgument if `codec` is invalid.
std::optional<ErrorClass> autotuning_error_class(std::string_view codec);
/// What listings say about the codec "auto".
inline constexpr std::string_view autotuning_summary =
    "The fastest of several codecs on this network, by measurement";
/// Reads the options of the codec "auto".
ErrorClass read_error_class(OptionParser& options);

/// Chooses a codec for each bucket by measured speed, for codec=auto.
///
/// It measures the network and the codecs, and predicts the time of several assignments. An assignment gives
/// a codec, or none, to every bucket: the same one to all, or to each the one with the lowest prediction. The
/// assignments with the best predictions then compete in real training steps. If the duration of steps
/// changes later, all of this is repeated. Uncompressed buckets always compete, unless they are predicted to
/// be three times slower.
///
/// All ranks choose the same. Not thread-safe.
class CodecAutotuner {
 public:
  /// Receives a JSON object for every decision, on rank 0.
  using Journal = std::function<void(std::string_view)>;
  /// The parameters in each bucket; empty if the bucket must not be compressed.
  using Buckets = std::vector<std::vector<compressed_allreduce::ParameterSlice>>;

  /// `error` is the largest error class that codecs may have. `journal` may be empty.
  CodecAutotuner(Communicator& communicator, ErrorClass error, Journal journal,
                 std::optional<Order> order = {});

  /// Returns a candidate by its index in choice().
  const CodecCandidate& candidate(std::size_t index) const { return candidates_[index]; }

  /// Returns the index of the candidate for each bucket, 0 for uncompressed. Empty before start().
  const std::vector<std::size_t>& choice() const;

  /// Collective. Sets the buckets, measures, and starts the competition.
  void start(Buckets buckets, std::uint64_t step);
  /// Collective. Must be called after each step with its duration in seconds, measured from the end of the
  /// previous step. Returns true if choice() has changed.
  bool after_step(double seconds, std::uint64_t step);

 private:
  /// A candidate for every bucket.
  struct Assignment {
    std::string name;                 ///< name in the journal
    std::vector<std::size_t> choice;  ///< index of the candidate of each bucket
    double predicted = 0;             ///< predicted seconds of all buckets, one after the other
  };

  /// Returns the assignment with one candidate for all buckets that may be compressed.
  Assignment uniform(std::size_t candidate) const;
  /// Returns the assignment with the fastest candidate for each bucket, by prediction.
  Assignment cheapest() const;
  /// Fills `assignments_` with those that are worth racing, fastest prediction first.
  void shortlist_assignments();
  /// Measures, selects the assignments that compete, and starts the competition.
  void start_race(std::string_view reason, std::uint64_t step);
  void log_measurements(std::string_view reason, std::uint64_t step) const;
  void log_choice(std::uint64_t step) const;
  /// Returns the largest error class in an assignment, as a number.
  int error_of(const Assignment& assignment) const;

  Communicator& communicator_;
  Order order_;
  Rank members_;  ///< number of ranks that encode each value
  Journal journal_;
  std::vector<CodecCandidate> candidates_;
  Buckets buckets_;
  CollectiveCost network_;
  std::vector<Assignment> assignments_;
  std::optional<OnlineRace> race_;
  std::vector<std::size_t> no_choice_;  ///< returned by choice() before start()
};

/// The codecs that compress the buckets of a Reducer: one for all, or those that a CodecAutotuner selects.
class BucketCodecs {
 public:
  /// `codec` has the syntax of ReducerOptions::codec. `journal` receives the decisions of the autotuner.
  /// Throws InvalidArgument if the codec is unknown.
  BucketCodecs(Communicator& communicator, const std::string& codec, const CodecAutotuner::Journal& journal,
               std::optional<Order> order);

  /// Returns the codec of all buckets. Null if there is none, or the autotuner selects them.
  Codec* common() const { return common_.get(); }

  /// Returns the codec that compresses a bucket after `step` steps. Null if the bucket is not compressed.
  Codec* of(std::size_t bucket, std::uint64_t step) const;
  /// Returns that codec's spec, such as "int8:block=128".
  std::string_view spec_of(std::size_t bucket) const;

  /// Must be called after each step; `step` counts from 1. `contents` returns the parameters in each bucket.
  /// Returns whether the codec of any bucket has changed. Collective.
  bool after_step(std::uint64_t step, const std::function<CodecAutotuner::Buckets()>& contents);

 private:
  std::string spec_;
  std::unique_ptr<Codec> common_;
  std::optional<CodecAutotuner> autotuner_;
  base::SteadyClock clock_;
  Seconds last_step_{0};
};

}  // namespace tutti::reducer
