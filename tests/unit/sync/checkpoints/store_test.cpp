#include "checkpoints/store.hpp"

#include <algorithm>
#include <array>
#include <chrono>
#include <filesystem>
#include <set>

#include "checkpoints/lock.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "support/skip.hpp"
#include "tutti/error.hpp"
#include "unit/sync/checkpoints/files.hpp"

namespace tutti::checkpoints::test {
namespace {

std::set<std::uint64_t> distinct_steps_in(const std::string& folder) {
  std::set<std::uint64_t> steps;
  for (const auto& [name, step] : steps_in(folder)) steps.insert(step);
  return steps;
}

/// Makes each write fail as a full disk does, after the store has begun it.
const base::StreamedArrays no_room{.read = [](const base::ByteWriter&) { throw SystemError("no space"); }};

}  // namespace

TEST_CASE("a store keeps the newest checkpoints, whatever the times of their files") {
  const Writers writers = GENERATE(Writers::one_job, Writers::lock_holder, Writers::several);
  const Folder folder;
  Store first = store_in(folder.path(), writers, 3);
  for (const std::uint64_t step : {8, 9, 10, 11}) first.write(checkpoint_at(step));
  CHECK(distinct_steps_in(folder.path()) == std::set<std::uint64_t>{9, 10, 11});
  const auto oldest = path_of_step(folder.path(), 9);
  last_write_time(oldest, last_write_time(oldest) + std::chrono::hours(1));  // as after a copy
  store_in(folder.path(), writers, 3).write(checkpoint_at(12));
  CHECK(distinct_steps_in(folder.path()) == std::set<std::uint64_t>{10, 11, 12});
  CHECK(steps_in(folder.path()).at("checkpoint.tutti") == 12);
}

TEST_CASE("a full disk costs no checkpoint that the user has asked to keep, and at most the spare") {
  const Writers writers = GENERATE(Writers::one_job, Writers::lock_holder, Writers::several);
  const auto keep = GENERATE(std::optional<std::size_t>(), std::optional<std::size_t>(2));
  const Folder folder;
  Store store = store_in(folder.path(), writers, keep);
  for (const std::uint64_t step : {1, 2}) store.write(checkpoint_at(step));
  CHECK_THROWS_AS(store.write(checkpoint_at(3), no_room), SystemError);
  CHECK(distinct_steps_in(folder.path()) ==
        (keep ? std::set<std::uint64_t>{1, 2} : std::set<std::uint64_t>{2}));
  store.write(checkpoint_at(4));
  CHECK(distinct_steps_in(folder.path()) == std::set<std::uint64_t>{2, 4});
}

TEST_CASE("no checkpoint of another run is deleted, even if this run needs its name") {
  const Writers writers = GENERATE(Writers::one_job, Writers::lock_holder, Writers::several);
  const std::uint64_t id = GENERATE(0, 1);
  const Label earlier{.position = {.run_number = 1}, .run_id = 5 * id};
  const Label later{.position = {.run_number = 2}, .run_id = 6 * id};
  const Folder folder;
  Store theirs = store_in(folder.path(), writers, 9);
  for (const std::uint64_t step : {1, 2, 3}) theirs.write(checkpoint_at(step, earlier));
  theirs.link_newest_as(best_name);
  Store ours = store_in(folder.path(), writers, 2);
  CHECK(ours.has_other_run(later));
  for (const std::uint64_t step : {1, 2, 3, 4, 5}) {
    ours.write(checkpoint_at(step, later));
    ours.link_newest_as(best_name);
  }
  std::set<std::uint64_t> preserved;
  for (const auto& [name, step] : steps_in(folder.path())) {
    if (read_label(folder.path(name)).value().is_same_run(earlier)) preserved.insert(step);
  }
  CHECK(preserved == std::set<std::uint64_t>{1, 2, 3});
  CHECK(search(folder.path(), check_version).found.value().checkpoint.integer("step") == 5);
}

TEST_CASE("a run that overwrites deletes earlier runs after its first checkpoint, but never a later run") {
  const bool is_after_failure = GENERATE(false, true);
  const Folder folder;
  const Label earlier{.position = {.run_number = 1}, .overwrites = true};
  const Label later{.position = {.run_number = 2}, .overwrites = true};
  Store replaced = store_in(folder.path(), Writers::lock_holder, 3);
  for (const std::uint64_t step : {10, 20, 30}) replaced.write(checkpoint_at(step, earlier));
  Store store = store_in(folder.path(), Writers::lock_holder, 3);
  CHECK_THROWS_AS(store.write(checkpoint_at(1, later), no_room), SystemError);
  CHECK(distinct_steps_in(folder.path()) == std::set<std::uint64_t>{10, 20, 30});
  if (is_after_failure)
    store.write_unless_newer(checkpoint_at(2, later));
  else
    store.write(checkpoint_at(2, later));
  replaced.write_unless_newer(checkpoint_at(60, earlier));
  CHECK(distinct_steps_in(folder.path()) == std::set<std::uint64_t>{2});
}

TEST_CASE("a writer that wakes up with an old step does not hide newer checkpoints") {
  const Folder folder;
  Store frozen = store_in(folder.path(), Writers::several, 1);
  Store present = store_in(folder.path(), Writers::several, 1);
  present.write(checkpoint_at(20));
  present.write(checkpoint_at(30));
  CHECK(frozen.write(checkpoint_at(10)) == path_of_step(folder.path(), 10));
  CHECK(steps_in(folder.path()).at("checkpoint.tutti") == 30);
  // It may also have been frozen just before it gave its file the name of the newest.
  std::filesystem::rename(folder.path("checkpoint-10.tutti"), folder.path("checkpoint.tutti"));
  CHECK(search(folder.path(), check_version).found.value().checkpoint.integer("step") == 30);
}

TEST_CASE("in whatever order ranks save after a failure, the highest step stays the newest") {
  std::array<std::uint64_t, 3> steps{4, 6, 7};
  do {
    const Folder folder;
    store_in(folder.path(), Writers::lock_holder, 3).write(checkpoint_at(5));
    for (const std::uint64_t step : steps)
      store_in(folder.path(), Writers::lock_holder, 3).write_unless_newer(checkpoint_at(step));
    CHECK(steps_in(folder.path()).at("checkpoint.tutti") == 7);
    CHECK(steps_in(folder.path()).at("checkpoint-5.tutti") == 5);
  } while (std::ranges::next_permutation(steps).found);
}

TEST_CASE("a job writes neither to a locked directory nor over the checkpoint of another job") {
  const Folder folder;
  Store store = store_in(folder.path(), Writers::one_job);
  store.write(checkpoint_at(1));
  store_in(folder.path(), Writers::one_job).write(checkpoint_at(2));
  CHECK_THROWS_WITH(store.write(checkpoint_at(3)), ContainsSubstring("another job has written"));
  skip_in_real_time();
  const Lock lock(folder.path(), Lock::Mode::exclusive, Seconds(0));
  CHECK_THROWS_WITH(store_in(folder.path(), Writers::one_job).write(checkpoint_at(3)),
                    ContainsSubstring("another run writes"));
}

}  // namespace tutti::checkpoints::test
