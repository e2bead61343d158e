#pragma once

#include <string>
#include <vector>

#include "collectives/backend.hpp"
#include "collectives/tuning_profile.hpp"

namespace tutti::collectives {

/// Selects the backend of each call of a communicator: the one that the call names, else that of the first
/// matching rule of the tuning profile, else the first that supports the call.
class Selector {
 public:
  /// `backends` has the preferred ones first. One of them must support every call. `transport` is the one of
  /// the communicator. All must outlive the object.
  Selector(const transport::Transport& transport, std::vector<Backend*> backends)
      : transport_(transport), backends_(std::move(backends)) {}

  /// Adds a backend before all others.
  void prefer(Backend& backend) { backends_.insert(backends_.begin(), &backend); }

  /// Uses those rules that apply to this communicator.
  void use_profile(const TuningProfile& profile, const Topology& topology);

  /// Whether the tuning profile selects a backend other than shared memory for any call.
  bool has_rules_beyond_shm() const { return has_rules_beyond_shm_; }

  struct Selection {
    Backend* backend = nullptr;
    AlgorithmChoice choice = {};       ///< value for Call::algorithm; the backend may have to complete it
    const TuningRule* rule = nullptr;  ///< the rule that selected it; null if none did
  };

  /// Throws InvalidArgument if the call names a backend or algorithm that cannot execute it.
  Selection select(const Call& call) const;
  /// Selects without the tuning profile, for a call that names no backend.
  Selection select_untuned(const Call& call) const;

  /// Returns why the backend and algorithm that the call names cannot execute it. Empty if they can.
  std::string unsupported(const Call& call) const { return backend_of(call).unsupported(call); }

  /// Describes how the ranks communicate, for example "shared memory between 4 ranks".
  std::string connection() const { return select_untuned({.type = DType::i32}).backend->connection(); }

  const std::vector<Backend*>& backends() const { return backends_; }

 private:
  Backend& backend_of(const Call& call) const;

  const transport::Transport& transport_;
  std::vector<Backend*> backends_;
  std::vector<TuningRule> rules_;
  bool has_rules_beyond_shm_ = false;
};

}  // namespace tutti::collectives
