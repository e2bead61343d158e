#pragma once

#include <string>
#include <string_view>

/// The specs of built-in and registered codecs, as files store them; see base/resolved_spec.hpp. An empty
/// spec stands for no codec, and stays empty.
namespace tutti::codecs {

/// Returns the one spelling of a spec, with all defaults written out. A stored spec may name a codec that
/// this process has not registered, so an invalid spec is returned as it is. It then equals no valid one.
std::string resolved_codec(std::string_view spec);

/// Returns a spec without the options that have their defaults. An invalid spec is returned as it is.
std::string shortest_codec(std::string_view spec);

/// Returns `given`, with the stored values of the options that it omits if it names the stored codec. Throws
/// InvalidArgument if `given` is invalid.
std::string continued_codec(std::string_view stored, std::string_view given);

}  // namespace tutti::codecs
