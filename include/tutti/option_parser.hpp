#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "tutti/export.hpp"

/// The options of a codec, such as "block=256:rounding=stochastic". Its factory asks for each option once,
/// with the default, the valid range and an optional meaning. Error messages and help texts follow from these
/// calls.
///
///     const std::uint64_t block = options.number("block", 256, 64, 4096, "Values that share one scale");
///     const bool has_feedback = options.flag("feedback", true);
namespace tutti {

/// Reads named options. Each function returns `fallback` if its option is not given, and throws
/// InvalidArgument, with the expected and the actual value, if it is invalid. `meaning` explains the option
/// to users in one line, without a final period.
class TUTTI_API OptionParser {
 public:
  /// An option that has been asked for.
  struct Option {
    /// Which function has read it.
    enum class Kind : std::uint8_t { number, real, choice, flag, text };

    Kind kind = Kind::text;  ///< the type of its values
    std::string name;        ///< the part before '='
    std::string fallback;    ///< the default, as a user would write it
    /// The other values of a choice or a flag. Empty for numbers and strings.
    std::vector<std::string> alternatives = {};
    std::string meaning = {};  ///< what the option does; may be empty
  };

  /// `text` has pairs name=value separated by colons, and may be empty. A part without '=' belongs to the
  /// preceding value. Errors begin with `owner`, such as "codec 'int8'". Throws InvalidArgument if an option
  /// is malformed or repeated.
  OptionParser(std::string owner, std::string_view text);

  /// Takes options that are already split into names and values.
  OptionParser(std::string owner, std::map<std::string, std::string, std::less<>> given)
      : owner_(std::move(owner)), given_(std::move(given)) {}

  /// Reads an integer from `min` to `max`, both included.
  std::uint64_t number(std::string_view name, std::uint64_t fallback, std::uint64_t min, std::uint64_t max,
                       std::string_view meaning = {});
  /// Reads a real number from `min` to `max`, both included.
  double real(std::string_view name, double fallback, double min, double max, std::string_view meaning = {});

  /// Reads one of the words in `allowed`. The first is the default.
  std::string choice(std::string_view name, const std::vector<std::string_view>& allowed,
                     std::string_view meaning = {}) {
    return std::string(allowed[index(name, allowed, meaning)]);
  }

  /// Like choice(), but returns the position of the word, for an enumeration with values in this order.
  std::size_t index(std::string_view name, const std::vector<std::string_view>& allowed,
                    std::string_view meaning = {});
  /// Reads "on" or "off".
  bool flag(std::string_view name, bool fallback, std::string_view meaning = {});
  /// Reads any string.
  std::string text(std::string_view name, std::string_view fallback, std::string_view meaning = {});

  /// Returns whether an option was given. This does not count as asking for the option.
  bool is_given(std::string_view name) const { return given_.contains(name); }

  /// The options that have been asked for so far, in that order.
  const std::vector<Option>& asked() const { return asked_; }

  /// Throws InvalidArgument if an option was given but never asked for. tutti calls it after a factory.
  void finish() const;

 private:
  const std::string* find(Option option, std::string_view meaning);

  std::string owner_;
  std::map<std::string, std::string, std::less<>> given_;
  std::vector<Option> asked_;
};

}  // namespace tutti
