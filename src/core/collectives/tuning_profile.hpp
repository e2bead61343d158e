#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "collectives/call.hpp"
#include "collectives/choice.hpp"
#include "collectives/topology.hpp"
#include "schedule/cost.hpp"

namespace tutti::collectives {

/// A rule of a tuning profile: the backend and algorithm for calls that fulfil all its conditions.
struct TuningRule {
  schedule::Collective collective = schedule::Collective::allreduce;
  Rank ranks = 0;  ///< ranks of the communicator; if 0, any number
  Rank nodes = 0;  ///< nodes of these ranks; if 0, any number
  Rank sites = 1;  ///< sites of these nodes
  /// Whether the rule is for calls in Order::any, or for those in a fixed order; if empty, for both. It is
  /// skipped if its algorithm does not keep the order of a call.
  std::optional<bool> any_order = {};
  std::vector<DType> types = {};                ///< if empty, all types
  std::vector<Op> ops = {};                     ///< if empty, all ops; ignored for allgather and broadcast
  std::uint64_t min_bytes = 0;                  ///< smallest size in bytes; see message_bytes()
  std::uint64_t max_bytes = ~std::uint64_t{0};  ///< largest size in bytes
  AlgorithmChoice algorithm = {};
  double measured_seconds = 0;  ///< time measured at the geometric mean of both sizes; 0 if unknown

  bool applies_to(const Topology& topology) const {
    return (ranks == 0 || ranks == topology.ranks()) && (nodes == 0 || nodes == topology.nodes()) &&
           sites == topology.sites;
  }

  /// Whether the rule applies to a call with messages of `bytes` bytes. Rules are for buffers in host memory.
  bool matches(const Call& call, std::uint64_t bytes) const;
};

/// Bytes of the longer buffer of a call. This is the size that `tutti bench` prints.
std::uint64_t message_bytes(const Call& call, Rank ranks);

/// A tuning profile: what `tutti tune` measured on a machine. A call uses the first rule that applies to it.
struct TuningProfile {
  std::string machine;     ///< the fingerprint() of the measured machine
  std::string path;        ///< the file that the profile was read from
  bool is_named = false;   ///< whether TUTTI_TUNING_FILE names that file
  std::uint64_t hash = 0;  ///< hash of the file; `tutti info` prints it
  std::optional<schedule::LinkCost> local =
      {};  ///< messages between processes of a node; empty if not measured
  std::optional<schedule::LinkCost> remote = {};  ///< messages between nodes; empty if not measured
  std::optional<schedule::LinkCost> memory =
      {};  ///< shared memory, see default_memory; empty if not measured
  std::vector<TuningRule> rules;
  std::vector<std::string> warnings;  ///< a message for each rule that parse() ignored

  /// Parses JSON. Rules with an unknown key, collective or algorithm are ignored, and `warnings` names them.
  /// Throws InvalidArgument if the text is not a tuning profile or has another format version.
  static TuningProfile parse(std::string_view json, const std::string& path);
  std::string to_json() const;
};

/// The version of the file format. It changes when older programs could misread a profile.
inline constexpr int profile_schema = 2;

/// Describes the machine that a profile is valid for: processor, number of cores and MPI library.
std::string fingerprint(const std::string& mpi_library);

/// The default file of the profile of a machine, unless TUTTI_TUNING_FILE names another. The name contains a
/// hash of the fingerprint.
std::string profile_path(const std::string& folder, const std::string& machine);

}  // namespace tutti::collectives
