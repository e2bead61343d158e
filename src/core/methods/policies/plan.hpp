#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "methods/policies/policy.hpp"
#include "tutti/types.hpp"

/// How the method `auto` chooses a method and a codec. The choice is a pure function of a description of the
/// job, which a Synchronizer measures and `tutti explain` predicts.
namespace tutti::methods {

/// The sparse codec of the plans at its usual density, for measuring its cost.
inline constexpr std::string_view planned_sparse_codec = "blocktopk:values=2bit:density=0.15";

/// The cost of one exchange with a codec, for each parameter.
struct CodecCost {
  double bytes = 4;
  double seconds = 0;  ///< for encoding and decoding, if one rank of each sender does all of that
};

struct Job {
  double parameters = 0;
  Rank senders = 1;                       ///< sites, or else nodes, or else ranks
  std::vector<double> step_seconds = {};  ///< without communication; one for each rank that has a measurement
  double latency = 0;                     ///< seconds of an allreduce of one value
  double seconds_per_byte = 0;            ///< of an allreduce, for each further byte of its buffer
  CodecCost int8 = {};
  CodecCost int4 = {};
  CodecCost sparse = {};  ///< see planned_sparse_codec
  double rails = 1;       ///< the ranks of a sender that can share the work of a codec
  /// The encoded bytes that an exchange needs for each rail that it takes; see reducer::Chunker.
  double bytes_per_rail = 1;
  /// False once ranks have taken a local step: their optimizers then differ, and tutti may not know all of
  /// their state. Also false if bsp has proved to be too slow.
  bool may_use_bsp = true;
  /// False while a newcomer follows the run: the sum of sparse messages is much larger than each of them.
  bool may_be_sparse = true;

  /// The time for one of `parts` equal parts of the model. A codec has two rounds, to the owners and back.
  double allreduce_seconds(double bytes_per_parameter, double parts = 1) const {
    return (bytes_per_parameter < 4 ? 2 : 1) * latency +
           seconds_per_byte * bytes_per_parameter * parameters / parts;
  }
};

/// Returns the setting that learns most in a step, of those for which ranks hardly wait. It has the form
/// METHOD or METHOD+CODEC. `job` needs at least one step time.
std::string plan_for(const Job& job, const PlanningPolicy& policy);

}  // namespace tutti::methods
