#pragma once

#include <charconv>
#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <system_error>
#include <utility>
#include <variant>
#include <vector>

#include "tutti/option_parser.hpp"

namespace tutti::base {

/// Parses a whole string as a number. Returns false if it is not one, or does not fit into T.
template <class T>
bool read_number(std::string_view text, T& value) {
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
  return error == std::errc() && end == text.data() + text.size();
}

/// Splits a spec such as "int8:block=128" into its name and its options.
std::pair<std::string_view, std::string_view> split_spec(std::string_view spec);

/// Reads all options of a codec or a method, for example by creating it.
using ReadOptions = std::function<void(OptionParser& options)>;

/// Returns the options that `read` asks for if none is given.
std::vector<OptionParser::Option> default_options(const ReadOptions& read);

/// Also returns the options that depend on another one. A default that depends on another option is empty.
std::vector<OptionParser::Option> all_options(const ReadOptions& read);

/// One row of a listing of options.
struct OptionHelp {
  std::string usage;  ///< such as "merge=average|bmuf" or "block=0.5 (with merge=bmuf)"
  std::string meaning;

  bool operator==(const OptionHelp&) const = default;
};

/// Returns a row for each option. It finds options that depend on another one by calling `read` with each
/// alternative of the default ones. An option whose default depends on another one has several rows.
std::vector<OptionHelp> describe_options(const ReadOptions& read);

/// Points to the variable that an option of the command line sets. Its type decides what text is accepted. An
/// optional also accepts "auto", which makes it empty: the program then chooses the value.
using OptionValue =
    std::variant<bool*, std::string*, std::vector<std::string>*, std::int32_t*, std::uint16_t*,
                 std::uint32_t*, std::uint64_t*, float*, double*, std::optional<float>*>;

/// Reads `arguments` as the value of an option and stores it. `form` is what --help shows for the value, and
/// restricts it: "sgd|adam" allows these two words (lower case only), "1..64" these numbers, "BYTES" also 64K
/// or 4M, and "SECONDS" only more than 0. "SEED" allows any unsigned number; other numbers end at 10^12.
/// Throws InvalidArgument that names the allowed and the actual value, but not the option.
void set_option(const OptionValue& option, std::string_view form, std::span<const std::string> arguments);

/// The current value of an option as text that set_option() accepts. Equal values give equal strings.
std::string text_of(const OptionValue& option);

}  // namespace tutti::base
