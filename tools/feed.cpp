#include "feed/feed.hpp"

#include <fmt/format.h>

#include <cstdio>
#include <ctime>
#include <memory>
#include <string>

#include "tools/command_line.hpp"
#include "tools/stop_signal.hpp"

namespace tutti::tools {
namespace {

void print_line(const std::string& text) {
  fmt::print("{}\n", text);
  std::fflush(stdout);
}

int run_feed(const feed::Feed::Options& options) {
  const StopSignal stop;
  feed::Feed feed(options, print_line);
  print_line(fmt::format("ready: tutti train --data feed:{}", options.name));
  feed.serve([&] { return stop.requested(); });
  print_line(fmt::format("changed {} images and delivered {}, in {:.1f} s of processor time", feed.made(),
                         feed.taken(), static_cast<double>(std::clock()) / CLOCKS_PER_SEC));
  return 0;
}

}  // namespace

Subcommand describe_feed() {
  const auto o = std::make_shared<feed::Feed::Options>();
  o->name = "default";
  o->augment_options = {.augment = "", .seed = 1};
  return {
      .options =
          {{"--data", &o->source.source, "SOURCE",
            "Augment these images: digits (built in), fashion-mnist (if installed), or a folder with the "
            "IDX files of MNIST"},
           {"--augment", &o->augment_options.augment, "CHANGES",
            "Apply this augmentation, for example affine:shift=2:rotate=10:elastic=1"},
           {"--name", &o->name, "NAME", "Serve the jobs with --data feed:NAME"},
           {"--threads", &o->threads, "1..1000", "Use this many worker threads"},
           {"--seed", &o->augment_options.seed, "SEED", "Seed the augmentation and the image order"},
           {"--split-seed", &o->source.split_seed, "SEED",
            "Seed the train/test split of data that have no test set"}},
      .notes =
          "Runs without mpirun, and serves jobs of the same user on this machine until SIGTERM or Ctrl-C.\n"
          "Jobs that are reading then write a checkpoint and stop.\n"
          "Example: tutti feed --augment affine:rotate=10 & tutti train --data feed:default",
      .run = [o] { return run_feed(*o); }};
}

}  // namespace tutti::tools
