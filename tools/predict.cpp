#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cstdio>
#include <filesystem>
#include <fstream>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "base/file.hpp"
#include "base/options.hpp"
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

/// Writes a new file, or replaces one that is neither a checkpoint nor `input`.
void write_file(const std::string& path, const std::string& text, const std::string& input = "") {
  std::error_code error;
  base::require(!train::read_step(path), "'{}' is a checkpoint; write to another file", path);
  base::require(input.empty() || !std::filesystem::equivalent(path, input, error),
                "'{}' is the file with the inputs; write to another file", path);
  if (std::filesystem::exists(path, error) && !std::filesystem::is_regular_file(path, error)) {
    std::ofstream stream(path, std::ios::binary);  // such as /dev/stdout or a pipe
    if (!(stream << text << std::flush)) base::fail<SystemError>("cannot write to '{}'", path);
    return;
  }
  base::write_atomically(path, {std::as_bytes(std::span(text))});
}

/// Puts a name in quotes if a CSV file needs them.
std::string quoted(const std::string& name) {
  if (name.find_first_of(",\"\r\n") == std::string::npos) return name;
  std::string text = "\"";
  for (const char c : name) text += c == '"' ? "\"\"" : std::string(1, c);
  return text + "\"";
}

/// The first line of the output: "class" and the classes, or the name of the target.
std::string header_of(const data::Format& format) {
  if (format.classes.empty()) {
    const bool named = format.label < format.columns.size() && !format.columns[format.label].empty();
    return (named ? quoted(format.columns[format.label]) : "value") + "\n";
  }
  std::string line = "class";
  for (const std::string& name : format.classes) line += "," + quoted(name);
  return line + "\n";
}

std::string line_of(const data::Format& format, std::span<const float> outputs) {
  if (format.classes.empty()) return fmt::format("{:.7g}\n", format.target(static_cast<double>(outputs[0])));
  const auto best = std::ranges::max_element(outputs) - outputs.begin();
  return fmt::format("{},{}\n", quoted(format.classes[static_cast<std::size_t>(best)]),
                     fmt::join(outputs, ","));
}

int predict(const PredictArguments& options) {
  if (is_extra_copy()) return 0;
  if (options.data.empty()) throw UsageError("--data needs a file with new inputs: --data FILE");
  train::TrainedModel model = load(options.run);
  const data::Format& format = model.format();
  const data::Inputs inputs = data::read_inputs(options.data, format, options.file);
  const std::vector<float> outputs = model.predict(inputs.x);
  std::string text = header_of(format);
  for (std::size_t row = 0; row < inputs.rows.size(); ++row)
    text += line_of(format, std::span(outputs).subspan(row * model.outputs(), model.outputs()));
  for (const std::string& warning : inputs.warnings) fmt::print(stderr, "tutti: warning: {}\n", warning);
  if (!options.output.empty()) {
    write_file(options.output, text, options.data);
  } else if (std::fwrite(text.data(), 1, text.size(), stdout) != text.size() || std::fflush(stdout) != 0) {
    base::fail<SystemError>("cannot write the results to the standard output");
  }
  return 0;
}

}  // namespace

Subcommand describe_predict() {
  const auto options = std::make_shared<PredictArguments>();
  Subcommand predict_command;
  predict_command.options = {
      {"RUN", &options->run, "",
       "Load the model from this run directory or checkpoint file. The default is the latest run"},
      {"--data", &options->data, "FILE",
       "Read the new inputs from this file, which has the same columns as the training data"},
      {"--header", &options->file.header, "LINE",
       "The line of that file that names the columns, or none. By default, tutti looks for their names"},
      {"--encoding", &options->file.encoding, "NAME",
       "The encoding of that file. The default is UTF-8, or else that of the training data"},
      {"--output", &options->output, "FILE",
       "Write the predictions to this file instead of standard output"}};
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
    write_file(options->output, load(options->run).safetensors());
    return 0;
  };
  return export_command;
}

}  // namespace tutti::tools
