#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "tutti/advice.hpp"
#include "tutti/export.hpp"
#include "tutti/option_parser.hpp"
#include "tutti/types.hpp"

/// Adds your own gradient compression to tutti, as a codec. Register the codec on every rank, and then use
/// its name wherever a codec is expected. tutti provides the buckets, communication, checkpoints and
/// synchronization methods.
///
///     tutti::register_codec({.name = "int3", .make = tutti::ScalarBlockCodec<Int3>::make});
///     tutti::Reducer reducer(world, parameters, {.codec = "int3:block=128"});
///
/// For a quantizer that rounds each value to a short code, use ScalarBlockCodec. For any other codec, derive
/// a class from Codec, or from LinearCodec if its encodings can be added without decoding them.
namespace tutti {

namespace codecs {
struct DeviceFormat;
}  // namespace codecs

/// Which collective can combine the encodings of all ranks.
enum class Aggregation : std::uint8_t {
  allreduce,  ///< allreduce: the sum of encodings is an encoding of the sum
  /// Each rank owns one slice of the gradient. It decodes all encodings of that slice, adds them, and encodes
  /// the sum for all ranks.
  by_owner,
  allgather,  ///< allgather: every rank receives all encodings and adds them
};

/// Identifies the values that are encoded: consecutive elements of one parameter, in one step, on one rank.
/// If nodes or sites sum their gradients before encoding (see ReducerOptions::order), `rank` and `ranks`
/// count nodes or sites.
struct TensorSlice {
  std::uint32_t parameter = 0;  ///< number of the parameter, equal on every rank and in every run
  std::uint64_t offset = 0;     ///< index of the first element within the parameter
  std::uint64_t size = 0;       ///< elements of the whole parameter
  std::uint64_t rows = 0;       ///< rows if the parameter is a matrix, otherwise 0
  std::uint64_t step = 0;       ///< training step, from 0
  std::uint64_t seed = 0;       ///< seed of all random draws, equal on every rank
  Rank rank = 0;                ///< rank that encodes the values; `ranks` if an owner encodes their sum
  Rank ranks = 1;               ///< ranks whose encodings are combined
  /// The values of this node or site are `weight` times the mean gradient of its ranks. Scale an absolute
  /// threshold by it. It is 1 if each rank encodes its own gradients.
  double weight = 1;
};

/// Stores what a codec keeps of one parameter between steps, such as its residual.
///
/// It contains named arrays and named numbers. Both start as zeros and are saved in checkpoints.
///
/// With Aggregation::by_owner, the owner of a slice encodes the sum with a second CodecState. This second
/// state may hold only the residual, and arrays for which Codec::is_cache() is true. Otherwise the step
/// fails.
///
/// On several nodes, each parameter is sharded across the ranks of a node or site. Arrays with one value per
/// element or per block are sharded in the same way. All other state is local to a rank, and may be reset to
/// zero if a checkpoint is restored with a different mapping of ranks to nodes.
class TUTTI_API CodecState {
 public:
  /// `size` is the number of elements of the parameter.
  explicit CodecState(std::uint64_t size) : size_(size) {}

  /// The number of elements of the parameter.
  std::uint64_t size() const { return size_; }

  /// Returns the array of this name, and creates it at the first call. Without `size` it is as long as the
  /// parameter. Throws InvalidArgument if the array exists with another size.
  std::span<float> array(std::string_view name);
  /// Like array(name), but the array has `size` elements.
  std::span<float> array(std::string_view name, std::size_t size);
  /// Returns the number of this name, and creates it as 0 at the first call.
  double& number(std::string_view name);
  /// Returns the residual of the `count` elements of `slice`, a part of the array named residual_name. Throws
  /// InvalidArgument if they exceed the parameter.
  std::span<float> residual(const TensorSlice& slice, std::size_t count);

  /// All arrays, by name.
  const std::map<std::string, std::vector<float>, std::less<>>& arrays() const { return arrays_; }

  /// All numbers, by name.
  const std::map<std::string, double, std::less<>>& numbers() const { return numbers_; }

 private:
  std::uint64_t size_;
  std::map<std::string, std::vector<float>, std::less<>> arrays_;
  std::map<std::string, double, std::less<>> numbers_;
};

/// Name of the array with the residual, in every codec with error feedback.
inline constexpr std::string_view residual_name = "residual";

/// Encodes fp32 gradients in fewer bytes, and decodes them.
///
/// One Codec object serves all parameters, so keep any per-parameter state in the CodecState. tutti may call
/// the object on a background thread, but never concurrently. Results must depend only on the arguments,
/// because the replicas stay equal only if all ranks decode bit-identical values. If the input contains NaN
/// or infinity, the decoded values must do so too, but the state must stay finite.
///
/// Functions may throw exceptions that derive from std::exception. The step then fails on this rank. The
/// other ranks fail in the same step, or in their next step if they have already received all the data that
/// they need.
class TUTTI_API Codec {
 public:
  Codec() = default;
  Codec(const Codec&) = delete;
  Codec& operator=(const Codec&) = delete;
  virtual ~Codec() = default;

  /// Returns how the ranks combine their encodings. Only a LinearCodec may return Aggregation::allreduce.
  virtual Aggregation aggregation() const = 0;
  /// Returns whether the codec has error feedback: it keeps what it did not send as a residual, and adds that
  /// to the next values.
  virtual bool has_feedback() const = 0;

  /// Returns whether the local state array of this name is equal on all ranks. When the rank count changes,
  /// such arrays are copied; all others, such as residuals, are added up.
  virtual bool same_on_all_ranks(std::string_view /*array*/) const { return false; }

  /// Returns whether the state array of this name is only a cache. The encodings must not depend on the
  /// contents of such an array, so tutti may discard it.
  virtual bool is_cache(std::string_view /*array*/) const { return false; }

  /// Number of steps at the start of a run in which gradients are sent uncompressed.
  virtual std::uint64_t uncompressed_steps() const { return 0; }

  /// Returns the largest finite value of an encoding. Larger values become infinite. Infinity if the codec
  /// has the range of fp32.
  virtual float max_value() const { return std::numeric_limits<float>::infinity(); }

  /// Returns whether an encoding has no infinite value and no NaN. Always true for codecs without
  /// max_value().
  virtual bool all_finite(std::span<const std::byte> /*in*/) const { return true; }

  /// Returns which of tutti's GPU kernels compute this codec, and with which settings. Only built-in codecs
  /// override this function. tutti refuses a codec without kernels if the gradients are on a GPU.
  virtual const codecs::DeviceFormat* device_format() const { return nullptr; }

  /// The number of elements that are encoded together. A slice starts at a multiple of this number, and ends
  /// at such a multiple or at the end of the parameter.
  virtual std::size_t block() const { return 1; }

  /// Returns the largest size in bytes of an encoding of `count` elements. For codecs with
  /// Aggregation::by_owner it is the exact size.
  virtual std::size_t max_bytes(std::size_t count) const = 0;
  /// Encodes `in` into `out`, which must have max_bytes(in.size()) bytes, and returns the bytes used.
  ///
  /// With error feedback, the residual is added to `in` first, and then replaced by what was not sent.
  virtual std::size_t encode(const TensorSlice& slice, std::span<const float> in, CodecState& state,
                             std::span<std::byte> out) = 0;

  /// Decodes `in`, which must be exactly one encoding of out.size() elements, into `out`. Throws
  /// MismatchError if its size or its indices are impossible.
  void decode(const TensorSlice& slice, std::span<const std::byte> in, std::span<float> out) const {
    read(slice, in, out, false);
  }

  /// Decodes `in` as decode() does, and adds the values to `sum`.
  void decode_add(const TensorSlice& slice, std::span<const std::byte> in, std::span<float> sum) const {
    read(slice, in, sum, true);
  }

 protected:
  /// Does the work of decode(), or of decode_add() if `add` is true.
  virtual void read(const TensorSlice& slice, std::span<const std::byte> in, std::span<float> values,
                    bool add) const = 0;
};

/// Base class of codecs whose encodings consist of fp32 numbers that an allreduce can add.
///
/// Some of these codecs, such as PowerSGD, need several rounds of allreduce, each of which depends on the
/// sums of the previous round. encode() and decode() do the work of all rounds for a single rank. A linear
/// codec always receives whole parameters.
class TUTTI_API LinearCodec : public Codec {
 public:
  Aggregation aggregation() const final { return Aggregation::allreduce; }

  /// Number of consecutive allreduces.
  virtual std::size_t rounds() const { return 1; }

  /// Returns how many fp32 numbers are added in `round` (from 0) for `count` elements of `slice`. It is the
  /// same on every rank.
  virtual std::size_t sum_count(const TensorSlice& slice, std::size_t count, std::size_t round) const;
  /// Writes the numbers that this rank contributes in `round` to `out`.
  ///
  /// `in` is this rank's gradient, which is the same in every round. A codec with error feedback must add the
  /// residual itself. `before` contains the sums over slice.ranks ranks of all previous rounds, concatenated.
  /// The codec may change `before`, but must make the same change on all ranks.
  virtual void encode_round(const TensorSlice& slice, std::size_t round, std::span<const float> in,
                            CodecState& state, std::span<float> before, std::span<float> out);
  /// Replaces `values`, which still contains this rank's gradient, by the decoded sum over all ranks. `sums`
  /// contains the sums of all rounds. Also updates the state, if the state depends on these sums.
  virtual void decode_sums(const TensorSlice& slice, std::span<const float> sums, CodecState& state,
                           std::span<float> values);
};

namespace detail {

/// The part of ScalarBlockCodec that does not depend on the format. It is compiled with the library, so that
/// the program's compiler options cannot change its arithmetic.
class TUTTI_API ScalarBlocks : public Codec {
 public:
  Aggregation aggregation() const final { return Aggregation::by_owner; }

  bool has_feedback() const final { return has_feedback_; }

  std::size_t block() const final { return block_; }

  std::size_t max_bytes(std::size_t count) const final;
  std::size_t encode(const TensorSlice& slice, std::span<const float> in, CodecState& state,
                     std::span<std::byte> out) final;

 protected:
  ScalarBlocks(OptionParser& options, unsigned bits, float largest, float (*value)(std::uint8_t));

  void read(const TensorSlice& slice, std::span<const std::byte> in, std::span<float> values,
            bool add) const final;

 private:
  virtual void round(std::span<const float> scaled, std::span<std::uint8_t> codes) const = 0;
  void encode_block(std::span<const float> in, std::span<float> residual, std::byte* out);

  unsigned bits_;
  float largest_;
  std::size_t block_;
  bool has_feedback_;
  std::vector<float> values_;        // of each code
  std::vector<float> scaled_;        // of the current block
  std::vector<std::uint8_t> codes_;  // of the current block
};

}  // namespace detail

/// A codec that scales each block of values by its largest magnitude, and rounds each value to a short code.
/// `Format` defines the codes:
///
///     struct Int3 {
///       static constexpr unsigned bits = 3;   // of a code, from 1 to 8
///       static constexpr float largest = 3;   // a block is scaled to [-largest, largest]; at least 1
///       static std::uint8_t nearest(float x) { return static_cast<std::uint8_t>(std::lround(x) + 3); }
///       static float value(std::uint8_t code) { return static_cast<float>(code - 3); }
///     };
///
/// nearest() must return a code below 2^bits, and value() must accept every such code.
///
/// The codec has two options. `block` is the number of values per block, a multiple of 8 that is 64 by
/// default. `feedback` enables error feedback, and is on by default.
///
/// A block is encoded as an fp32 scale and the packed codes. A block that contains NaN or infinity is decoded
/// as NaN, and its residual stays unchanged. Values are rounded twice, because the owner of a slice adds the
/// decoded values and encodes their sum.
template <class Format>
class ScalarBlockCodec final : public detail::ScalarBlocks {
  static_assert(Format::bits >= 1 && Format::bits <= 8, "a code must have 1 to 8 bits");
  static_assert(Format::largest >= 1, "with a largest code below 1, the scale of a block could overflow");

 public:
  /// Throws InvalidArgument if an option is invalid.
  explicit ScalarBlockCodec(OptionParser& options)
      : ScalarBlocks(options, Format::bits, Format::largest,
                     [](std::uint8_t code) -> float { return Format::value(code); }) {}

  /// The factory for CodecDescriptor::make.
  static std::unique_ptr<Codec> make(OptionParser& options) {
    return std::make_unique<ScalarBlockCodec>(options);
  }

 private:
  void round(std::span<const float> scaled, std::span<std::uint8_t> codes) const override {
    std::ranges::transform(scaled, codes.begin(), [](float x) { return Format::nearest(x); });
  }
};

/// Everything that tutti knows about a codec. Only `name` and `make` are required.
struct CodecDescriptor {
  std::string name;          ///< a lowercase letter, then lowercase letters, digits and hyphens
  std::string summary = {};  ///< what is sent, and the paper or standard that it follows
  /// Reads the options and creates a codec, or throws InvalidArgument. It is called repeatedly, also to check
  /// options, and from any thread.
  std::function<std::unique_ptr<Codec>(OptionParser& options)> make;
  Advice advice = {};  ///< what codec_advice() returns
  /// Whether a value that is zero on all ranks, in all steps, is decoded as zero. Otherwise the codec also
  /// moves weights that no rank trains, such as pruned ones.
  bool keeps_zeros = true;
  /// For the tests of built-in codecs: settings that exercise other code than the defaults do, such as
  /// "block=128". A slow test may try only the last setting that applies to it.
  std::vector<std::string> variants = {};
  /// An upper bound on the relative error, |error| / |sum|, of one sum of normally distributed gradients over
  /// up to five ranks, with the default options.
  double max_error = 1;
};

/// Makes a codec available by its name in this process, until the process ends. Thread-safe, and not
/// collective. Every rank must register it before it is used; otherwise the constructor of the Reducer or
/// Synchronizer throws InvalidArgument on all ranks.
///
/// Throws InvalidArgument if the name is malformed or taken, or if `make` is null or fails with the default
/// options.
TUTTI_API void register_codec(CodecDescriptor descriptor);

}  // namespace tutti
