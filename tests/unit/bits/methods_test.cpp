// Compares every synchronization method with recorded results, so that a change of their bits is a decision.
//
// Each line of recorded/hashes.txt has a method, a codec, a number of ranks, a file and the hash of the
// trained model. The file is a journal to replay, for methods that depend on time, or a checkpoint to
// continue from.
#include <filesystem>
#include <fstream>
#include <set>

#include "methods/policies/policy.hpp"
#include "support/folder.hpp"
#include "support/local.hpp"
#include "support/methods.hpp"
#include "train/trainer.hpp"
#include "unit/bits/bits.hpp"

using namespace tutti;

namespace {

train::TrainOptions options_for(const std::string& method, const std::string& codec) {
  train::TrainOptions options;
  options.sync = method;
  options.codec = codec;
  options.optimizer = "adam";
  options.lr = 0.01F;
  options.model = "12";
  options.steps = 26;  // an epoch has 23
  options.eval_interval = codec.empty() ? 1 : 0;
  options.output_dir = "";
  return options;
}

std::string trained_hash(Rank ranks, const train::TrainOptions& options) {
  LocalOptions local{.background_thread = true};
  local.core.timeout = Seconds(60);
  train::Summary summary;
  run_local(ranks, local, [&](Communicator& world) {
    const base::SteadyClock clock;
    train::Reporter silent;
    const train::Summary own = train::train(world, options, {clock, silent, {}});
    if (world.rank() == 0) summary = own;
  });
  return fmt::format("{:016x}", summary.replica_hash);
}

/// Trains on three ranks, and keeps the journal if a replay needs it.
std::string new_line(const std::string& spec) {
  const Folder folder;
  train::TrainOptions options = options_for(spec, "");
  options.output_dir = folder.path("run");
  const std::string hash = trained_hash(3, options);
  if (!can_be_replayed(spec)) return fmt::format("{} - 3 - {}", spec, hash);
  std::string file = spec + "-3.jsonl";
  std::ranges::replace_if(
      file, [](char c) { return c == ':' || c == '='; }, '-');
  std::filesystem::copy_file(folder.path("run/journal.jsonl"), bits::recorded_folder + file,
                             std::filesystem::copy_options::overwrite_existing);
  return fmt::format("{} - 3 {} {}", spec, file, hash);
}

}  // namespace

TEST_CASE("every method gives its recorded bits, also from a recorded journal or checkpoint", "[recorded]") {
  std::ifstream lines(bits::recorded_folder + "hashes.txt");
  std::set<std::string_view> tested;
  std::string spec;
  std::string codec;
  Rank ranks = 0;
  std::string file;
  std::string expected;
  while (lines >> spec >> codec >> ranks >> file >> expected) {
    INFO(spec << " " << codec << " " << ranks << " " << file);
    tested.insert(methods::find_method(spec).name);
    train::TrainOptions options = options_for(spec, codec == "-" ? "" : codec);
    if (file != "-")
      (file.ends_with(".tutti") ? options.resume : options.replay) = bits::recorded_folder + file;
    CHECK(trained_hash(ranks, options) == expected);
  }
  for (const methods::Method& method : methods::all_methods()) {
    if (tested.contains(method.name)) continue;
    for (const std::string& each : specs_of(method)) {
      const bool is_repeatable = !depends_on_time(each) || can_be_replayed(each);
      const std::string recorded = is_repeatable ? each : methods::neutral_spec(method, 3);
      bits::record("hashes.txt", each, [&] { return new_line(recorded); });
    }
  }
}
