// Compares every synchronization method with recorded results, so that a change of their bits is a decision.
//
// Each line of recorded/hashes.txt has a method, a codec, a number of ranks, a file and the hash of the
// trained model. The file is a journal to replay, for methods that depend on time, or a checkpoint to
// continue from.
#include <fstream>
#include <set>

#include "methods/policies/policy.hpp"
#include "support/local.hpp"
#include "train/trainer.hpp"
#include "unit/bits/bits.hpp"

using namespace tutti;

TEST_CASE("every method gives its recorded bits, also from a recorded journal or checkpoint") {
  const std::string folder = TUTTI_SOURCE_DIR "/tests/unit/bits/recorded/";
  std::ifstream lines(folder + "hashes.txt");
  std::set<std::string> tested;
  std::string method;
  std::string codec;
  Rank ranks = 0;
  std::string file;
  std::string expected;
  while (lines >> method >> codec >> ranks >> file >> expected) {
    INFO(method << " " << codec << " " << ranks << " " << file);
    tested.insert(method.substr(0, method.find(':')));
    train::TrainOptions options;
    options.sync = method;
    options.codec = codec == "-" ? "" : codec;
    options.optimizer = "adam";
    options.lr = 0.01F;
    options.model = "12";
    options.steps = 26;  // an epoch has 23
    options.eval_interval = options.codec.empty() ? 1 : 0;
    options.output_dir = "";
    if (file != "-") (file.ends_with(".tutti") ? options.resume : options.replay) = folder + file;

    LocalOptions local{.background_thread = true};
    local.core.timeout = Seconds(60);
    train::Summary summary;
    run_local(ranks, local, [&](Communicator& world) {
      const base::SteadyClock clock;
      train::Reporter silent;
      const train::Summary own = train::train(world, options, {clock, silent, {}});
      if (world.rank() == 0) summary = own;
    });
    CHECK(fmt::format("{:016x}", summary.replica_hash) == expected);
  }
  CHECK(tested.size() == methods::all_methods().size());
}
