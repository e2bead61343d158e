#include "base/random.hpp"
#include "support/idx.hpp"
#include "support/local.hpp"
#include "train/trainer.hpp"
#include "unit/bits/bits.hpp"

using namespace tutti;

namespace {

/// Writes random images and labels.
void write_random(const Folder& folder, const std::string& part, std::uint32_t samples) {
  base::Random random(samples);
  write_images(
      folder, part, samples, 28, [&](std::uint32_t, std::uint32_t) { return random.below(256); },
      [&](std::uint32_t) { return random.below(10); });
}

/// Trains on in-process ranks. Returns the hash of the parameters.
std::string train_on(Rank ranks, train::TrainOptions options) {
  options.output_dir = "";
  LocalOptions local;
  local.core.timeout = Seconds(60);
  std::uint64_t hash = 0;
  run_local(ranks, local, [&](Communicator& world) {
    const base::SteadyClock clock;
    train::Reporter silent;
    const train::Summary summary = train::train(world, options, {clock, silent, {}});
    if (world.rank() == 0) hash = summary.replica_hash;
  });
  return fmt::format("{:016x}", hash);
}

}  // namespace

TEST_CASE("training has the recorded bits on every instruction set") {
  const Folder folder;
  write_random(folder, "train", 96);
  write_random(folder, "t10k", 10);
  bits::check_all_targets("bits-training.txt", [&] {
    std::string text = "Hashes of parameters after training with bsp on 1, 2, 3, 5 and 8 ranks.\n";
    const auto add = [&](const std::string& name, const train::TrainOptions& options) {
      text += name;
      for (const Rank ranks : {1, 2, 3, 5, 8}) text += " " + train_on(ranks, options);
      text += "\n";
    };
    train::TrainOptions dense;
    dense.steps = 20;
    dense.model = "32";
    dense.lr = 0.05F;
    add("dense", dense);
    dense.sync = "bsp:payload=parameters";
    add("dense, parameters averaged", dense);
    dense.sync = "bsp";
    dense.optimizer = "adam";
    dense.lr = 0.001F;
    dense.codec = "int8";
    add("dense, adam, int8", dense);
    train::TrainOptions lenet;
    lenet.data = folder.path();
    lenet.model = "lenet";
    lenet.steps = 3;
    lenet.global_batch_size = 32;
    lenet.lr = 0.05F;
    add("lenet", lenet);
    lenet.codec = "topk:density=0.05";
    add("lenet, topk", lenet);
    return text;
  });
}
