// Tests from which rank the model buffers come in each step. tests/torch/like_ddp_test.py compares with DDP.
#include <latch>
#include <map>

#include "support/folder.hpp"
#include "unit/sync/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;

namespace {

constexpr std::uint64_t diary_steps = 32;
constexpr const char* delayed_diary = "local:period=4:fragments=2:delay=2+int4";

/// In each step, a rank writes its signature into that step's entry of a buffer. So the buffer tells which
/// rank each entry has come from. Another buffer counts the steps, and a third is constant.
struct Diary {
  template <class... Ranks>
  Diary(Rank rank, const SyncOptions& options, Ranks&... ranks)
      : signature(static_cast<float>(rank + 1)),
        sync(ranks...,
             {{.name = "w", .values = w},
              {.name = "entries", .values = entries, .role = Role::buffer},
              {.name = "table", .values = table, .role = Role::buffer},
              {.name = "counter", .values = counter, .role = Role::buffer}},
             options) {}

  void train(std::uint64_t until) {
    bool has_data = true;
    while (const auto request = has_data ? sync.next(until) : sync.next_without_data(until)) {
      sync.set_learning_rate(rate);
      if (!request->wants_gradient) {
        for (float& weight : w) weight += 0.01F;
        continue;
      }
      has_data = request->step < end_of_data;
      if (!has_data) continue;
      seen[request->step] = entries;
      std::ranges::fill(sync.gradients(), 1.0F);
      if (request->step < first_entry) continue;
      entries[request->step] = signature;
      ++counter[0];
      if (request->step == divergence) w[0] = entries[request->step] = garbage;
    }
  }

  /// Whether the gradient of each step has seen the entries of `source`, from `first` to `lag` steps before.
  bool has_followed(Rank source, std::uint64_t first, std::uint64_t lag) const {
    for (const auto& [step, values] : seen) {
      for (std::uint64_t entry = first; entry + lag < step; ++entry) {
        if (values[entry] != static_cast<float>(source + 1)) return false;
      }
    }
    return true;
  }

  float signature;
  std::uint64_t first_entry = 0;
  std::uint64_t end_of_data = diary_steps;
  std::uint64_t divergence = diary_steps;
  float garbage = NAN;
  Values w = Values(8, 1);
  Values entries = Values(diary_steps);
  Values table = Values(1000, 7);
  Values counter = Values(1);
  std::map<std::uint64_t, Values> seen;  ///< by step
  Synchronizer sync;
};

void require_of_diary(bool condition, const char* expectation) {
  if (!condition) throw Error(std::string("expected ") + expectation);
}

/// A method, and how many of the latest entries a rank may lack: usually, and after the plan has changed.
struct DiaryMethod {
  const char* name;
  std::uint64_t lag;
  std::uint64_t longest_lag;
};

const std::vector<DiaryMethod> diary_methods{{"bsp", 0, 0},
                                             {"bsp+int8", 0, 0},
                                             {"local:period=4", 3, 3},
                                             {"local:period=4:warmup=3+int8", 3, 3},
                                             {"local:period=4:delay=4", 7, 15},
                                             {delayed_diary, 5, 13}};

}  // namespace

TEST_CASE("all ranks train with the buffers of rank 0, whenever those begin to change") {
  const DiaryMethod method = GENERATE(from_range(diary_methods));
  const std::uint64_t first = GENERATE(0U, 9U);
  const bool uneven_data = GENERATE(false, true);
  CAPTURE(method.name, first, uneven_data);
  run_local(3, local_options(), [&](Communicator& world) {
    Diary diary(world.rank(), {.method = method.name, .uneven_data = uneven_data}, world);
    diary.first_entry = first;
    diary.train(diary_steps);
    require_of_diary(first > 0 || diary.seen[1][0] == 1, "equal buffers after the first step");
    require_of_diary(diary.has_followed(0, first, first == 0 ? method.lag : method.longest_lag),
                     "the entries of rank 0");
    require_of_diary(diary.counter[0] == static_cast<float>(diary_steps - first), "a count of all steps");
  });
}

TEST_CASE("buffers do not come from a rank without data") {
  const DiaryMethod method = GENERATE(from_range(diary_methods));
  const std::uint64_t end = GENERATE(0U, 7U);
  CAPTURE(method.name, end);
  run_local(3, local_options(), [&](Communicator& world) {
    Diary diary(world.rank(), {.method = method.name}, world);
    if (world.rank() == 0) diary.end_of_data = end;
    diary.train(diary_steps);
    // A delayed round of rank 0 may still replace the entries of the steps that it overlaps.
    require_of_diary(diary.has_followed(1, end + method.lag, method.longest_lag), "the entries of rank 1");
    diary.sync.finish();
    require_of_diary(diary.entries.back() == 2, "the final buffers of rank 1");
  });
}

TEST_CASE("buffers come from the fastest rank") {
  const std::string method = GENERATE("local:period=4", "local:period=4:delay=1");
  run_local(3, local_options(), [&](Communicator& world) {
    Diary diary(world.rank(), {.method = method + ":pace=0.5,1,1"}, world);
    diary.train(diary_steps);
    require_of_diary(diary.has_followed(1, 0, 4), "the entries of rank 1");
  });
}

TEST_CASE("no rank trains with the buffers of a diverged replica") {
  const char* const method = GENERATE(as<const char*>(), "local:period=4", delayed_diary);
  const float garbage = GENERATE(NAN, 1e9F);
  const std::uint64_t step = GENERATE(8U, 9U, 10U, 11U);
  CAPTURE(method, garbage, step);
  run_local(3, local_options(), [&](Communicator& world) {
    Diary diary(world.rank(), {.method = method}, world);
    diary.garbage = garbage;
    if (world.rank() == 0) diary.divergence = step;
    diary.train(diary_steps);
    for (const auto& [_, values] : diary.seen)
      require_of_diary(world.rank() == 0 || values[step] <= 3, "no garbage");
    require_of_diary(diary.entries[step] <= 3 && diary.entries[25] == 1, "rank 0 to recover");
  });
}

TEST_CASE("an evaluation and a checkpoint in every step change no buffer") {
  const DiaryMethod method = GENERATE(from_range(diary_methods));
  const std::uint64_t first = GENERATE(0U, 5U);
  CAPTURE(method.name, first);
  run_local(2, local_options(), [&](Communicator& world) {
    Diary straight(world.rank(), {.method = method.name}, world);
    straight.first_entry = first;
    straight.train(diary_steps);
    straight.sync.finish();
    Diary diary(world.rank(), {.method = method.name}, world);
    diary.first_entry = first;
    for (std::uint64_t step = 0; step < diary_steps; ++step) {
      diary.train(step + 1);
      diary.sync.use_averaged_model();
      require_of_diary(step < first || diary.entries[step] == 1, "the common buffers of rank 0");
      diary.sync.use_own_model();
      diary.sync.restore(State::decode(diary.sync.save().encode()));
    }
    require_of_diary(diary.seen == straight.seen, "the buffers of the undisturbed run");
  });
}

TEST_CASE("every method ends with the buffers of one replica") {
  for (const SyncOptions& options : all_settings(12)) {
    CAPTURE(options.method, options.reducer.codec);
    run_local(2, local_options(), [&](Communicator& world) {
      Diary diary(world.rank(), options, world);
      diary.train(12);
      diary.entries.back() = diary.signature;
      diary.sync.finish();
      const Values all = world.allgather_value(diary.entries.back());
      require_of_diary(all == Values{1, 1} || all == Values{2, 2}, "no mean of buffers");
    });
  }
}

TEST_CASE("a delayed exchange of buffers waits for no rank before it is due") {
  std::latch is_ahead(1);
  run_local(2, local_options(), [&](Communicator& world) {
    Diary diary(world.rank(), {.method = "local:period=4:delay=3"}, world);
    while (const auto request = diary.sync.next(16)) {
      if (!request->wants_gradient) continue;
      diary.entries[request->step] = diary.signature;
      if (world.rank() == 0 && request->step == 7) is_ahead.wait();
      if (world.rank() == 1 && request->step == 10) is_ahead.count_down();
    }
    require_of_diary(diary.entries[11] == 1, "the entries of rank 0");
  });
}

TEST_CASE("the ranks of sites train with the same buffers, also after the site of their source has died") {
  const DiaryMethod method = GENERATE(from_range(diary_methods));
  CAPTURE(method.name);
  const Folder folder;
  run_local(6, local_options(), [&](Communicator& world) {
    Communicator site = world.split(world.rank() / 2, world.rank());
    Membership members(open_store(folder.path("store")), {.expected_ranks = 3});
    Diary diary(0, {.method = method.name}, members, site);
    diary.sync.next(0);
    diary.signature = static_cast<float>(2 * members.rank() + site.rank() + 1);
    const bool dies = members.rank() == 0;
    diary.train(10);
    require_of_diary(diary.has_followed(0, 0, method.lag), "the entries of the first rank");
    world.barrier();
    if (dies) return;
    diary.train(20);
    diary.signature = static_cast<float>(2 * members.rank() + site.rank() + 1);
    diary.train(diary_steps);
    require_of_diary(diary.has_followed(0, 20, method.lag), "the entries of the new first rank");
    diary.sync.finish();
    require_of_diary(diary.entries.back() == 1, "the final buffers of the first rank");
  });
}

TEST_CASE("a change of members makes buffers equal, since it may have cancelled their exchange") {
  const char* const method = GENERATE(as<const char*>(), "bsp", "local:period=4:delay=2");
  CAPTURE(method);
  const Folder folder;
  Values found(2);
  run_local(3, local_options(), [&](Communicator& world) {
    Membership members(open_store(folder.path("store")), {.expected_ranks = 3});
    Diary diary(world.rank(), {.method = method}, members);
    diary.train(2);
    world.barrier();
    if (world.rank() == 2) return;
    diary.table[0] = diary.signature;
    while (members.size() == 3) diary.sync.next();
    found[static_cast<std::size_t>(world.rank())] = diary.table[0];
    diary.train(12);
    diary.sync.finish();
  });
  CHECK((found == Values{1, 1} || found == Values{2, 2}));
}

TEST_CASE("a rank keeps its own buffers until its optimizer step, and old statistics do not count") {
  const std::string method = GENERATE("bsp", "local:period=1");
  const bool is_site = GENERATE(false, true);
  const Folder folder;
  run_local(2, local_options(), [&](Communicator& world) {
    Values w(1);
    Values tokens(1);
    Values mean(1);
    const std::vector<Synchronizer::Tensor> tensors{
        {.name = "w", .values = w},
        {.name = "tokens", .values = tokens, .role = Role::buffer},
        {.name = "mean", .values = mean, .role = Role::statistic}};
    Membership members(open_store(folder.path("store")));
    Synchronizer sync = is_site ? Synchronizer(members, world, tensors, {.method = method})
                                : Synchronizer(world, tensors, {.method = method});
    const auto own = static_cast<float>(world.rank() + 1);
    for (int step = 1; step <= (world.rank() == 0 ? 5 : 30); ++step) {
      sync.next();
      tokens[0] = own;
      mean[0] = static_cast<float>(step);
      sync.next();
      require_of_diary(tokens[0] == own, "the rank's own count");
    }
    while (sync.next_without_data()) {
    }
    sync.finish();
    require_of_diary(mean[0] == 30, "the statistics of the last step");
  });
}
