#include "tools/command_line.hpp"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <pthread.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <csignal>
#include <map>
#include <new>
#include <sstream>
#include <variant>

#include "base/error.hpp"
#include "base/options.hpp"
#include "base/spelling.hpp"
#include "data/limits.hpp"
#include "data/text.hpp"
#include "tools/help.hpp"
#include "tools/launch.hpp"
#include "tutti/version.hpp"

namespace tutti::tools {
namespace {

/// Returns a function that prints a text once, however many ranks were started.
std::function<int()> print(const std::string& text) {
  return [text] {
    if (!is_extra_copy()) fmt::print("{}", text);
    return 0;
  };
}

/// Returns the last name of an option, for errors: "--minbytes" for "-b,--minbytes".
std::string long_name(const Option& option) {
  return option.names.substr(option.names.rfind(',') + 1);
}

void store(const Option& option, const std::vector<std::string>& values) {
  const std::string name = long_name(option);
  if (!option.alone.empty() &&
      values == std::vector<std::string>{""})  // probably an unset variable of a script
    base::fail<UsageError>("{0}: the value is empty; name one, or write {0} alone for the {1} one", name,
                           option.alone);
  try {
    base::set_option(option.value, option.form, values);
  } catch (const InvalidArgument& error) {
    base::fail<UsageError>("{}: {}", name, error.what());
  }
}

void add(CLI::App& app, const Option& option, const std::shared_ptr<std::vector<std::string>>& given) {
  const auto set = [option, given](const CLI::results_t& values) {
    store(option, values);
    given->push_back(long_name(option));
    return true;
  };
  if (is_switch(option)) {
    app.add_flag_function(option.names, [set](std::int64_t count) { set({count > 0 ? "on" : "off"}); });
    return;
  }
  CLI::Option* const added = app.add_option(option.names, set);
  if (std::holds_alternative<std::vector<std::string>*>(option.value)) {
    added->expected(1, 1000)->allow_extra_args(is_positional(option));
  } else {
    added->take_last();  // scripts put their defaults before the options of their user
    if (!option.alone.empty()) added->expected(0, 1)->default_str(option.alone);
  }
}

/// Names that other training programs use for options of `tutti train`.
constexpr std::pair<std::string_view, std::string_view> names_elsewhere[] = {
    {"--batch", "--global-batch-size"},
    {"--batch-size", "--global-batch-size"},
    {"--learning-rate", "--lr"},
    {"--save", "--output-dir"},
    {"--save-dir", "--output-dir"},
    {"--compression", "--codec"},
    {"--layers", "--model"},
    {"--dataset", "--data"}};

/// Throws UsageError for an unknown option of a command. It suggests the option that was probably meant.
[[noreturn]] void refuse_option(std::string_view flag, const Command& command) {
  const auto* const elsewhere =
      std::ranges::find(names_elsewhere, flag, &std::pair<std::string_view, std::string_view>::first);
  if (command.name == "train" && elsewhere != std::end(names_elsewhere))
    base::fail<UsageError>("unknown option {}; use {}", flag, elsewhere->second);
  const Subcommand subcommand = command.describe();
  std::vector<std::string> names{"--config", "--help"};
  for (const Option& option : subcommand.options) names.push_back(long_name(option));
  base::fail<UsageError>("unknown option {}{}\ntutti {} --help lists all options", flag,
                         base::suggestion(flag, std::vector<std::string_view>(names.begin(), names.end())),
                         command.name);
}

/// Returns the option that an error such as "--steps: …" is about. Null if it is about none.
const Option* option_of(std::string_view error, const Subcommand& subcommand) {
  const auto option =
      std::ranges::find(subcommand.options, error.substr(0, error.find_first_of(": ")), long_name);
  return option == subcommand.options.end() ? nullptr : &*option;
}

/// Throws UsageError for an option without its value. CLI11 calls that "--resume: 1 required FILE missing".
[[noreturn]] void refuse_missing_value(const std::string& text, const Subcommand& subcommand) {
  const Option* const option = option_of(text, subcommand);
  if (option == nullptr) throw UsageError(text);
  const std::string name = long_name(*option);
  base::fail<UsageError>("{0} needs a value: {0} {1}", name, option->form.empty() ? "on|off" : option->form);
}

/// Throws UsageError for arguments that neither `tutti` nor the command has.
void refuse_rest(std::vector<std::string> rest, const Command* command) {
  std::erase(rest, "--");  // it only ends the options
  if (rest.empty()) return;
  // A value follows its unknown option here, but the option is the mistake.
  const auto option =
      std::ranges::find_if(rest, [](const std::string& text) { return text.starts_with('-'); });
  const std::string& text = option == rest.end() ? rest.front() : *option;
  if (command == nullptr || option == rest.end())
    base::fail<UsageError>("unexpected argument '{}'; tutti --help shows what is expected", text);
  refuse_option(text.substr(0, text.find('=')), *command);
}

/// Throws UsageError for an entry of the file of --config, such as "train.epochs", that is no option.
[[noreturn]] void refuse_entry(const std::string& name, std::span<const Command> commands) {
  if (name.ends_with(".++"))  // as CLI11 calls the start of a section
    base::fail<UsageError>("--config: there is no command for the section '{}'",
                           name.substr(0, name.size() - 3));
  const auto dot = name.find('.');
  const auto command = std::ranges::find(commands, std::string_view(name).substr(0, dot), &Command::name);
  if (dot == std::string::npos || command == commands.end())
    base::fail<UsageError>("--config: '{}' is no option; expected COMMAND.OPTION, such as train.epochs",
                           name);
  try {
    refuse_option("--" + name.substr(dot + 1), *command);
  } catch (const UsageError& error) {
    base::fail<UsageError>("--config: '{}': {}", name, error.what());
  }
}

/// Reads the file of --config. It refuses lines that CLI11 would ignore.
class OptionFile : public CLI::ConfigTOML {
 public:
  std::vector<CLI::ConfigItem> from_config(std::istream& input) const override {
    std::string bytes(data::max_option_file_bytes + 1, '\0');
    input.read(bytes.data(), std::ssize(bytes));
    bytes.resize(static_cast<std::size_t>(input.gcount()));
    base::require(bytes.size() <= data::max_option_file_bytes,
                  "--config: the file has more than {} bytes, which is too long for a file of options",
                  data::max_option_file_bytes);
    std::istringstream text(data::to_text(std::move(bytes), "the file of --config,"));
    std::vector<CLI::ConfigItem> entries = CLI::ConfigTOML::from_config(text);
    for (const CLI::ConfigItem& entry : entries) {
      if (entry.name.empty() || (entry.name.starts_with('-') && entry.name != "--"))
        base::fail<UsageError>(
            "'{}={}' has no option's name; expected COMMAND.OPTION=VALUE, such as train.epochs=10",
            entry.fullname(), fmt::join(entry.inputs, " "));
    }
    return entries;
  }
};

/// Whether an option of the error "--steps: …" is among the arguments. Otherwise its value is from the file.
bool is_argument(std::string_view error, std::span<const char* const> arguments,
                 const Subcommand& subcommand) {
  const Option* const option = option_of(error, subcommand);
  return option == nullptr || std::ranges::any_of(arguments, [&](std::string_view argument) {
           return argument.starts_with(long_name(*option)) ||
                  (option->names[1] != '-' && argument.starts_with(option->names.substr(0, 2)));
         });
}

}  // namespace

std::string message_of(const std::exception& error) {
  if (dynamic_cast<const std::bad_alloc*>(&error) == nullptr) return error.what();
  return "out of memory; use smaller inputs or sizes, or raise the limit of the job or of ulimit -v";
}

void accept_sigterm() {
  sigset_t term{};
  sigemptyset(&term);
  sigaddset(&term, SIGTERM);
  pthread_sigmask(SIG_UNBLOCK, &term, nullptr);
}

std::function<int()> parse_command_line(std::span<const Command> commands, int argc, char** argv) {
  CLI::App app("", "tutti");
  app.allow_extras();  // refuse_rest() has better messages
  app.allow_config_extras(CLI::config_extras_mode::error);
  app.set_version_flag("--version", fmt::format("tutti {}\n", tutti::version));
  app.set_config("--config");
  app.config_formatter(std::make_shared<OptionFile>());
  std::string format;
  const CLI::Option* const generate = app.add_option("--generate", format)->configurable(false);
  std::map<std::string_view, Subcommand> subcommands;
  std::vector<std::string_view> names;
  for (const Command& command : commands) {
    names.push_back(command.name);
    CLI::App* const sub = app.add_subcommand(std::string(command.name));
    sub->fallthrough();  // --config may follow the subcommand
    const auto added = subcommands.emplace(command.name, command.describe()).first;
    for (const Option& option : added->second.options) add(*sub, option, added->second.given);
  }
  std::vector<const char*> arguments(argv, argv + argc);
  if (argc > 1 && std::string_view(argv[1]) == "help") {  // `tutti help train` means `tutti train --help`
    arguments.erase(arguments.begin() + 1);
    arguments.push_back("--help");
  }
  if (argc > 1 && arguments[1][0] != '-' && !subcommands.contains(arguments[1]))
    base::fail<UsageError>("unknown command '{}'; tutti --help lists all{}", arguments[1],
                           base::suggestion(arguments[1], names));
  const auto chosen = [&]() -> const Command* {
    const auto parsed = app.get_subcommands();
    if (parsed.empty()) return nullptr;
    return &*std::ranges::find(commands, std::string_view(parsed.front()->get_name()), &Command::name);
  };
  try {
    app.parse(static_cast<int>(arguments.size()), arguments.data());
  } catch (const CLI::CallForHelp&) {
    const Command* const command = chosen();
    return print(command == nullptr ? help_of(commands) : help_of(*command));
  } catch (const CLI::CallForVersion& version) {
    return print(version.what());
  } catch (const UsageError& error) {
    if (chosen() != nullptr && is_argument(error.what(), arguments, subcommands.at(chosen()->name))) throw;
    base::fail<UsageError>("--config {}: {}", app.get_config_ptr()->as<std::string>(), error.what());
  } catch (const CLI::FileError&) {
    base::fail<UsageError>("--config: cannot read the file '{}'", app.get_config_ptr()->as<std::string>());
  } catch (const CLI::ConfigError& error) {
    const std::string text = error.what();
    if (error.get_name() != "ConfigError" || !text.starts_with("INI was not able to parse "))
      throw UsageError(text);
    refuse_entry(text.substr(text.rfind(' ') + 1), commands);
  } catch (const CLI::ArgumentMismatch& error) {
    if (chosen() != nullptr) refuse_missing_value(error.what(), subcommands.at(chosen()->name));
    throw UsageError(error.what());
  } catch (const CLI::ParseError& error) {
    throw UsageError(error.what());
  }
  refuse_rest(app.remaining(true), chosen());
  if (generate->count() > 0) return print(generate_file(format, commands));
  if (chosen() == nullptr) throw UsageError("name a command, such as tutti train; tutti --help lists all");
  return subcommands.at(chosen()->name).run;
}

}  // namespace tutti::tools
