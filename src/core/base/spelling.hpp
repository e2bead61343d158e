#pragma once

#include <span>
#include <string>
#include <string_view>

namespace tutti::base {

/// The word in `known` that `word` is probably a misspelling of. Empty if none is similar.
std::string_view nearest(std::string_view word, std::span<const std::string_view> known);

/// "; did you mean 'x'?" with the nearest known word, or nothing.
std::string suggestion(std::string_view word, std::span<const std::string_view> known);

/// Writes a string, such as a path, as one word of a shell command. Puts it in single quotes if it is empty,
/// or has characters with a special meaning. Use it for every command that a message advises.
std::string shell_word(std::string_view text);

/// The parts of a string of the form NAME[:VALUE][:OPTION=VALUE]…, such as "by-label:2:inject=0.25".
struct NamedText {
  std::string_view name;
  std::string_view value;    ///< empty if there is none
  std::string_view options;  ///< "inject=0.25", as OptionParser reads it
};

/// Splits such a string. The second part is the value, unless it contains '='. The parts refer to `text`.
NamedText split(std::string_view text);

/// Returns a message about the first environment variable that looks like a misspelled setting of tutti, by
/// both its name and its value. Empty if there is none. Other names that begin with TUTTI_ are no mistake:
/// module files and container platforms derive them from the name of a package or a service.
std::string misspelled_variable();

}  // namespace tutti::base
