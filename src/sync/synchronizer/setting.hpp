#pragma once

#include <string>
#include <string_view>

#include "methods/policies/resolved_method.hpp"

namespace tutti::synchronizer {

/// The key of the resolved setting in a saved state.
inline constexpr const char* setting_name = "setting";

/// The specs of a method and of its codec. In all functions, `ranks` is the size of the job. A stored setting
/// may be invalid in this job or process, so they do not throw, and leave an invalid spec as it is.
struct Setting {
  std::string method;
  std::string codec = {};  ///< empty for none

  /// The inverse of text(). Unlike split_setting(), it also finds the codecs of a program.
  static Setting from_text(std::string_view text);

  /// Returns METHOD or METHOD+CODEC.
  std::string text() const;
  /// Returns the spec for make_codec(), which has the defaults for gradients. If the method compresses
  /// deltas, the result names the options whose defaults differ for these.
  std::string codec_to_make(Rank ranks) const;
  /// Returns the form that files store; see base/resolved_spec.hpp.
  Setting resolved(Rank ranks) const;
  /// Returns the form for messages, which has no options with their defaults.
  Setting shortest(Rank ranks) const;
  /// Whether both settings do the same, however they are spelled.
  bool means(const Setting& other, Rank ranks) const;
  /// Whether a run with this setting can continue from the full state of a run with the other one.
  bool fits_state_of(const Setting& other, Rank ranks) const;
  /// Returns this setting with the stored values of the options that it omits; see continued_method().
  Setting continuing(const Setting& stored, Rank ranks, const methods::PhaseCheck& check = {}) const;

  bool operator==(const Setting&) const = default;
};

}  // namespace tutti::synchronizer
