#include "tools/help.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cstdint>
#include <initializer_list>
#include <utility>
#include <variant>
#include <vector>

#include "base/error.hpp"
#include "base/named_options.hpp"
#include "codecs/codec.hpp"
#include "methods/policies/policy.hpp"
#include "tutti/version.hpp"

namespace tutti::tools {
namespace {

constexpr std::string_view program_summary =
    "Train models with data-parallel SGD, and benchmark collectives such as allreduce";
constexpr std::string_view program_notes =
    "A value in brackets after an option is its default. If you give an option twice, the last value\n"
    "counts.\n"
    "\n"
    "A rank is one process of a job. Both of these commands start four ranks:\n"
    "  tutti train --ranks 4\n"
    "  mpirun -n 4 tutti train";

/// An option as all output formats present it.
struct Entry {
  std::string names;  ///< separated by commas
  std::string form;   ///< placeholder for the value, or its choices; empty if there is no value
  std::string help;
  std::string group = "Options";
  std::string default_value = {};
  bool is_value_optional = false;

  bool is_flag() const { return names.starts_with('-'); }
};

/// The options that are useful both before and after a command.
std::vector<Entry> common_entries() {
  return {
      {"--config", "FILE",
       "Read options from this file, which has lines such as train.epochs=10. Options on the command line "
       "take precedence"},
      {"-h,--help", "", "Print this help. For the options of a command, use for example tutti train --help"}};
}

std::vector<Entry> program_entries() {
  std::vector<Entry> entries = common_entries();
  entries.push_back({"--version", "", "Print the version"});
  entries.push_back(
      {"--generate", "man|bash|zsh", "Print the manual page, or the completion script for a shell"});
  return entries;
}

std::string default_of(const Option& option) {
  constexpr std::uint64_t mebibyte = 1 << 20;
  const auto* const* bytes = std::get_if<std::uint64_t*>(&option.value);
  const bool is_size = bytes != nullptr && option.form == "BYTES";
  if (is_size && **bytes > 0 && **bytes % mebibyte == 0) return fmt::format("{}M", **bytes / mebibyte);
  const std::string value = base::text_of(option.value);
  return value == "-1" ? "" : value;  // -1 means "not set"
}

std::vector<Entry> entries_of(const Subcommand& subcommand) {
  std::vector<Entry> entries;
  for (const Option& option : subcommand.options) {
    Entry entry{option.names, "", option.help, option.group};
    if (!is_positional(option) && !is_switch(option)) {
      entry.form = option.form.empty() ? "on|off" : option.form;
      entry.default_value = default_of(option);
      entry.is_value_optional = !option.alone.empty();
    }
    entries.push_back(std::move(entry));
  }
  return entries;
}

using Replacement = std::pair<char, std::string_view>;

std::string replaced(std::string_view text, std::initializer_list<Replacement> replacements) {
  std::string result;
  for (const char c : text) {
    const auto* const match = std::ranges::find(replacements, c, &Replacement::first);
    result += match == replacements.end() ? std::string_view(&c, 1) : match->second;
  }
  return result;
}

/// For example "-b, --minbytes BYTES [4]".
std::string synopsis_of(const Entry& entry) {
  std::string text = replaced(entry.names, {{',', ", "}});
  if (!entry.form.empty()) text += entry.is_value_optional ? " [" + entry.form + "]" : " " + entry.form;
  if (!entry.default_value.empty()) text += " [" + entry.default_value + "]";
  return text;
}

/// For example "tutti export RUN FILE [OPTIONS]".
std::string usage_of(const Command& command, const Subcommand& subcommand) {
  std::string text = fmt::format("tutti {}", command.name);
  for (const Option& option : subcommand.options) {
    if (is_positional(option)) text += option.is_optional ? " [" + option.names + "]" : " " + option.names;
  }
  return text + " [OPTIONS]";
}

/// Replaces each run of options without a help text by one entry that lists their short names.
std::vector<Entry> condensed(const std::vector<Entry>& entries) {
  std::vector<Entry> result;
  for (const Entry& entry : entries) {
    const std::string name = entry.names.substr(0, entry.names.find(','));
    if (!entry.help.empty())
      result.push_back(entry);
    else if (result.empty() || !result.back().help.empty())
      result.push_back({name, "", "", entry.group});
    else
      result.back().names += "," + name;
  }
  return result;
}

// Help text

constexpr std::size_t help_column = 32;

std::string help_line(std::string_view left, std::string_view text) {
  return text.empty() ? fmt::format("  {}\n", left)
                      : wrapped_row(fmt::format("  {}", left), text, help_column);
}

std::string help_options(const std::vector<Entry>& entries) {
  std::string text;
  std::string group;
  for (const Entry& entry : condensed(entries)) {
    if (entry.group != group) text += fmt::format("\n{}:\n", entry.group);
    group = entry.group;
    text += help_line(synopsis_of(entry), entry.help);
  }
  return text;
}

// Manual page

/// Escapes text for roff. The zero-width \& keeps a line that starts with a period from being a request.
std::string roff(std::string_view text) {
  return "\\&" +
         replaced(text, {{'\\', "\\e"}, {'-', "\\-"}, {'\'', "\\(aq"}, {'^', "\\(ha"}, {'\n', "\n\\&"}});
}

/// Notes are wrapped for --help, but a manual page must fit any terminal. So a long line runs on into the
/// next one, while short lines, such as commands, and the indented rows of tables keep their breaks.
std::string man_notes(std::string_view notes) {
  constexpr std::size_t long_line = 80;
  std::string text;
  for (bool runs_on = false; !notes.empty();) {
    std::string_view line = notes.substr(0, notes.find('\n'));
    notes.remove_prefix(std::min(line.size() + 1, notes.size()));
    const bool is_row = line.starts_with("    ");
    const bool continues = runs_on && !is_row && !line.empty();
    runs_on = !is_row && line.size() > long_line;
    if (continues) line.remove_prefix(line.find_first_not_of(' '));
    if (!continues && !text.empty()) text += ".br\n";
    text += roff(line) + "\n";
  }
  return text;
}

std::string man_options(const std::vector<Entry>& entries, std::string_view notes) {
  std::string text;
  std::string group;
  for (const Entry& entry : condensed(entries)) {
    if (entry.group != group) text += fmt::format(".SS {}\n", roff(entry.group));
    group = entry.group;
    text += fmt::format(".TP\n\\fB{}\\fR\n{}\n", roff(synopsis_of(entry)), roff(entry.help));
  }
  if (!notes.empty()) text += ".SS Notes\n" + man_notes(notes);
  return text;
}

std::string manual_page(std::span<const Command> commands) {
  std::string overview;
  std::string sections;
  for (const Command& command : commands) {
    const Subcommand subcommand = command.describe();
    overview += fmt::format(".TP\n.B {}\n{}\n", command.name, roff(command.summary));
    sections += fmt::format(".SH {}\n{}.\n{}", roff(usage_of(command, subcommand)), roff(command.summary),
                            man_options(entries_of(subcommand), subcommand.notes));
  }
  constexpr std::string_view page = R"(.TH TUTTI 1 "" "tutti {}" "User Commands"
.nh
.ad l
.SH NAME
tutti \- {}
.SH SYNOPSIS
.B tutti
COMMAND [OPTIONS]
.SH DESCRIPTION
Each command has a section below. A value in brackets after an option is its default.
{}{}{}.SH ENVIRONMENT
Variables that begin with TUTTI_ select the network, timeouts and tuning. tutti info \-\-list\-variables lists them.
.SH SEE ALSO
.BR mpirun (1),
and the guides in share/doc/tutti/docs under the installation prefix.
)";
  return fmt::format(page, version, roff(program_summary), overview,
                     man_options(program_entries(), program_notes), sections);
}

// Shell completion. Both scripts find the command among the words before the cursor, and then offer its
// flags, the choices of the preceding flag, or file names.

template <class Row>
std::string joined_names(std::span<const Row> table) {
  std::string names;
  for (const Row& row : table) names += fmt::format("{} ", row.name);
  return names;
}

/// Returns "sgd adam" for the form "sgd|adam", and nothing for a placeholder such as FILE or a range.
std::string choices_of(const Entry& entry) {
  if (entry.form == "METHOD") return joined_names(methods::all_methods());
  if (entry.form == "CODEC") return joined_names(codecs::codec_table());
  const bool lists_words = !entry.form.empty() && entry.form[0] >= 'a' && entry.form[0] <= 'z';
  return lists_words ? replaced(entry.form, {{'|', " "}}) : "";
}

/// The flags that may follow a command.
std::vector<Entry> flags_of(const Command& command) {
  std::vector<Entry> flags = common_entries();
  for (const Entry& entry : condensed(entries_of(command.describe()))) {
    if (entry.is_flag()) flags.push_back(entry);
  }
  return flags;
}

std::string bash_case(std::string_view command, const std::vector<Entry>& flags) {
  std::string names;
  std::string values;
  for (const Entry& flag : flags) {
    names += replaced(flag.names, {{',', " "}}) + " ";
    if (!flag.form.empty())
      values +=
          fmt::format("        {}) words='{}' ;;\n", replaced(flag.names, {{',', "|"}}), choices_of(flag));
  }
  return fmt::format("    '{}')\n      flags='{}'\n      case $previous in\n{}      esac ;;\n", command,
                     names, values);
}

std::string bash_completion(std::span<const Command> commands) {
  std::string names = " ";
  std::string cases = bash_case("", program_entries());
  for (const Command& command : commands) {
    names += fmt::format("{} ", command.name);
    cases += bash_case(command.name, flags_of(command));
  }
  constexpr std::string_view script = R"sh(# Generated by `tutti --generate bash`.
_tutti() {{
  local current=$2 previous=$3 command='' flags word words='{}'
  for word in "${{COMP_WORDS[@]:1:COMP_CWORD-1}}"; do
    if [[ $words == *" $word "* ]]; then command=$word words=''; fi
  done
  # Bash splits --flag=value into three words.
  if [[ $previous == '=' ]]; then previous=${{COMP_WORDS[COMP_CWORD-2]}}; fi
  case $command in
{}  esac
  if [[ $current == -* ]]; then words=$flags; fi
  mapfile -t COMPREPLY < <(compgen -W "$words" -- "$current")
}}
complete -o default -F _tutti tutti
)sh";
  return fmt::format(script, names, cases);
}

/// Returns the arguments of zsh's _arguments for these flags, one per line.
std::string zsh_specs(const std::vector<Entry>& flags) {
  std::string text;
  for (const Entry& flag : flags) {
    const std::string names = flag.names.find(',') == std::string::npos ? flag.names : "{" + flag.names + "}";
    const std::string first_sentence = flag.help.substr(0, flag.help.find(". "));
    std::string spec = "[" + replaced(first_sentence, {{'\'', "'\\''"}, {']', "\\]"}}) + "]";
    if (!flag.form.empty()) {
      const std::string choices = choices_of(flag);
      spec = fmt::format("={}{}value:{}", spec, flag.is_value_optional ? "::" : ":",
                         choices.empty() ? "_files" : "(" + choices + ")");
    }
    text += fmt::format(" \\\n    {}'{}'", names, spec);
  }
  return text;
}

std::string zsh_completion(std::span<const Command> commands) {
  std::string names;
  std::string cases;
  for (const Command& command : commands) {
    names += fmt::format("{} ", command.name);
    cases +=
        fmt::format("  {}) _arguments{} '*:file:_files' ;;\n", command.name, zsh_specs(flags_of(command)));
  }
  constexpr std::string_view script = R"sh(#compdef tutti
# Generated by `tutti --generate zsh`.
local -a names=({})
local -a typed=(${{${{words[2,CURRENT-1]}}:*names}})
case $typed[1] in
{}  *) _arguments{} "1:command:($names)" ;;
esac
)sh";
  return fmt::format(script, names, cases, zsh_specs(program_entries()));
}

}  // namespace

std::string wrapped_row(std::string_view left, std::string_view text, std::size_t column) {
  constexpr std::size_t width = 110;
  std::string result = fmt::format("{:<{}}", left, column);
  if (left.size() >= column) result += fmt::format("\n{:{}}", "", column);
  for (std::size_t used = column; !text.empty();) {
    const auto end = std::min(text.find(' '), text.size());
    if (used > column && used + 1 + end > width) {
      result += fmt::format("\n{:{}}", "", column);
      used = column;
    }
    if (used > column) result += ' ';
    result += text.substr(0, end);
    used += end + 1;
    text.remove_prefix(std::min(end + 1, text.size()));
  }
  return result + "\n";
}

std::string help_of(std::span<const Command> commands) {
  std::string text = fmt::format("{}\nUsage: tutti COMMAND [OPTIONS]\n\nCommands:\n", program_summary);
  for (const Command& command : commands) text += help_line(std::string(command.name), command.summary);
  return fmt::format("{}{}\n{}\n", text, help_options(program_entries()), program_notes);
}

std::string help_of(const Command& command) {
  const Subcommand subcommand = command.describe();
  std::string text = fmt::format("{}\nUsage: {}\n{}", command.summary, usage_of(command, subcommand),
                                 help_options(entries_of(subcommand)));
  if (!subcommand.notes.empty()) text += fmt::format("\n{}\n", subcommand.notes);
  return text;
}

std::string generate_file(std::string_view format, std::span<const Command> commands) {
  if (format == "man") return manual_page(commands);
  if (format == "bash") return bash_completion(commands);
  if (format == "zsh") return zsh_completion(commands);
  base::fail<UsageError>("--generate: expected man, bash or zsh, but got '{}'", format);
}

}  // namespace tutti::tools
