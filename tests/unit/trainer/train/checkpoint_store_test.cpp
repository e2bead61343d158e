#include "train/checkpoints/checkpoint_store.hpp"

#include <algorithm>
#include <array>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <limits>
#include <set>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/folder.hpp"
#include "support/local.hpp"
#include "train/output/run_output.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::train;

namespace {

using Names = std::set<std::string>;

constexpr float not_a_number = std::numeric_limits<float>::quiet_NaN();
const std::vector<float> good{1, 2};
const std::vector<float> bad{1, not_a_number};

State at(std::uint64_t step, double test_loss, const std::vector<float>& values = good) {
  State checkpoint;
  checkpoint.set_integer("step", step);
  checkpoint.set_real("test_loss", test_loss);
  checkpoint.set_array("parameters", values);
  return checkpoint;
}

Names names_in(const std::string& folder) {
  Names names;
  for (const auto& entry : std::filesystem::directory_iterator(folder)) names.insert(entry.path().filename());
  return names;
}

}  // namespace

TEST_CASE("the newest checkpoints and the best one are kept") {
  const Folder folder;
  CheckpointStore store(folder.path(), 3, {});
  const double losses[] = {2, 0.5, 1, 0.7, 0.6, 0.8};
  for (std::uint64_t i = 0; i < std::size(losses); ++i) store.save(at(10 * (i + 1), losses[i]));
  CHECK(names_in(folder.path()) ==
        Names{"checkpoint.tutti", "checkpoint-50.tutti", "checkpoint-40.tutti", "checkpoint-best.tutti"});
  CHECK(read_step(folder.path("checkpoint.tutti")) == 60);
  CHECK(read_step(folder.path("checkpoint-50.tutti")) == 50);
  CHECK(read_step(folder.path("checkpoint-best.tutti")) == 20);
  CHECK(store.newest() == folder.path("checkpoint.tutti"));
  CHECK(store.problem().empty());
}

TEST_CASE("with --keep 1 there is only the newest checkpoint beside the best") {
  const Folder folder;
  CheckpointStore store(folder.path(), 1, {});
  for (const std::uint64_t step : {1, 2, 3}) store.save(at(step, 1.0 / static_cast<double>(step)));
  CHECK(names_in(folder.path()) == Names{"checkpoint.tutti", "checkpoint-best.tutti"});
}

TEST_CASE("a former rank 0 that wakes up with an old step does not hide newer checkpoints") {
  const Folder folder;
  CheckpointStore frozen(folder.path(), 1, {});
  CheckpointStore present(folder.path(), 1, {});
  frozen.allow_other_writers();
  present.allow_other_writers();
  present.save(at(20, 0.5));
  present.save(at(30, 0.4));
  frozen.save(at(10, 0.6));
  CHECK(read_step(folder.path("checkpoint.tutti")) == 30);
  CHECK(read_step(folder.path("checkpoint-best.tutti")) == 30);

  // It may also have been frozen just before it gave its file the name of the newest.
  std::filesystem::rename(folder.path("checkpoint-10.tutti"), folder.path("checkpoint.tutti"));
  std::filesystem::remove(folder.path("checkpoint-best.tutti"));
  CHECK(find_checkpoint(folder.path()).checkpoint.integer("step") == 30);
}

TEST_CASE("a model that has diverged replaces no other checkpoint and is not resumed") {
  const Folder folder;
  CheckpointStore store(folder.path(), 2, {});
  store.save(at(1, 0.1));
  for (const auto& [loss, parameters] :
       {std::pair(1.01, good), std::pair(0.05, bad), std::pair(double{not_a_number}, good)}) {
    store.save(at(2, loss, parameters));
    CHECK(store.newest() == folder.path("checkpoint-diverged.tutti"));
    CHECK_THAT(store.problem(), ContainsSubstring("diverged") && ContainsSubstring("checkpoint.tutti"));
    CHECK(read_step(folder.path("checkpoint.tutti")) == 1);
  }
  CHECK(find_checkpoint(folder.path()).path == folder.path("checkpoint.tutti"));
  store.save(at(3, 0.99));  // less than ten times the lowest loss
  CHECK(store.problem().empty());
  CHECK(read_step(folder.path("checkpoint.tutti")) == 3);
}

TEST_CASE("a run that continues knows the lowest loss of the run before") {
  const Folder folder;
  CheckpointStore store(folder.path(), 2, {});
  store.save(at(1, 0.1));
  store.save(at(2, 0.2));
  const State found = find_checkpoint(folder.path()).checkpoint;
  CHECK(found.real("best_test_loss") == 0.1);
  CheckpointStore next(folder.path(), 2, found.real("best_test_loss"));
  next.save(at(3, 1.5));
  CHECK_FALSE(next.problem().empty());
}

TEST_CASE("if the newest checkpoint is damaged, the one before is used, with a warning") {
  const Folder folder;
  CheckpointStore store(folder.path(), 3, {});
  store.save(at(1, 1));
  store.save(at(2, 1));
  std::filesystem::resize_file(folder.path("checkpoint.tutti"), 100);
  const FoundCheckpoint found = find_checkpoint(folder.path());
  CHECK(found.path == folder.path("checkpoint-1.tutti"));
  CHECK_THAT(found.warning, ContainsSubstring("checkpoint.tutti' is cut short"));
  CHECK_THROWS_WITH(find_checkpoint(folder.path("checkpoint.tutti")), ContainsSubstring("is cut short"));
}

TEST_CASE("a folder without a checkpoint is refused, and the newest run beside it is named") {
  const Folder folder;
  std::filesystem::create_directory(folder.path("new"));
  CHECK_THROWS_WITH(find_checkpoint(folder.path("new")), ContainsSubstring("new' has no checkpoint"));
  CheckpointStore(folder.path("old"), 3, {}).save(at(1, 1));
  CHECK_THROWS_WITH(find_checkpoint(folder.path("new")),
                    ContainsSubstring("has one is '" + folder.path("old")));
}

TEST_CASE("a folder with the model of another run is refused, unless it is continued or overwritten") {
  const Folder folder;
  const std::string run = folder.path("run");
  TrainOptions options{.output_dir = run};
  CHECK_FALSE(RunFolder(options).continues());
  CHECK_NOTHROW(RunFolder(options));  // there is no model yet
  CheckpointStore(run, 3, {}).save(at(1, 1));
  CHECK_THROWS_WITH(RunFolder(options),
                    ContainsSubstring("--resume " + run) && ContainsSubstring("--overwrite"));
  CHECK_THROWS_AS(RunFolder(options, folder.path("other")), InvalidArgument);
  CHECK(RunFolder(options, run).continues());
  options.overwrite = true;
  CHECK_FALSE(RunFolder(options).continues());
}

TEST_CASE("a run that continues from an older checkpoint does not use the folder of the newer ones") {
  const Folder folder;
  const std::string run = folder.path("run");
  CheckpointStore store(run, 3, {});
  store.save(at(1, 1));
  store.save(at(2, 1));
  TrainOptions options{.output_dir = run, .resume = run + "/checkpoint-1.tutti"};
  run_local(1, {}, [&](Communicator& world) {
    const base::SteadyClock clock;
    Reporter silent;
    CHECK_THROWS_WITH(RunFolder(options, read_resumed(world, options, {clock, silent, {}}).value().folder),
                      ContainsSubstring("has the model of another run"));
  });
}

TEST_CASE("in whatever order ranks save after a failure, the highest step stays the newest") {
  std::array<std::uint64_t, 3> steps{4, 6, 7};
  do {
    const Folder folder;
    CheckpointStore store(folder.path(), 3, {});
    store.save(at(5, 1));
    for (const std::uint64_t step : steps) store.rescue(at(step, 1));
    CHECK(read_step(folder.path("checkpoint.tutti")) == 7);
    CHECK(read_step(folder.path("checkpoint-5.tutti")) == 5);
    // Two ranks that rename their files at the same moment may leave the older one under this name.
    std::filesystem::rename(folder.path("checkpoint-5.tutti"), folder.path("checkpoint.tutti"));
    CHECK(find_checkpoint(folder.path()).checkpoint.integer("step") == 7);
  } while (std::ranges::next_permutation(steps).found);
}

TEST_CASE("after a failure, a run replaces the one before it, but never the one after it") {
  const Folder folder;
  CheckpointStore store(folder.path(), 3, {});
  store.save(at(50, 1));
  State later = at(2, 1);
  later.set_integer("run_number", next_run_number(folder.path()));
  store.rescue(later);
  store.rescue(at(60, 1));
  CHECK(names_in(folder.path()) == Names{"checkpoint.tutti", "checkpoint-2.tutti"});
  CHECK(find_checkpoint(folder.path()).checkpoint.integer("step") == 2);
}

TEST_CASE("a model that has diverged is not saved after a failure") {
  const Folder folder;
  const CheckpointStore store(folder.path(), 3, 0.1);
  CHECK_THROWS_WITH(store.rescue(at(2, 0.1, bad)), ContainsSubstring("not finite"));
  CHECK_THROWS_WITH(store.rescue(at(2, 0.1), 5.0), ContainsSubstring("above 10 times"));
  CHECK_FALSE(has_checkpoint(folder.path()));
}

TEST_CASE("the checkpoints of a run that is overwritten are kept until there is a new one") {
  const Folder folder;
  CheckpointStore old(folder.path(), 3, {});
  for (const std::uint64_t step : {10, 20, 30}) old.save(at(step, 1));
  CheckpointStore store(folder.path(), 3, {});
  store.replace_all();
  store.save(at(5, 1, bad));
  CHECK(read_step(folder.path("checkpoint.tutti")) == 30);
  CHECK(read_step(folder.path("checkpoint-10.tutti")) == 10);
  store.save(at(6, 2));
  store.save(at(7, 3));
  CHECK(names_in(folder.path()) == Names{"checkpoint.tutti", "checkpoint-6.tutti", "checkpoint-best.tutti"});
  CHECK(read_step(folder.path("checkpoint-best.tutti")) == 6);
}

TEST_CASE("two runs cannot use a folder at the same time") {
  const Folder folder;
  const TrainOptions options{.output_dir = folder.path("run")};
  const RunFolder first(options);
  CHECK_THROWS_WITH(RunFolder(options), ContainsSubstring("another run writes to"));
}

TEST_CASE("a name that something else has is found before training") {
  const Folder folder;
  std::filesystem::create_directories(folder.path("run/checkpoint.tutti"));
  CHECK_THROWS_WITH(RunFolder({.output_dir = folder.path("run"), .overwrite = true}),
                    ContainsSubstring("checkpoint.tutti") && ContainsSubstring("not a file"));
}
