#pragma once

#include <exception>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <variant>
#include <vector>

#include "base/named_options.hpp"
#include "tutti/error.hpp"

namespace tutti::tools {

/// Describes one option of a subcommand. A bool that is off by default becomes a switch without a value.
struct Option {
  std::string names;        ///< "--ranks" or "-b,--minbytes", or "RUN" for an argument without a flag
  base::OptionValue value;  ///< the variable that it sets; must stay valid until the subcommand has run
  std::string form;         ///< stands for the value in the help text and restricts it: see set_option()
  std::string help;         ///< if empty, the option is only named, in one list with its neighbors
  std::string group = "Options";  ///< heading in the help text
  std::string alone = {};         ///< the value if the option is given without one; empty if it needs one
  bool is_optional = false;  ///< whether a positional argument is optional; the usage line then brackets it
};

/// Whether the option takes no value.
inline bool is_switch(const Option& option) {
  const auto* const* value = std::get_if<bool*>(&option.value);
  return value != nullptr && !**value;
}

/// Whether the value is an argument of its own, without a flag before it.
inline bool is_positional(const Option& option) {
  return option.names[0] != '-';
}

/// Describes the options of a subcommand and what it does. The result of `run` is the exit status.
struct Subcommand {
  std::vector<Option> options;
  std::string notes;  ///< printed below the options
  std::function<int()> run;
  /// Names of the options that the user has set; filled before `run` is called.
  std::shared_ptr<std::vector<std::string>> given = std::make_shared<std::vector<std::string>>();
};

/// One row of the table of subcommands.
struct Command {
  std::string_view name;
  std::string_view summary;
  Subcommand (*describe)();
};

/// Says that the command line, the file of --config or the environment is wrong: exit status 2.
class UsageError : public InvalidArgument {
 public:
  using InvalidArgument::InvalidArgument;
};

/// An error that all ranks throw together after the work has begun. Only rank 0 prints it.
class FailedRun : public Error {
 public:
  using Error::Error;

  /// The exit status. It tells a script that the same command would fail again, unlike after a lost rank.
  static constexpr int status = 3;
};

/// Returns what to tell the user about an exception.
std::string message_of(const std::exception& error);

/// Lets SIGTERM end this process again, after an error. As long as a rank blocks that signal, run-mpi assumes
/// that it is saving a model, and delays the end of the job.
void accept_sigterm();

/// Reads the command line and the file that --config names, and sets the options. Returns
/// what to run: the subcommand, or a function that prints the help text or the version on rank 0.
/// Throws UsageError.
std::function<int()> parse_command_line(std::span<const Command> commands, int argc, char** argv);

/// The subcommands of `tutti`. Those that communicate with other ranks open their own Session.
Subcommand describe_train();
Subcommand describe_bench();
Subcommand describe_tune();
Subcommand describe_evaluate();
Subcommand describe_predict();
Subcommand describe_export();
Subcommand describe_report();
Subcommand describe_status();
Subcommand describe_registry();
Subcommand describe_feed();
Subcommand describe_info();
Subcommand describe_verify();
Subcommand describe_explain();

}  // namespace tutti::tools
