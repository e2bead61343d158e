#pragma once

#include <array>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>

#include "methods/policies/policy.hpp"
#include "tutti/types.hpp"

/// How the method `auto` chooses a method and a codec. The choice is a pure function of a description of the
/// job, which a Synchronizer measures and `tutti explain` predicts. Each rank computes it, so it uses only
/// arithmetic that gives the same bits on all processors.
namespace tutti::methods {

inline constexpr std::uint64_t max_planned_fragments = 16;

/// The codecs of plans, in the order of Plan::Codec.
inline constexpr std::array<std::string_view, 4> planned_codecs{"", "int8", "int4",
                                                                "blocktopk:values=2bit:density=0.15"};

/// A setting of bsp, or of local with its automatic outer momentum.
struct Plan {
  enum Codec : std::uint8_t { dense, int8, int4, sparse };  ///< each loses more than the previous one

  Codec codec = dense;
  bool is_local = false;
  ExchangeSchedule schedule = {};
  bool is_paced = false;
  ReplicaScope replica = ReplicaScope::rank;
};

/// The seconds for which replicas compute in a step.
struct StepTimes {
  /// `seconds` has the usual time for at least one rank: that of its replica.
  static StepTimes of(std::span<const double> seconds);

  /// Whether the step times differ by more than their usual noise.
  bool has_straggler() const { return slowest > 1.25 * fastest; }

  double fastest = 0;
  double slowest = 0;
  double mean = 0;  ///< the time for the samples of a step, if no replica waits for another
};

/// The replicas that a job has with one ReplicaScope.
struct ReplicaSet {
  Rank count = 0;  ///< 0 if a plan cannot have this scope
  StepTimes steps = {};
  double allreduce_seconds = 0;  ///< to average a gradient within a replica
};

struct Job {
  ReplicaSet& with(ReplicaScope scope) { return replicas[static_cast<std::size_t>(scope)]; }

  const ReplicaSet& with(ReplicaScope scope) const { return replicas[static_cast<std::size_t>(scope)]; }

  double parameters = 0;
  std::array<ReplicaSet, replica_scopes.size()> replicas = {};
  Rank senders = 1;    ///< sites, or else nodes, or else ranks
  double jitter = 0;   ///< how much later than StepTimes::slowest the last rank ends a step, by chance
  double latency = 0;  ///< seconds of an allreduce of one value
  double seconds_per_byte = 0;  ///< of an allreduce, for each further byte of its buffer
  /// How many times longer a byte takes in a delayed exchange. On GPUs, such an exchange uses the network of
  /// the hosts, which may be much slower than that of NCCL.
  double slowdown_of_delay = 1;
  /// For each Plan::Codec, the seconds to encode and decode a parameter, if one rank of a sender does it all.
  std::array<double, planned_codecs.size()> codec_seconds = {};
  double rails = 1;  ///< the ranks of a sender that can share the work of a codec
  /// The encoded bytes that an exchange needs for each rail that it takes; see reducer::Chunker.
  double bytes_per_rail = 1;
  double buffer_bytes = 0;    ///< of the buffers that change; they are sent once in a period
  double overlap = 0;         ///< the seconds of backward in which bsp sends gradients already
  double gradient_bits = 32;  ///< for each parameter, if bsp has no codec

  bool may_use_bsp = true;
  bool may_delay = true;
  std::uint64_t min_period = 1;
};

/// Returns a number that is proportional to the time to a loss: the steps that a plan needs for one step of
/// bsp, times the seconds of a step. It ranks plans, but does not predict a task, so it is never printed.
double cost_of(const Plan& plan, const Job& job, const PlanningPolicy& policy);
/// Returns the plan with the least cost, of those that the job permits.
Plan plan_for(const Job& job, const PlanningPolicy& policy);

/// The size of the encoded buffer in one exchange.
double bytes_of_exchange(const Plan& plan, const Job& job);
/// Returns the Job::seconds_per_byte that explains the time of an exchange. With bsp, that is the time after
/// backward.
double seconds_per_byte_from(double exchange_seconds, const Plan& plan, const Job& job);

/// Returns METHOD or METHOD+CODEC.
std::string text_of(const Plan& plan, const Job& job);
/// Describes the policy and codec that such a text has given.
Plan plan_of(const LockstepPolicy& policy, std::string_view codec);

}  // namespace tutti::methods
