#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/file.hpp"
#include "tutti/state.hpp"

/// What the library does with a State beyond its public functions.
namespace tutti::base {

/// Arrays of fp32 that are in no memory at once, such as those of other ranks.
struct StreamedArrays {
  std::vector<std::pair<std::string, std::uint64_t>> sizes = {};  ///< names and numbers of elements
  std::function<void(const ByteWriter&)> read = {};               ///< streams all values, in this order
};

/// Encodes a State without copying its arrays. The bytes are those of safetensors:
/// - the length of the header (u64, little-endian like all numbers)
/// - the header: JSON, padded with spaces to a multiple of 8 bytes
/// - the arrays, without gaps. Those with larger elements come first, so each is aligned.
///
/// The header begins with {"__metadata__":{"tutti.xxh3":" and 16 hexadecimal digits: the 64-bit XXH3 of the
/// file with zeros in their place. So a reader verifies all bytes before it interprets any.
class StateEncoder {
 public:
  static constexpr std::size_t start_bytes = 55;  ///< up to the end of the checksum

  /// Streams the bytes of an array that may not be in host memory.
  using ArrayReader = std::function<void(const State::Array&, const ByteWriter&)>;

  /// `streamed` arrays replace the entries of the same name.
  explicit StateEncoder(State state, StreamedArrays streamed = {});

  std::uint64_t size() const { return size_; }

  /// Streams all bytes, with zeros for the checksum, which is known only at the end. Returns the first
  /// `start_bytes` again, with the checksum; they must overwrite those.
  std::string stream(const ByteWriter& write, const ArrayReader& read = {}) const;
  std::string text(const ArrayReader& read = {}) const;
  /// See stream_atomically().
  void save(const std::string& path) const;

 private:
  StreamedArrays streamed_;
  std::string header_;                ///< with its length
  std::vector<State::Array> arrays_;  ///< in the order of the file
  std::size_t arrays_before_streamed_ = 0;
  std::uint64_t size_ = 0;
};

/// Returns the common numbers of type u64 in a file, without reading its other arrays, and so without
/// verifying its checksum. Nothing if it has no valid header.
std::optional<State> peek_integers(const std::string& path);

/// Returns a hash of all names, types, shapes and values.
std::uint64_t hash_of(const State& state);

/// Splits "rank/3/x" into 3 and "x". A common entry has no rank.
std::pair<std::optional<Rank>, std::string_view> split_owner(std::string_view name);

bool is_number(const State::Value& value, DType type);
/// Whether this is UTF-8, as the name of an entry must be.
bool is_utf8(std::string_view text);

}  // namespace tutti::base
