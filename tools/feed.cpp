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
            "Augment these images: digits (built in), fashion-mnist (if installed), or a directory with IDX "
            "files like those of MNIST"},
           {"--augment", &o->augment_options.augment, "CHANGES",
            "Transform the images as tutti train --augment does, for example "
            "affine:shift=2:rotate=10:elastic=1"},
           {"--name", &o->name, "NAME",
            "Set the name of the feed. Training jobs select it with --data feed:NAME"},
           {"--threads", &o->threads, "1..1000", "Transform the images on this many threads"},
           {"--seed", &o->augment_options.seed, "SEED",
            "Seed the transformations and the order of the images"},
           {"--split-seed", &o->source.split_seed, "SEED",
            "Seed the random split into training and test samples, for data sets that have no test set"}},
      .notes =
          "Start the feed without mpirun. It serves the jobs of the same user on this node until it "
          "receives\n"
          "SIGTERM or Ctrl-C. Jobs that are still reading from the feed then write a checkpoint and stop.\n"
          "\n"
          "Example:\n"
          "  tutti feed --augment affine:rotate=10 & tutti train --data feed:default",
      .run = [o] { return run_feed(*o); }};
}

}  // namespace tutti::tools
