#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/non_copyable.hpp"
#include "base/range.hpp"
#include "compressed_allreduce/compressed_allreduce.hpp"
#include "reducer/device_states.hpp"
#include "synchronizer/lockstep/end_time.hpp"
#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// Adds up the deltas of one fragment over all ranks, exactly or through a codec.
///
/// Unlike a Reducer, it keeps no array of the fragment's size between calls. The sender's residual is handed
/// back to the caller, who leaves it in the replica. An owner keeps only the residual of its own slices:
/// each slice is a *piece*, which the codec sees as a parameter of its own.
///
/// On a GPU, the codec's state is there too, and the pieces have copies of it only while it is saved or
/// restored. Kernels cannot allocate the sender's residual as they go, so all fragments share an array for
/// it.
class FragmentSum : private base::NonCopyable {
 public:
  /// `range` has the fragment's elements among the parameters. `codec` is null for exact sums, and must
  /// outlive this object, as must `residuals`. That is the shared array, and all values are in its workspace.
  /// `is_delayed` says that steps are taken between start() and wait(). Not collective.
  FragmentSum(const Run& run, base::Range range, Codec* codec, std::uint64_t seed, Array<float>& residuals,
              bool is_delayed = false);

  /// Starts replacing `values` by their sum. `number` counts the exchanges of this fragment. `sent` is empty,
  /// or a copy of `values` from which wait() will have subtracted what the codec has not sent. Collective.
  /// The result is only for an EndTime.
  AsyncCalls start(std::span<float> values, std::span<float> sent, std::uint64_t number);
  void wait();

  /// Whether `values` has only this rank's share of the sum so far; see compressed_allreduce::start_chunks().
  bool needs_gathering() const { return shared_among_ != nullptr; }

  /// Completes the sum in that case. Collective, after wait(), which a rank may call alone.
  void gather(std::span<float> values);
  /// Takes the place of start() and wait() for a sum that was saved after wait(). Call it after restore().
  void resume(std::span<float> sent, std::uint64_t number);

  /// In levels, the codec has encoded the sum of a node or site. This divides what it has not sent among
  /// the ranks there, in proportion to their `weights`. Collective, after wait().
  void share_unsent(std::span<const float> weights);

  /// The fragment's elements among the parameters.
  base::Range range() const { return range_; }

  /// Returns the parts of the fragment whose sums an owner has encoded. Empty for other codecs.
  std::vector<base::Range> owned_pieces() const;

  /// Adds the residuals that are kept here to `values`, and clears them.
  void flush_residuals(std::span<float> values);
  /// Clears the state of the codec.
  void reset();

  /// Adds this rank's codec state. Entries are named by their elements among all parameters.
  void save(State& codecs);
  /// Adds only the residuals, and lends them. The entries are valid until the next call that is not a save.
  void save_portable(State& codecs);
  /// Takes the entries that lie in this fragment. Residuals are multiplied by `weight`. Those that this rank
  /// no longer owns, since fragments, top-level groups or the codec have changed, are added to its next
  /// values. Other state is restored only for the same pieces, and only with `is_same_run`.
  void restore(const State& codecs, float weight, bool is_same_run);

 private:
  struct Piece {
    base::Range range;  ///< within the fragment
    std::uint64_t rows = 0;
    bool is_encoded = false;  ///< whether this rank compresses its own values of this piece
    bool is_owned = false;
    compressed_allreduce::ParameterCodecState state;
  };

  /// A residual that belongs to no piece of this rank.
  struct Leftover {
    std::size_t first;  ///< within the fragment
    Array<float> values;
    float weight;  ///< not yet applied, since restore() must leave lent entries as they are
  };

  bool is_compressed(std::uint64_t number) const {
    return codec_ != nullptr && number >= codec_->uncompressed_steps();
  }

  void cut_into_pieces();
  void add_leftovers(std::span<float> values, float factor);
  void save_leftovers(State& codecs);
  /// Returns the name of a saved entry that begins at an element of this fragment.
  std::string entry_name(std::string_view place, std::size_t first, std::string_view key) const;
  /// Subtracts the sender's residual of a piece from `sent_`, and frees it.
  void return_unsent(Piece& piece);

  bool is_on_gpu() const { return workspace_.stream().has_value(); }

  /// Whether a chunk's residual is returned to the caller right after encoding, instead of after the sum.
  bool returns_early() const { return !is_in_levels_ && codec_->aggregation() != Aggregation::allreduce; }

  compressed_allreduce::UseOfNccl use_of_nccl() const;
  /// Moves the states of the pieces to the GPU, if this runs on one.
  void upload_states();
  /// Assigns a zeroed slice of the shared GPU residual buffer to each piece that this rank encodes.
  void lend_residuals();
  /// Returns the sender's residual of a piece, in the workspace. It may be empty.
  std::span<const float> unsent_of(const Piece& piece) const;
  /// Returns the residuals of all ranks of the top-level group for a chunk, in `buffer`. Collective.
  std::span<const float> gather_unsent(const compressed_allreduce::Chunk& chunk, std::span<float> buffer);

  const Run& run_;
  Workspace& workspace_;
  Array<float>& residuals_;
  base::Range range_;
  Codec* codec_;
  std::uint64_t seed_;
  bool is_in_levels_;
  bool is_delayed_;
  Communicator* shared_among_ = nullptr;
  std::vector<compressed_allreduce::Chunk> chunks_;
  std::vector<base::Range> exact_;  ///< the elements of the fragment that skip the codec
  /// Shared with the entries that lend their residuals in host memory.
  const std::shared_ptr<std::vector<Piece>> shared_pieces_ = std::make_shared<std::vector<Piece>>();
  std::vector<Piece>& pieces_ = *shared_pieces_;
  std::vector<compressed_allreduce::ParameterCodecState*> states_;  ///< those of the pieces
  std::optional<reducer::DeviceStates> on_gpu_;
  std::size_t lent_ = 0;  ///< elements of `residuals_` that the pieces use
  std::vector<Leftover> leftovers_;
  std::span<float> sent_;
  std::function<void(const compressed_allreduce::ParameterSlice&)> after_encoding_;
  std::vector<Work> works_;  ///< destroyed first, since they use the other members
};

}  // namespace tutti::synchronizer
