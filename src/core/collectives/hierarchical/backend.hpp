#pragma once

#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "collectives/backend.hpp"
#include "collectives/failure_detector.hpp"
#include "collectives/hierarchical/pipeline.hpp"
#include "collectives/topology.hpp"

namespace tutti::collectives {

class AlgorithmSelector;
struct Runtime;

/// Whether an allreduce, reduce or broadcast is divided among all rails. Short messages are latency-bound,
/// and use only rail 0.
bool uses_all_rails(const Call& call);
/// The number of elements in a whole segment of such a call. `segment_bytes` is that of HierarchicalBackend.
std::size_t segment_count(const Call& call, const Topology& topology, std::size_t segment_bytes);

/// The calls that a collective in levels makes on a rail.
struct RailCalls {
  Call call;         ///< the first one; the others are like it
  double count = 1;  ///< a shorter last one counts in part

  RailCalls(const Call& whole, const Topology& topology, std::size_t segment_bytes);
};

/// Predicts the duration of a collective in levels. `on_rails` is that of all its `calls`.
Seconds predict_hierarchical(const Call& whole, const Topology& topology, const Runtime& runtime,
                             const RailCalls& calls, Seconds on_rails);

/// Collectives in the levels of topology.hpp, so that each value crosses the slowest links once. Pipeline
/// explains how the levels overlap; segments.cpp and blocks.cpp say what each collective does on them.
class HierarchicalBackend final : public Backend {
 public:
  static constexpr std::string_view own_name = "hierarchical";

  /// `communicator` is the one of all ranks. It must outlive the object.
  explicit HierarchicalBackend(BackendContext& communicator) : communicator_(communicator) {}

  /// The size of segments that keeps the slowest link busy. `selector` must know that link.
  static std::size_t segment_bytes_for(const AlgorithmSelector& selector, const Topology& topology);
  /// Whether the backend supports a call, on a topology that has levels.
  static bool accepts(const Call& call, const Topology& topology);

  /// Enables the backend. `stages` is the argument of Pipeline.
  void connect(const std::vector<BackendContext*>& stages, std::size_t segment_bytes);

  bool connected() const { return pipeline_.has_value(); }

  Pipeline& pipeline() { return *pipeline_; }

  std::size_t segment_bytes() const { return segment_bytes_; }

  /// The number of parts into which a call is cut; at least 1.
  std::size_t parts_of(const Call& call) const;

  /// See order_of_blocks().
  const std::vector<Rank>& block_order() const { return block_order_; }

  Rank rank() const;
  FailureDetector& detector() const;
  const Topology& topology() const;

  std::string_view name() const override { return own_name; }

  std::string unsupported(const Call& call) const override;
  Seconds predict(const Call& call) override;
  std::unique_ptr<Operation> start(const NumberedCall& call) override;

  std::string_view reason() const override { return "each value crosses the slowest links once"; }

  std::string connection() const override;
  /// Describes the schedule on the rails.
  std::string describe_schedule(const Call& call, std::string_view where) override;

 private:
  AlgorithmSelector rail_selector() const;

  BackendContext& communicator_;
  std::optional<Pipeline> pipeline_;
  std::size_t segment_bytes_ = 0;
  std::vector<Rank> block_order_;
};

}  // namespace tutti::collectives
