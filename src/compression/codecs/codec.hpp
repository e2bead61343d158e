#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>

#include "codecs/arithmetic/philox.hpp"
#include "tutti/codec.hpp"

namespace tutti::codecs {

/// Largest value of options that count steps.
inline constexpr std::uint64_t max_steps = 1000000000;

/// Returns the key of the random draws for the values of a slice.
inline RandomKey draws_of(const TensorSlice& slice) {
  return {.seed = slice.seed,
          .step = slice.step,
          .parameter = slice.parameter,
          .rank = static_cast<std::uint32_t>(slice.rank)};
}

/// Returns whether finite gradients can overflow in this codec long before they would in fp32.
inline bool has_small_range(const Codec& codec) {
  return codec.max_value() < 1e38F;
}

/// Returns the name of a state entry that belongs to the slice that starts at element `offset`.
std::string state_name(std::string_view name, std::uint64_t offset);

/// The advice for codecs whose residual delays most of a gradient by many steps.
Advice delayed_gradient_advice();

/// Returns the built-in codecs, in the order of their file names. CMake generates this function.
std::span<const CodecDescriptor> codec_table();

/// Returns whether a codec could have this name.
bool is_codec_name(std::string_view name);
/// Returns whether a spec such as "int8:block=128" names a built-in codec.
bool is_built_in(std::string_view spec);
/// Returns the built-in or registered codec that a spec names. Throws InvalidArgument that lists all names.
const CodecDescriptor& find_codec(std::string_view spec);
/// Creates a codec from a spec. Throws InvalidArgument that lists the known names or options.
std::unique_ptr<Codec> make_codec(std::string_view spec);

}  // namespace tutti::codecs
