#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>

#include "collectives/backend.hpp"
#include "collectives/failure_detector.hpp"
#include "collectives/runtime.hpp"
#include "collectives/shm/group.hpp"
#include "collectives/shm/operation.hpp"
#include "schedule/cost.hpp"

namespace tutti::collectives::shm {

/// Collectives in the shared memory of one node.
class SharedMemoryBackend final : public Backend {
 public:
  static constexpr std::string_view own_name = "shm";

  /// `communicator` must outlive the object.
  explicit SharedMemoryBackend(BackendContext& communicator);

  /// Allocates the shared memory, if all ranks are on one node. Collective. If this fails, logs a warning;
  /// the backend then supports no call. `caches` has the base::shared_cache() of each rank.
  void open(transport::SharedMemoryFactory& factory, const transport::LocalRank& place,
            std::span<const std::int32_t> caches);

  /// The shared memory. Null if the ranks do not share any.
  const std::shared_ptr<Group>& group() const { return group_; }

  std::string_view name() const override { return own_name; }

  std::string unsupported(const Call& /*call*/) const override {
    return group_ ? "" : "these ranks share no memory, or not all of them";
  }

  Seconds predict(const Call& call) override;

  std::unique_ptr<Operation> start(const NumberedCall& call) override { return operation_for(call); }

  std::unique_ptr<SharedMemoryOperation> operation_for(const NumberedCall& call) {
    auto operation = std::make_unique<SharedMemoryOperation>(*group_, runtime_.thresholds, call.call,
                                                             call.sequence, call.signature);
    operation->keep_counts();
    return operation;
  }

  std::string_view reason() const override { return "all ranks share memory"; }

  std::string connection() const override;

 private:
  const Runtime& runtime_;
  FailureDetector& detector_;
  std::shared_ptr<Group> group_;
};

/// Costs of shared memory, used until `tutti tune` has measured them: exchanging flags, copying a byte of own
/// memory, and reducing a byte of another rank.
inline constexpr schedule::LinkCost default_memory{
    .latency_s = 4e-7, .seconds_per_byte = 1e-10, .reduce_seconds_per_byte = 1e-10};

/// Predicts the duration of a collective between so many ranks of a node, with private buffers. With more
/// ranks than processors, it grows accordingly.
Seconds predict_shared_memory(const Call& call, Rank ranks, const Runtime& runtime);

}  // namespace tutti::collectives::shm
