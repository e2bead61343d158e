#include <fmt/format.h>
#include <fmt/ranges.h>
#include <unistd.h>

#include <algorithm>
#include <cctype>
#include <cmath>
#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/file.hpp"
#include "base/options.hpp"
#include "data/labeled.hpp"
#include "data/text.hpp"
#include "tools/command_line.hpp"
#include "tools/launch.hpp"
#include "train/checkpoints/find_checkpoint.hpp"
#include "train/trained_model.hpp"

namespace tutti::tools {
namespace {

struct PredictArguments {
  std::string run = "latest";
  std::string data;
  std::string output;
  data::FileOptions file;
};

train::TrainedModel load(const std::string& run) {
  const train::FoundCheckpoint found = train::find_checkpoint(run);
  if (!found.warning.empty()) fmt::print(stderr, "tutti: warning: {}\n", found.warning);
  return {found.checkpoint, found.path};
}

/// Receives the next part of a file.
using TextWriter = std::function<void(std::string_view)>;

/// Writes a new file, or replaces one that is neither a checkpoint nor `input`.
void write_file(const std::string& path, const std::function<void(const TextWriter&)>& contents,
                const std::string& input = "") {
  std::error_code error;
  base::require(!train::read_step(path), "'{}' is a checkpoint; write to another file", path);
  base::require(input.empty() || !std::filesystem::equivalent(path, input, error),
                "'{}' is the file with the inputs; write to another file", path);
  if (std::filesystem::exists(path, error) && !std::filesystem::is_regular_file(path, error)) {
    std::ofstream stream(path, std::ios::binary);  // such as /dev/stdout or a pipe
    contents([&](std::string_view text) { stream << text; });
    if (!stream.flush()) base::fail<SystemError>("cannot write to '{}'", path);
    return;
  }
  base::stream_atomically(path, [&](const base::ByteWriter& write) {
    contents([&](std::string_view text) { write(std::as_bytes(std::span(text))); });
  });
}

void print_warnings(const std::vector<std::string>& warnings) {
  for (const std::string& warning : warnings) fmt::print(stderr, "tutti: warning: {}\n", warning);
}

/// Whether a spreadsheet would evaluate a cell with this text. A number such as -1 is no formula.
bool is_formula(const std::string& name) {
  if (name.size() < 2 || !std::string_view("=+-@\t\r").contains(name[0])) return false;
  char* end = nullptr;
  return !std::isfinite(std::strtod(name.c_str(), &end)) || *end != '\0';
}

/// Returns a name as a cell of a CSV file, which stays text in a spreadsheet and in a terminal.
std::string cell_of(std::string name, bool is_for_terminal) {
  if (is_formula(name)) name.insert(0, "'");
  const auto is_code = [](unsigned char c) { return std::iscntrl(c) != 0 && c != '\n' && c != '\t'; };
  if (is_for_terminal) std::ranges::replace_if(name, is_code, ' ');
  if (name.find_first_of(",\"\r\n") == std::string::npos) return name;
  std::string text = "\"";
  for (const char c : name) text += c == '"' ? "\"\"" : std::string(1, c);
  return text + "\"";
}

/// Returns the cells that name the outputs of the model: its classes, or its target.
std::vector<std::string> output_names(const data::Format& format, bool is_for_terminal) {
  const bool is_named = format.label < format.columns.size() && !format.columns[format.label].empty();
  std::vector<std::string> names = format.classes;
  if (names.empty()) names.push_back(is_named ? format.columns[format.label] : "value");
  if (const auto formula = std::ranges::find_if(names, is_formula); formula != names.end())
    print_warnings(
        {fmt::format("names such as {} get a ' in front, so that spreadsheets do not evaluate them",
                     data::shown(*formula))});
  for (std::string& name : names) name = cell_of(std::move(name), is_for_terminal);
  return names;
}

void write_predictions(train::TrainedModel& model, const data::Inputs& inputs,
                       const std::vector<std::string>& names, const TextWriter& write) {
  const data::Format& format = model.format();
  write(fmt::format("{}{}\n", format.classes.empty() ? "" : "class,", fmt::join(names, ",")));
  std::size_t rows_left = inputs.rows.size();  // the last sample of a text is padded
  model.predict(inputs.x, [&](std::span<const float> outputs) {
    std::string text;
    for (; !outputs.empty() && rows_left > 0; --rows_left, outputs = outputs.subspan(model.outputs())) {
      const std::span<const float> row = outputs.first(model.outputs());
      const auto best = static_cast<std::size_t>(std::ranges::max_element(row) - row.begin());
      text += format.classes.empty() ? fmt::format("{:.7g}\n", format.target(static_cast<double>(row[0])))
                                     : fmt::format("{},{}\n", names[best], fmt::join(row, ","));
    }
    write(text);
  });
}

int predict(const PredictArguments& options) {
  if (is_extra_copy()) return 0;
  if (options.data.empty()) throw UsageError("--data needs a file with new inputs: --data FILE");
  train::TrainedModel model = load(options.run);
  const data::Inputs inputs = data::read_inputs(options.data, model.format(), options.file);
  print_warnings(inputs.warnings);
  const std::vector<std::string> names =
      output_names(model.format(), options.output.empty() && isatty(STDOUT_FILENO) != 0);
  const auto contents = [&](const TextWriter& write) { write_predictions(model, inputs, names, write); };
  if (options.output.empty())
    contents([](std::string_view text) { std::fwrite(text.data(), 1, text.size(), stdout); });
  else
    write_file(options.output, contents, options.data);
  return 0;
}

int evaluate(const PredictArguments& options) {
  if (is_extra_copy()) return 0;
  if (options.data.empty()) throw UsageError("--data needs a file with inputs and their labels: --data FILE");
  train::TrainedModel model = load(options.run);
  const data::Labeled labeled = data::read_labeled(options.data, model.format(), options.file);
  print_warnings(labeled.warnings);
  const train::Scores scores = model.score(labeled.samples);
  fmt::print("{}{}{}", train::table_row("samples", std::to_string(scores.samples)),
             scores.classes.empty()
                 ? train::table_row("RMSE", fmt::format("{:.5g}, in the unit of the target", scores.rmse))
                 : train::table_row("accuracy", fmt::format("{:.2f} %", 100 * scores.accuracy())),
             train::detail_rows(scores, scores.classes.size()));
  return 0;
}

/// The options of the commands that apply a model to a file.
std::vector<Option> input_options(PredictArguments& options, const std::string& data_help) {
  return {{"RUN", &options.run, "",
           "Load the model from this run directory or checkpoint file. The default is the latest run"},
          {"--data", &options.data, "FILE", data_help},
          {"--header", &options.file.header, "LINE",
           "The line of that file that names the columns, or none. By default, tutti looks for their names"},
          {"--encoding", &options.file.encoding, "NAME",
           "The encoding of that file. The default is UTF-8, or else that of the training data"}};
}

}  // namespace

Subcommand describe_evaluate() {
  const auto options = std::make_shared<PredictArguments>();
  return {
      .options = input_options(
          *options,
          "Read the inputs and their labels from this file, which has the same columns as the training data"),
      .notes =
          "For classification, the output has the accuracy, the accuracy of always guessing the largest\n"
          "class, the recall and the precision of each class, and for two classes the AUC. For regression,\n"
          "it has the RMSE, the RMSE of guessing the mean, the mean absolute error and R squared.\n"
          "\n"
          "Example:\n"
          "  tutti evaluate tutti-runs/latest --data test.csv",
      .run = [options] { return evaluate(*options); }};
}

Subcommand describe_predict() {
  const auto options = std::make_shared<PredictArguments>();
  Subcommand predict_command;
  predict_command.options = input_options(
      *options, "Read the new inputs from this file, which has the same columns as the training data");
  predict_command.options.push_back({"--output", &options->output, "FILE",
                                     "Write the predictions to this file instead of standard output"});
  predict_command.notes =
      "The output has one line per input. For classification, the line has the predicted class and the\n"
      "probability of each class. For regression, it has the predicted value.\n"
      "\n"
      "Example:\n"
      "  tutti predict tutti-runs/latest --data new.csv";
  predict_command.run = [options] { return predict(*options); };
  return predict_command;
}

Subcommand describe_export() {
  const auto options = std::make_shared<PredictArguments>();
  Subcommand export_command;
  export_command.options = {
      {"RUN", &options->run, "", "Load the model from this run directory or checkpoint file"},
      {"FILE", &options->output, "", "Write the parameters to this file, for example model.safetensors"}};
  export_command.notes =
      "MLPs and LeNet load into a torch.nn.Sequential. The metadata of the file lists the layers, and\n"
      "describes how the inputs are encoded. A regression model predicts in the unit of its target.\n"
      "\n"
      "Example:\n"
      "  tutti export tutti-runs/latest model.safetensors";
  export_command.run = [options] {
    if (is_extra_copy()) return 0;
    if (options->output.empty()) throw UsageError("name a run and a file: tutti export RUN FILE");
    const std::string extension = std::filesystem::path(options->output).extension().string();
    base::require(extension != ".onnx" && extension != ".pt" && extension != ".pth",
                  "'{}' would not be a {} file, since tutti exports only safetensors; use the extension "
                  ".safetensors, and convert the file in PyTorch",
                  options->output, extension);
    const std::string parameters = load(options->run).safetensors();
    write_file(options->output, [&](const TextWriter& write) { write(parameters); });
    return 0;
  };
  return export_command;
}

}  // namespace tutti::tools
