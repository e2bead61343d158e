#include <unistd.h>

#include <cerrno>
#include <filesystem>
#include <memory>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "tools/command_line.hpp"
#include "tools/launch.hpp"

namespace tutti::tools {
namespace {

struct ReportArguments {
  std::vector<std::string> inputs;
  std::string output = "report.html";
  std::string figures;
  std::string format = "svg";
  std::string baseline;
  double tolerance = 10;  ///< percent
};

/// Replaces this process by report/tutti-report. The build and the installation link it beside the program.
int run_report(const ReportArguments& options) {
  if (options.inputs.empty())
    throw UsageError("name a run, a trace or a file of measurements: tutti report tutti-runs/latest");
  if (is_extra_copy()) return 0;
  const std::string script = std::filesystem::read_symlink("/proc/self/exe").replace_filename("tutti-report");
  std::vector<std::string> words{script, "--output=" + options.output, "--format=" + options.format};
  if (!options.figures.empty()) words.push_back("--figures=" + options.figures);
  if (!options.baseline.empty()) words.push_back("--baseline=" + options.baseline);
  words.push_back("--tolerance=" + std::to_string(options.tolerance));
  words.emplace_back("--");
  words.insert(words.end(), options.inputs.begin(), options.inputs.end());
  std::vector<char*> arguments;
  arguments.reserve(words.size() + 1);
  for (std::string& word : words) arguments.push_back(word.data());
  arguments.push_back(nullptr);
  execv(script.c_str(), arguments.data());
  base::fail<SystemError>("cannot start '{}': {}; install tutti again, or use scripts/report of its source",
                          script, base::errno_text(errno));
}

}  // namespace

Subcommand describe_report() {
  const auto o = std::make_shared<ReportArguments>();
  return {
      .options = {{"INPUT...", &o->inputs, "",
                   "Read these inputs: directories of training runs, traces, output of tutti bench --format "
                   "json or csv, nccl-tests logs, and the CSV files of the scaling and comparison scripts"},
                  {"--output", &o->output, "FILE", "Write the HTML report to this file"},
                  {"--figures", &o->figures, "DIR", "Also save each plot as an image file in this directory"},
                  {"--format", &o->format, "svg|png", "Choose the image format for --figures"},
                  {"--baseline", &o->baseline, "FILE",
                   "Compare a scaling run with this CSV file of an earlier run, and exit with status 3 if "
                   "the new run is worse"},
                  {"--tolerance", &o->tolerance, "PERCENT",
                   "With --baseline, accept times that are up to this many percent longer"}},
      .notes =
          "This command needs Python 3 with matplotlib. The report is a single file that you can view "
          "offline.\n"
          "\n"
          "Example:\n"
          "  tutti report tutti-runs/latest trace.json",
      .run = [o] { return run_report(*o); }};
}

}  // namespace tutti::tools
