#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <chrono>
#include <csignal>
#include <cstdint>
#include <cstdio>
#include <exception>
#include <memory>
#include <string>
#include <thread>
#include <utility>

#include "base/clock.hpp"
#include "base/error.hpp"
#include "base/host.hpp"
#include "base/named_options.hpp"
#include "base/options.hpp"
#include "base/spelling.hpp"
#include "codecs/codec.hpp"
#include "methods/policies/policy.hpp"
#include "model/shape.hpp"
#include "synchronizer/stepper.hpp"
#include "tools/command_line.hpp"
#include "tools/device.hpp"
#include "tools/help.hpp"
#include "tools/launch.hpp"
#include "tools/progress.hpp"
#include "tools/stop_signal.hpp"
#include "tools/terminal.hpp"
#include "train/conflicts.hpp"
#include "train/elastic.hpp"
#include "train/options.hpp"
#include "train/trainer.hpp"
#include "tutti/catalog.hpp"
#include "tutti/launcher.hpp"
#include "tutti/session.hpp"

namespace tutti::tools {
namespace {

constexpr std::size_t list_column = 24;

void print_note(std::string_view text) {
  fmt::print("{}", wrapped_row("", text, list_column));
}

/// Prints the first lines of a method or codec: what it does, and how it changes the defaults.
void print_heading(std::string_view name, std::string_view summary, const Advice& advice) {
  fmt::print("{}", wrapped_row(name, summary, list_column));
  std::vector<std::string> changes;
  if (advice.rate_factor != 1)
    changes.push_back(fmt::format("{} times the default --lr", advice.rate_factor));
  if (advice.without_momentum) changes.emplace_back("sgd without momentum");
  if (!changes.empty()) print_note(fmt::format("Uses {}: {}", fmt::join(changes, " and "), advice.reason));
}

/// Prints the options of a method or codec, and then an empty line. The reference pages rely on that line to
/// cut out one entry.
void print_options(const base::ReadOptions& read) {
  for (const auto& [usage, meaning] : base::describe_options(read))
    fmt::print("{}", wrapped_row("  " + usage, meaning, list_column));
  fmt::print("\n");
}

int list_codecs() {
  for (const CodecDescriptor& codec : codecs::codec_table()) {
    print_heading(codec.name, codec.summary, codec.advice);
    if (!codec.keeps_zeros) print_note("Also changes values that no rank updates, such as pruned weights");
    if (codecs::make_codec(codec.name)->device_format() == nullptr) print_note("Has no GPU kernels");
    print_options(codec.make);
  }
  fmt::print(
      "Options are shown with their defaults. Of several values, the first is the default.\n"
      "Example: tutti train --codec int8:block=128\n");
  return 0;
}

void print_method(const methods::Method& method) {
  print_heading(method.name, method.summary, method.advice);
  const auto phases = [](std::string_view spec) {
    return methods::make_phases(spec, 0, methods::listed_ranks, 1, 0);
  };
  const methods::Phase neutral = phases(methods::neutral_spec(method, methods::listed_ranks)).front();
  print_note(fmt::format("Equals {}{} with {}", neutral.adds_gradients() ? "bsp" : "bsp:payload=parameters",
                         neutral.sends_deltas(false) ? " up to rounding" : "", method.neutral));
  if (!methods::why_only_built_in(phases(method.name)).empty()) print_note("Only in tutti train");
  print_note(fmt::format("Source: {}", method.source));
  print_options(methods::options_reader(method));
}

int list_sync() {
  fmt::print(
      "Main methods. All of them work with --elastic. auto chooses its own codec, and the others accept "
      "--codec:\n"
      "\n");
  for (const std::string_view name : methods::main_methods) print_method(methods::find_method(name));
  fmt::print(
      "Methods from research papers, for comparisons. --list-conflicts shows their restrictions:\n"
      "\n");
  for (const methods::Method& method : methods::all_methods()) {
    if (!method.is_main()) print_method(method);
  }
  fmt::print(
      "Options are shown with their defaults for {} ranks. Of several values, the first is the default.\n"
      "The sign # stands for the number of ranks.\nExample: tutti train --sync local:period=8\n",
      methods::listed_ranks);
  return 0;
}

/// Prints the progress of training, and one line for each epoch.
class Printer final : public train::Reporter {
 public:
  /// After a signal only the summary is printed, since the launcher may no longer read the output.
  /// `process` names this process in errors.
  Printer(const StopSignal& stop, std::string process) : stop_(stop), process_(std::move(process)) {}

  void started(const std::string& description) override { line(description); }

  void step(std::size_t done, std::size_t all, double recent, bool classification) override {
    if (!stop_.requested()) progress_.update(done, all, {classification ? "loss" : "RMSE", recent});
  }

  void epoch(const train::EpochMetrics& m, std::size_t epochs, bool classification) override {
    if (stop_.requested()) return;
    const std::string results =
        classification
            ? fmt::format("loss {:.4f}  test accuracy {:6.2f} %", m.train_loss, 100 * m.test_accuracy)
            : fmt::format("RMSE {:.5g}  test RMSE {:.5g}", m.train_rmse, m.test_rmse);
    // The last epoch is followed by the summary, which has the advice, too.
    const bool warned = std::exchange(warned_, !m.advice.empty());
    line(fmt::format("epoch {:>3}/{}  {}  step {:.3f} ms  communication {:.0f} %", m.epoch, epochs, results,
                     1e3 * m.step_seconds, 100 * m.communication_fraction));
    if (warned_ && !warned && m.epoch < epochs) line("warning: " + m.advice);
  }

  void decided(const std::string& text) override {
    progress_.reset();  // another codec or number of ranks has another speed
    if (!stop_.requested()) line(text);
  }

  /// Prints the first error of this rank.
  void failed(const std::exception& error) override {
    if (std::exchange(failed_, true)) return;
    progress_.reset();
    const bool killed = base::find_memory().kills > memory_kills_;
    fmt::print(stderr, "tutti: error on {}: {}{}\n", process_, message_of(error),
               killed ? "; the kernel has ended a process of this node for lack of memory" : "");
  }

  void finished(const train::Summary& summary) override { last_line(table_of(summary)); }

  /// Prints a line that replaces the progress bar.
  void last_line(const std::string& text) {
    progress_.reset();
    line(text);
  }

 private:
  void line(const std::string& text) { progress_.print(text); }

  const StopSignal& stop_;
  std::string process_;
  std::uint64_t memory_kills_ = base::find_memory().kills;  ///< before the run
  bool failed_ = false;
  base::SteadyClock clock_;
  StandardOutput output_;
  ProgressMeter progress_{clock_, output_, "", "steps"};
  bool warned_ = false;  ///< whether the last epoch came with advice
};

/// Prints which signal stopped the run, where it ended and how it can be continued. Any rank may have
/// received the signal. Collective.
void report_stop(Communicator& world, const StopSignal& stop, const train::Summary& summary) {
  int signal = stop.received();
  world.allreduce(signal, Op::max, {.name = "signal that stopped the run"});
  if (world.rank() != 0) return;
  const std::string advice = summary.checkpoint.empty()
                                 ? "There is no checkpoint, because --output-dir is empty"
                                 : fmt::format("To continue, repeat the command with {}",
                                               train::as_typed("--resume", summary.checkpoint));
  fmt::print("tutti: stopped by {} after step {}. {}\n",
             signal == 0 ? "the end of its feed" : name_of_signal(signal), summary.steps, advice);
  std::fflush(stdout);
}

/// Whether torchrun or run-mpi has started this command again after a failure.
bool is_restarted() {
  return base::environment("TORCHELASTIC_RESTART_COUNT").value_or("0") != "0" ||
         base::environment("RUN_MPI_RESTART_COUNT").value_or("0") != "0";
}

int run_elastic(const train::TrainOptions& options) {
  const Launcher launcher = find_launcher();
  // srun has --no-kill.
  const bool lets_others_live =
      launcher.kind == Launcher::Kind::tutti || launcher.kind == Launcher::Kind::slurm;
  base::require(
      !launcher.may_have_peers() || lets_others_live,
      "--elastic cannot be used under {}, which ends all ranks when one dies; start the processes by "
      "--ranks, by srun or one by one, or leave out --elastic and use run-mpi --restart N or torchrun "
      "--max-restarts N",
      launcher.name);
  const StopSignal stop;
  Printer printer(stop, base::host_name());
  const base::SteadyClock clock;
  ChosenDevice device;
  if (options.device == "cuda") device = choose_device(launcher.local_rank.value_or(0));
  try {
    const train::ElasticResult result =
        train::train_elastic(options, {clock, printer, [&] { return stop.requested(); }, device.api},
                             launcher.size.value_or(1), [&] { return stop.received() == SIGUSR1; });
    if (!result.message.empty()) printer.last_line("tutti: " + result.message);
    return result.is_complete ? 0 : stopped_early;
  } catch (const train::TrainingFailed& error) {
    // Possibly only this member knows, and its rank in the run is not the one that the launcher gave it.
    fmt::print(stderr, "tutti: error: {}\n", error.what());
    return FailedRun::status;
  }
}

int run_train(const train::TrainOptions& options) {
  if (options.device == "cuda")
    select_nccl_algorithm(schedule::Collective::allreduce, options.algorithm, options.order);
  if (options.elastic) return run_elastic(options);
  if (!options.emulate_link.empty()) base::parse_link(options.emulate_link, "--emulate-link");
  StopSignal stop;  // before MPI starts threads, which inherit the blocked signals
  stop.set_waiting(true);
  Session session({.emulate_link = options.emulate_link});
  stop.set_waiting(false);
  Printer printer(stop, fmt::format("rank {} of {}", session.world().rank(), session.world().size()));
  const base::SteadyClock clock;
  const auto stop_requested = [&] { return stop.requested(); };
  try {
    ChosenDevice device;
    if (options.device == "cuda") device = choose_device(session.world());
    const train::Summary summary =
        train::train(session.world(), options, {clock, printer, stop_requested, device.api, is_restarted()});
    if (!summary.stopped) return 0;
    report_stop(session.world(), stop, summary);
    // Launchers end all ranks after the first such status. When the session ends, all ranks have the result.
    return stopped_early;
  } catch (const train::TrainingFailed& error) {
    throw FailedRun(error.what());
  } catch (const base::Agreed&) {
    throw;
  } catch (const NoDevice&) {
    throw;
  } catch (const std::exception& error) {
    // The lost rank may still print its own error, which is the cause of this one.
    if (dynamic_cast<const PeerLostError*>(&error) != nullptr)
      std::this_thread::sleep_for(std::chrono::milliseconds(500));
    printer.failed(error);
    accept_sigterm();
    // The other ranks do not know of this error and may wait for this one, so the job must end.
    session.abort(dynamic_cast<const train::DivergedAlone*>(&error) != nullptr ? FailedRun::status : 1);
  }
}

struct TrainArguments {
  train::TrainOptions options;
  bool list_sync = false;
  bool list_conflicts = false;
  bool list_codecs = false;
};

}  // namespace

Subcommand describe_train() {
  const auto arguments = std::make_shared<TrainArguments>();
  Subcommand train;
  for (const train::TrainOption& option : describe(arguments->options))
    train.options.push_back({option.flag, option.value, std::string(option.form), std::string(option.help),
                             std::string(option.group), option.flag == "--resume" ? "latest" : ""});
  train.options.push_back({"--list-sync", &arguments->list_sync, "",
                           "Print all synchronization methods with their options", "Lists"});
  train.options.push_back(
      {"--list-codecs", &arguments->list_codecs, "", "Print all codecs with their options", "Lists"});
  train.options.push_back({"--list-conflicts", &arguments->list_conflicts, "",
                           "Print the options that cannot be combined, with the reasons", "Lists"});
  train.notes =
      train::describe_defaults() +
      "\n"
      "Examples:\n"
      "  tutti train --ranks 4 --epochs 10 --codec int8\n"
      "  tutti train --ranks 4 --resume RUN --output-dir RUN\n"
      "The second command starts a run, and resumes the run when you repeat the command.\n"
      "\n"
      "Signals: Ctrl-C, SIGTERM, SIGHUP, SIGUSR1 or SIGUSR2 to any rank stops all ranks after the same\n"
      "step, and writes a checkpoint. A second Ctrl-C or SIGTERM ends the ranks immediately. With\n"
      "--elastic, only SIGUSR1 stops the whole run, and the other signals make one worker leave.\n"
      "\n"
      "With MPI, start long runs with run-mpi, which is installed beside tutti (scripts/run-mpi in the\n"
      "source). Plain mpirun kills the ranks two seconds after a signal or a failure, even if they are\n"
      "still writing a checkpoint. run-mpi --restart N also restarts a failed job up to N times.\n"
      "\n"
      "Exit status:\n"
      "    0   training is complete\n"
      "    1   an error not listed here, such as a lost rank\n"
      "    2   an option or an input file is wrong\n"
      "    3   training failed and would fail again, as when the model diverges\n"
      "    75  a signal stopped the run early; continue it with --resume\n"
      "\n"
      "Built-in data: UCI Optical Recognition of Handwritten Digits, Alpaydin and Kaynak, CC BY 4.0.";
  train.run = [arguments, given = train.given] {
    if (arguments->list_sync) return list_sync();
    if (arguments->list_conflicts) {
      fmt::print("{}", train::describe_conflicts());
      return 0;
    }
    if (arguments->list_codecs) return list_codecs();
    // --sync METHOD+CODEC, as the method auto prints it, stands for two options.
    if (auto [method, codec] = split_setting(arguments->options.sync); !codec.empty()) {
      base::require(arguments->options.codec.empty(),
                    "--sync {} names a codec, and so does --codec {}; omit one of them",
                    arguments->options.sync, arguments->options.codec);
      arguments->options.sync = std::move(method);
      arguments->options.codec = std::move(codec);
      given->emplace_back("--codec");
    }
    for (const train::TrainOption& option : describe(arguments->options)) {
      const bool describes_run =
          option.agreement >= train::Agreement::inherited || train::names_data(option.flag);
      if (describes_run && std::ranges::find(*given, option.flag) == given->end())
        arguments->options.inherited.push_back(option.flag);
    }
    const auto& model = model::model_entry(arguments->options.model);
    const auto is_chosen = [&](std::string_view flag) {
      return std::ranges::find(*given, flag) != given->end();
    };
    // With sgd, these models learn much more slowly.
    if ((model.needs_text || model.needs_words) && !is_chosen("--optimizer"))
      arguments->options.optimizer = "adam";
    // The gradients of most words are smaller than the usual L2 penalty.
    if (model.needs_words && !is_chosen("--weight-decay")) arguments->options.weight_decay = 0;
    return run_train(arguments->options);
  };
  return with_ranks(with_trace(train), [arguments] { return arguments->options.elastic; });
}

}  // namespace tutti::tools
