// Compares texts that users see with committed baselines.
#include <array>
#include <cstdio>
#include <regex>
#include <string>

#include "schedule/explain.hpp"
#include "schedule/verify.hpp"
#include "support/approval.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "support/paths.hpp"
#include "train/options.hpp"
#include "train/output/reporter.hpp"

using namespace tutti;

namespace {

/// Returns what the program prints on both streams.
std::string output_of(const std::string& arguments) {
  FILE* pipe = popen((build_path("tutti") + " " + arguments + " 2>&1").c_str(), "r");
  REQUIRE(pipe != nullptr);
  std::string text;
  std::array<char, 4096> chunk{};
  for (std::size_t n; (n = fread(chunk.data(), 1, chunk.size(), pipe)) > 0;) text.append(chunk.data(), n);
  pclose(pipe);
  return text;
}

void check(const std::string& name, const std::string& text) {
  const std::string difference = approve(name, text);
  INFO(difference);
  CHECK(difference.empty());
}

}  // namespace

TEST_CASE("the help texts equal their baselines", "[real-time]") {
  check("help.txt", output_of("--help"));
  for (const std::string command : {"train", "status", "evaluate", "predict", "export", "bench", "tune",
                                    "report", "registry", "feed", "info", "explain"})
    check("help-" + command + ".txt", output_of(command + " --help"));
  // This default is the number of processors of the machine.
  const std::regex threads(R"((--threads \S+ )\[\d+\] +)");
  check("help-verify.txt", std::regex_replace(output_of("verify --help"), threads, "$1[N] "));
}

TEST_CASE("the help text lists every option of training, and a file can set each of them", "[real-time]") {
  const std::string help = output_of("train --help");
  const Folder folder;
  train::TrainOptions options;
  std::string lines;
  for (const train::TrainOption& option : describe(options)) {
    CHECK_THAT(help, ContainsSubstring("\n  " + option.flag + " ") ||
                         ContainsSubstring("\n  " + option.flag + "\n"));
    const std::string value = base::text_of(option.value);
    if (!value.empty()) lines += "train." + option.flag.substr(2) + "=" + value + "\n";
  }
  const std::string all = folder.write("all.ini", lines);
  CHECK_THAT(output_of("train --list-sync --config " + all), ContainsSubstring("Example: "));
  const std::string wrong = folder.write("wrong.ini", "train.steps=x\n");
  CHECK_THAT(output_of("train --config " + wrong), ContainsSubstring("--steps: expected a whole number"));
}

TEST_CASE("info prints the same lines on every machine", "[real-time]") {
  const std::string text = output_of("info");
  // Only the left column is compared, because the right one depends on the machine.
  check("info.txt", std::regex_replace(text, std::regex("^(.{20}).*", std::regex::multiline), "$1"));
}

TEST_CASE("explain, its drawing and verify equal their baselines", "[real-time]") {
  for (const std::string algorithm : {"ring", "direct", "double_tree", "halving_doubling"}) {
    check("explain-" + algorithm + ".txt", output_of("explain --ranks 5 --algorithm " + algorithm));
  }
  check("explain-bruck.txt",
        output_of("explain --collective allgather --ranks 5 --algorithm bruck --rank 2"));
  // Times and memory depend on the machine.
  check("verify.txt", std::regex_replace(output_of("verify --ranks 1..9 --threads 1"),
                                         std::regex(R"((\d+\.\d+|\d+ MiB))"), "_"));
  const schedule::GeneratedSchedule ring(*schedule::find(schedule::Collective::allreduce, "ring"), 3);
  check("ring.svg", draw_svg(ring, "allreduce ring, 3 ranks"));
}

TEST_CASE("usage errors equal their baseline", "[real-time]") {
  std::string text;
  for (const std::string arguments : {"", "train --epochs many", "train --epochz 3", "train --optimizer lion",
                                      "train 3", "explain", "trian", "train --batch 32"}) {
    text += "$ tutti " + arguments + "\n" + output_of(arguments) + "\n";
  }
  check("usage.txt", text);
}

TEST_CASE("error messages equal their baseline", "[real-time]") {
  std::string text;
  for (const std::string arguments :
       {"train --data nothing", "train --model 12,x", "train --resume nothing",
        "train --emulate-link 1gbit,soon", "bench --emulate-link fast", "explain --algorithm nothing",
        "verify --ranks 5..2", "verify --ranks few", "verify --algorithm nothing",
        "verify --collective nothing", "bench --compare mpi", "bench --ranks 2 --compare mpi",
        "bench --limit", "bench --link-rate 1gbit", "bench --limit --format osu", "bench --algorithm nothing",
        "explain --bytes 1K --ranks 8", "explain --algorithm ring --type f16"}) {
    text += "$ tutti " + arguments + "\n" + output_of(arguments) + "\n";
  }
  check("errors.txt", text);
}

TEST_CASE("the summary of a run equals its baseline", "[real-time]") {
  train::Summary summary{
      .steps = 690, .ranks = 4, .parameters = 9610, .seconds = 1.25, .replica_hash = 0x0123456789abcdef};
  summary.last_epoch = {.epoch = 30,
                        .step = 690,
                        .train_loss = 0.0123,
                        .test_accuracy = 0.9806,
                        .step_seconds = 4.5e-4,
                        .communication_fraction = 0.42};
  summary.checkpoint = "tutti-run/checkpoint.tutti";
  summary.metrics = "tutti-run/metrics.jsonl";
  check("summary.txt", table_of(summary));
}
