#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>
#include <variant>
#include <vector>

#include "codecs/arithmetic/sparse_block.hpp"
#include "codecs/loops/block.hpp"
#include "codecs/selection.hpp"
#include "tutti/codec.hpp"
#include "tutti/types.hpp"

namespace tutti::codecs {

/// A matrix is replaced by two factors with `rank` columns.
struct Factorization {
  std::size_t rank = 0;
};

/// Selects a family of GPU kernels, and has their settings. With a DType, each value is rounded to that type.
struct DeviceFormat {
  std::variant<BlockShape, DType, Selection, BlockSelection, Factorization> settings;
};

/// Returns the settings of a codec whose kernels are of this family, and otherwise null.
template <class Settings>
const Settings* device_settings(const Codec& codec) {
  const DeviceFormat* const format = codec.device_format();
  return format == nullptr ? nullptr : std::get_if<Settings>(&format->settings);
}

/// Names of the arrays of a Factorization: the factor Q of the previous step, and on GPUs also the factor P.
inline constexpr std::string_view previous_q_name = "q";
inline constexpr std::string_view factor_p_name = "p";

/// Describes one array or number of the codec state that GPU kernels keep in device memory.
struct DeviceArray {
  std::string name;
  std::size_t size = 0;  ///< elements of the array; 0 for a number, which is stored as a Key
  bool saved = true;     ///< whether checkpoints contain it; false for data of a single step
};

/// Lists the state that the kernels of a codec keep of a parameter. `size` is its number of elements; `rows`
/// is 0 unless it is a matrix.
std::vector<DeviceArray> device_arrays(const Codec& codec, std::uint64_t size, std::uint64_t rows);

}  // namespace tutti::codecs
