#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "codecs/codec.hpp"
#include "compressed_allreduce/compressed_allreduce.hpp"
#include "reducer/device_states.hpp"
#include "tutti/reducer.hpp"
#include "tutti/state.hpp"

namespace tutti::reducer {

/// Returns the residual of a codec state without creating it. Empty if there is none.
std::span<const float> residual_of(const CodecState& state);
/// Adds `factor` times `values` to the first values.size() elements of `sum`.
void add_scaled(std::span<float> sum, std::span<const float> values, float factor = 1);
std::vector<float> copy_of(std::span<const float> values);

/// The parts of parameters for which a rank keeps codec state, in all buckets.
struct Ownership {
  std::vector<compressed_allreduce::ParameterSlice> slices = {};  ///< whose sums it encodes as their owner
  /// In levels, the parts of its top-level group's sum that this rank encodes. Otherwise empty.
  std::vector<compressed_allreduce::ParameterSlice> share = {};
};

/// Codec state of each parameter, such as residuals. A saved state can be restored with other buckets,
/// another codec and another rank count; saved_format.hpp describes its entries.
///
/// If the codec of a parameter changes, the residual of the old one is added to the next 32 gradients. Adding
/// it all at once would make one update many times larger than the others.
///
/// In levels, the state of a codec belongs to a top-level group, and each rank has the part for its
/// share. A gathered state has that of each top-level group whole, under its lowest rank, so it fits any
/// shares.
class CodecStates {
 public:
  static constexpr int residual_release_steps = 32;  ///< steps over which an old residual is added

  /// `op` is the operation of the Reducer: average or sum. See compresses_in_levels() for `in_levels`.
  CodecStates(Communicator& communicator, std::span<const Reducer::Parameter> parameters, Op op,
              bool in_levels = false);

  /// Returns the state of each parameter, null if it has no codec.
  std::span<compressed_allreduce::ParameterCodecState* const> all() const { return pointers_; }

  /// Sets the codec of a parameter, before the first step. `spec` is the string that was passed to
  /// make_codec(). The codec must outlive its use here.
  void assign(std::size_t parameter, const Codec& codec, std::string_view spec);
  /// Returns whether a residual remains to be added to the next gradient.
  bool has_residual(std::size_t parameter) const;
  /// Returns the part of an old residual that must be added to this step's gradient. Empty if there is none.
  std::vector<float> next_residual_part(std::size_t parameter);

  /// Returns an error message if a codec made finite gradients infinite in this step, and otherwise an empty
  /// string. Equal on all ranks. It communicates only if a result is infinite. `step` is for the message.
  std::string find_overflow(std::uint64_t step);

  /// Moves the state to a GPU, because gradients are there. `gpu` must outlive this object. Must be called
  /// after assign().
  void use_device(workspace::Workspace& gpu, const Ownership& own);
  /// Call it when a codec has begun to compress. On a device, only then is there room for its state.
  void make_room(const Ownership& own);

  /// Collective. Gathers the codec state of all ranks on rank 0, for a checkpoint at `step`. On other ranks,
  /// the result is only the header.
  State save(std::uint64_t step);
  /// Returns this rank's state only.
  State save_local(std::uint64_t step);
  /// Whether any parameter may have arrays, such as a residual.
  bool has_arrays() const;
  /// Throws InvalidArgument if the arrays of `state` do not fit these parameters.
  void require_same_parameters(const State& state) const;
  /// Collective. Throws InvalidArgument on every rank unless all pass the same state, which is complete and
  /// belongs to these parameters. Ranks other than 0 may pass only its header, as save() returns it. Returns
  /// the whole state, in the current version of the format.
  State agree_on(const State& given);
  /// Replaces the state by a saved one that agree_on() has accepted.
  ///
  /// If the top-level groups have changed, residuals are distributed so that none is lost: of n top-level
  /// groups, group m receives those of the saved groups m, m + n and so on. Without
  /// levels, the top-level groups are the ranks.
  ///
  /// With `is_local`, the state is a result of save_local() on this rank. Residuals that it no longer encodes
  /// are then added to its next gradients.
  void restore(const State& state, const Ownership& own, bool is_local = false);

 private:
  /// The state of one parameter.
  struct Slot {
    std::string name;
    std::size_t count = 0;  ///< elements
    std::size_t rows = 0;   ///< rows if it is a matrix, otherwise 0
    const Codec* codec = nullptr;
    std::string spec;  ///< argument of make_codec()
    std::unique_ptr<compressed_allreduce::ParameterCodecState> state;
    std::vector<float> pending;  ///< residual of earlier codecs
    double pending_steps = 0;    ///< steps over which `pending` is still to be added
  };

  /// Copies the state from the device to the host, if it is on a device.
  void copy_to_host();
  /// Copies the state from the host to the device, if it is on a device.
  void copy_to_device(const Ownership& own);
  /// An owner's residual has the scale of the result. This factor converts it to the scale of a gradient.
  float owner_factor() const;
  /// Adds values, times a factor, to `pending`.
  void add_pending(Slot& slot, std::span<const float> values, float factor);
  static bool has_owner_residual(const Slot& slot);
  /// Returns the header, and what this rank has in the places `local` and `pending`. If `locals` is given, it
  /// replaces the former, with an element for each parameter.
  State own_state(std::uint64_t step, const std::vector<CodecState>* locals = nullptr) const;
  /// Collective. Returns the whole state of this rank's top-level group, for each parameter, without the
  /// entries that belong to single ranks.
  std::vector<CodecState> gather_in_top_group();
  /// Removes all local state but that for `share`. With `releases`, removed residuals become pending.
  void keep_only(std::span<const compressed_allreduce::ParameterSlice> share, bool releases);
  std::size_t find(std::string_view parameter) const;
  /// Returns the names and shapes of the parameters, which the checksum covers.
  std::string describe_parameters() const;
  /// Restores the parts of a saved residual that lie in `owned_slices`, which are slices of this parameter.
  void restore_owner_residual(Slot& slot, std::vector<float> values,
                              std::span<const compressed_allreduce::ParameterSlice> owned_slices,
                              bool is_local);
  /// Adds a saved array, times a factor, to the local state.
  static void restore_array(Slot& slot, std::string_view array, std::span<const float> values, float factor);

  Communicator& communicator_;
  Op op_;
  bool in_levels_;
  std::vector<Slot> slots_;
  std::map<std::string, std::size_t, std::less<>> index_of_name_;
  std::vector<compressed_allreduce::ParameterCodecState*> pointers_;
  std::optional<DeviceStates> on_device_;  ///< empty if gradients are in host memory
};

}  // namespace tutti::reducer
