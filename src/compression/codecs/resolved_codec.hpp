#pragma once

#include <cstdint>
#include <string>
#include <string_view>

/// The specs of built-in and registered codecs, as files store them; see base/resolved_spec.hpp. An empty
/// spec stands for no codec, and stays empty.
namespace tutti::codecs {

/// What a codec compresses, on which its defaults may depend. make_codec() has the defaults for gradients.
enum class Input : std::uint8_t { gradients, deltas };

/// Whether the defaults of a codec depend on its input.
bool depends_on_input(std::string_view spec);

/// Returns the one spelling of a spec, with all defaults written out. A stored spec may name a codec that
/// this process has not registered, so an invalid spec is returned as it is. It then equals no valid one.
std::string resolved_codec(std::string_view spec, Input input = Input::gradients);

/// Returns a spec without the options that have their defaults. An invalid spec is returned as it is.
std::string shortest_codec(std::string_view spec, Input input = Input::gradients);

/// Returns `given`, with the stored values of the options that it omits if it names the stored codec. Throws
/// InvalidArgument if `given` is invalid.
std::string continued_codec(std::string_view stored, std::string_view given, Input input = Input::gradients);

}  // namespace tutti::codecs
