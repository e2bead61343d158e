// Tests checkpoint() and resume(). tests/c_api/trainer_test.py kills processes and fills their disk.
#include <filesystem>
#include <map>
#include <numeric>

#include "base/file.hpp"
#include "support/folder.hpp"
#include "unit/sync/synchronizer/trainer.hpp"

namespace tutti::toy {
namespace {

namespace fs = std::filesystem;

State state_with(Rank rank) {
  State state;
  state.set_integer("position", static_cast<std::uint64_t>(rank) + 100);
  return state;
}

/// Resumes if possible, and saves after each of the steps.
void save_after(const std::string& directory, Rank ranks, const std::string& method,
                std::initializer_list<std::uint64_t> steps) {
  run_local(ranks, local_options(), [&](Communicator& world) {
    Trainer trainer(world, {.method = method});
    trainer.sync.resume(directory);
    for (const std::uint64_t step : steps)
      trainer.train(step).sync.checkpoint(directory, state_with(world.rank()));
    trainer.finish();
  });
}

std::map<std::string, std::string> files_in(const std::string& directory) {
  std::map<std::string, std::string> files;
  for (const auto& entry : fs::directory_iterator(directory)) {
    if (entry.path().extension() == ".tutti") files[entry.path().filename()] = *base::map_file(entry.path());
  }
  return files;
}

}  // namespace

TEST_CASE("every method continues from a checkpoint, bit for bit unless it depends on time") {
  for (const SyncOptions& options : all_settings(30)) {
    INFO(options.method << " " << options.reducer.codec);
    const Folder folder;
    run_local(3, local_options(), [&](Communicator& world) {
      Program first(world, options, 0.5F);
      CHECK_FALSE(first.sync.resume(folder.path("new/run")));
      first.train(13);
      first.sync.checkpoint(folder.path("new/run"), state_with(world.rank()));
      const std::pair saved(first.w, first.velocity);
      first.train(30);
      first.sync.finish();

      Program second(world, options, 0.5F);
      CHECK(second.sync.resume(folder.path("new/run")).value().integer("position") == 100U + world.rank());
      CHECK(second.sync.step() == 13);
      if (second.sync.traits().is_lockstep) CHECK(std::pair(second.w, second.velocity) == saved);
      second.train(30);
      second.sync.finish();
      if (!second.sync.depends_on_time()) CHECK(second.w == first.w);
    });
  }
}

TEST_CASE("a loop can evaluate and save at its top, and leave with break") {
  for (const SyncOptions& options : all_settings(30)) {
    const std::vector phases = phases_of(options.method);
    if (!std::ranges::all_of(phases, &methods::Phase::is_lockstep) ||
        std::ranges::any_of(phases, &methods::Phase::skips_steps))
      continue;
    INFO(options.method << " " << options.reducer.codec);
    const Folder folder;
    run_local(3, local_options(), [&](Communicator& world) {
      const Values straight = Trainer(world, options).train(30).finish();
      Trainer first(world, options);
      while (const auto step = first.sync.begin(30)) {
        if (step->step == 19) break;
        if (step->step % 3 == 0) {
          first.sync.use_averaged_model();
          Values of_rank_0 = first.w;
          world.broadcast(of_rank_0, 0);
          CHECK(first.w == of_rank_0);
          first.sync.use_own_model();
        }
        if (step->step == 7) first.sync.checkpoint(folder.path());
        first.backward(*step);
        first.update(first.sync.reduce().value());
      }
      first.sync.checkpoint(folder.path());
      const Values continued = first.train(30).finish();
      Trainer second(world, options);
      second.sync.resume(folder.path());
      CHECK(second.sync.step() == 19);
      const Values resumed = second.train(30).finish();
      if (!second.sync.depends_on_time()) CHECK((continued == straight && resumed == straight));
    });
  }
}

TEST_CASE("a resumed run may write to all of its directories, also after it has gone back") {
  const Folder folder;
  const auto resume_and_save = [&](const std::string& from, std::uint64_t step, const std::string& to) {
    return on_ranks(2,
                    [&](Communicator& world) {
                      Trainer trainer(world, {});
                      trainer.sync.resume(folder.path(from));
                      const std::uint64_t resumed = trainer.sync.step();
                      trainer.train(step).sync.checkpoint(folder.path(to));
                      trainer.finish();
                      return resumed;
                    })
        .front();
  };
  CHECK(resume_and_save("last", 4, "last") == 0);
  CHECK(resume_and_save("last", 9, "best") == 4);
  CHECK(resume_and_save("last", 6, "best") == 4);
  CHECK(resume_and_save("best", 20, "last") == 6);
  CHECK(resume_and_save("last/checkpoint-4.tutti", 5, "last") == 4);
  CHECK(resume_and_save("last", 7, "last") == 5);
  CHECK_THROWS_WITH(resume_and_save("last/checkpoint-3.tutti", 5, "new"),
                    ContainsSubstring("does not exist"));
  CHECK_THROWS_WITH(resume_and_save("new", 5, "last"), ContainsSubstring("has checkpoints of another run"));
}

TEST_CASE("another number of ranks or another method begins at the mean of the replicas") {
  const Folder folder;
  const auto replicas = on_ranks(4, [&](Communicator& world) {
    Trainer trainer(world, {.method = "local:period=8"});
    for (int step = 0; step < 13; ++step) trainer.take_step();
    trainer.sync.checkpoint(folder.path(), state_with(world.rank()));
    const std::pair own(trainer.w, trainer.velocity);
    trainer.finish();
    return own;
  });
  Values mean(model_size);
  for (std::size_t i = 0; i < model_size; ++i) {
    for (const auto& [w, velocity] : replicas) mean[i] += w[i] / 4;
  }
  REQUIRE(largest_difference(mean, replicas[0].first) > 1e-3F);

  const auto [ranks, method] =
      GENERATE(table<Rank, std::string>({{1, "local:period=8"},
                                         {3, "local:period=8"},
                                         {5, "local:period=8"},
                                         {4, "bsp+int4"},
                                         {4, "auto"},
                                         {4, "local:period=6:fragments=2:delay=1+int4"}}));
  CHECK(has_learned(on_ranks(ranks, [&, other = method](Communicator& world) {
    Trainer trainer(world, {.method = other});
    CHECK(trainer.sync.resume(folder.path()).value().integer("position") ==
          state_with(world.rank() < 4 ? world.rank() : 0).integer("position"));
    CHECK(largest_difference(trainer.w, mean) < 1e-6F);
    CHECK(trainer.velocity == replicas[0].second);
    CHECK(trainer.last_batch[0] == 12 + 1.5F);
    CHECK(trainer.sync.step() == 13);
    return trainer.train(30).finish();
  })));
}

TEST_CASE("a checkpoint of bsp has the model only once, in the type of the program") {
  const Folder folder;
  run_local(3, local_options(), [&](Communicator& world) {
    std::vector<bfloat16> w(50'000, bfloat16{0x3F80});
    Synchronizer sync(world, {{.name = "w", .values = w}});
    sync.checkpoint(folder.path());
    std::ranges::fill(w, bfloat16{0});
    REQUIRE(sync.resume(folder.path()));
    CHECK(w.back().bits == 0x3F80);
    sync.finish();
  });
  CHECK(State::load(folder.path("checkpoint.tutti")).array<bfloat16>("model/w").size() == 50'000);
  CHECK(fs::file_size(folder.path("checkpoint.tutti")) < 104'000);
}

TEST_CASE("a damaged checkpoint gives way to the previous one") {
  const Folder folder;
  save_after(folder.path(), 2, "local:period=4", {3, 6, 9});
  REQUIRE(files_in(folder.path()).size() == 2);
  fs::resize_file(folder.path("checkpoint.tutti"), GENERATE(0, 100, 5000));
  run_local(2, local_options(), [&](Communicator& world) {
    Trainer trainer(world, {.method = "local:period=4"});
    trainer.sync.resume(folder.path());
    CHECK(trainer.sync.step() == 6);
    trainer.train(8).sync.checkpoint(folder.path());
    trainer.finish();
  });
  CHECK(State::load(folder.path("checkpoint.tutti")).integer("step") == 8);
}

TEST_CASE("a directory that cannot be resumed gives an error on all ranks, and stays as it is") {
  const Folder folder;
  save_after(folder.path(), 2, "bsp", {3, 6});
  std::string message;
  Values other(7);
  bool has_other_model = false;
  SECTION("all files are damaged") {
    for (const auto& [name, bytes] : files_in(folder.path()))
      fs::resize_file(folder.path(name), bytes.size() - 1);
    message = "no other checkpoint in";
  }
  SECTION("another model") {
    has_other_model = true;
    message = "it has a parameter 'matrix' of 192 elements where this Synchronizer has a parameter 'w' of 7";
  }
  SECTION("another program") {
    fs::remove(folder.path("checkpoint-3.tutti"));
    state_with(0).save(folder.path("checkpoint.tutti"));
    message = "was not written by Synchronizer::checkpoint()";
  }
  const auto before = files_in(folder.path());
  run_local(3, local_options(), [&](Communicator& world) {
    Trainer trainer(world, {});
    Synchronizer with_other_model(world, {{.name = "w", .values = other}});
    Synchronizer& sync = has_other_model ? with_other_model : trainer.sync;
    CHECK_THROWS_WITH(sync.resume(folder.path()), ContainsSubstring(message));
    CHECK_THROWS_WITH(sync.checkpoint(folder.path()), ContainsSubstring("has checkpoints of another run"));
  });
  CHECK(files_in(folder.path()) == before);
}

TEST_CASE("a job does not replace the checkpoint that another job has written meanwhile") {
  const Folder folder;
  run_local(1, local_options(), [&](Communicator& world) {
    Trainer trainer(world, {});
    trainer.train(2).sync.checkpoint(folder.path());
    save_after(folder.path(), 1, "bsp", {50});
    CHECK_THROWS_WITH(trainer.train(4).sync.checkpoint(folder.path("")),
                      ContainsSubstring("another job has written"));
  });
}

TEST_CASE("training goes on after a checkpoint could not be written") {
  const Folder folder;
  const std::string file = folder.write("file", "");
  const auto train = [&](bool saves) {
    return on_ranks(2, [&](Communicator& world) {
      Trainer trainer(world, {.method = "local:period=4+int4"});
      trainer.train(6);
      if (saves) CHECK_THROWS_AS(trainer.sync.checkpoint(file + "/run"), SystemError);
      return trainer.train(12).finish();
    });
  };
  CHECK(train(true) == train(false));
}

TEST_CASE("nodes without a shared directory resume from any of them, and never start over") {
  const Folder folder;
  // Each letter is a node with one rank. Returns the step at which they have resumed.
  const auto run_on = [&](std::string_view nodes, std::uint64_t until) {
    LocalOptions options = local_options();
    for (std::size_t i = 0; i < nodes.size(); ++i) options.nodes.push_back(static_cast<std::int32_t>(i));
    std::uint64_t resumed = 0;
    run_local(static_cast<Rank>(nodes.size()), options, [&](Communicator& world) {
      const std::string directory = folder.path({nodes[static_cast<std::size_t>(world.rank())]});
      Trainer trainer(world, {.method = "local:period=4"});
      trainer.sync.resume(directory);
      if (world.rank() == 0) resumed = trainer.sync.step();
      trainer.train(until).sync.checkpoint(directory);
      trainer.finish();
    });
    return resumed;
  };
  CHECK(run_on("abc", 5) == 0);
  CHECK(run_on("bca", 9) == 5);
  CHECK_THROWS_WITH(run_on("cd", 11), ContainsSubstring("is that of step 9 on the node"));
  CHECK_THROWS_WITH(run_on("ac", 11), ContainsSubstring("is that of step 9 on the node"));
  CHECK(run_on("ab", 11) == 9);
  CHECK(run_on("a", 12) == 11);
}

TEST_CASE("a worker whose directory points to another node needs that step from the run that it joins") {
  const Folder folder;
  LocalOptions two_nodes = local_options();
  two_nodes.nodes = {0, 1};
  run_local(2, two_nodes, [&](Communicator& world) {
    Trainer trainer(world, {});
    trainer.train(5).sync.checkpoint(folder.path(world.rank() == 0 ? "a" : "b"));
    trainer.finish();
  });
  SECTION("a site without that node is refused on all its ranks") {
    run_local(2, local_options(), [&](Communicator& site) {
      Membership members(open_store(folder.path("store")));
      Trainer trainer(members, site, {});
      trainer.sync.resume(folder.path(site.rank() == 0 ? "c" : "b"));
      CHECK_THROWS_WITH(trainer.sync.begin(), ContainsSubstring("is that of step 5 on the node"));
    });
  }
  SECTION("another worker supplies the model") {
    run_local(2, local_options(), [&](Communicator& world) {
      Membership members(open_store(folder.path("store")), {.min_ranks = 2});
      Trainer trainer(members, {});
      trainer.sync.resume(folder.path(world.rank() == 0 ? "a" : "b"));
      CHECK(trainer.sync.begin().value().step == 5);
      world.barrier();
    });
  }
}

TEST_CASE("an elastic run continues from a fixed job, from its own checkpoint, and in a fixed job") {
  const Folder folder;
  const SyncOptions options{.method = GENERATE("bsp", "local:period=4+int4"), .steps = 100};
  save_after(folder.path("run"), 2, options.method, {6});
  Values saved;
  // The site changes its size between the two stints.
  for (const Rank ranks : {2, 3}) {
    run_local(ranks, local_options(), [&](Communicator& site) {
      Membership members(open_store(folder.path("store")));
      Trainer trainer(members, site, options);
      trainer.sync.resume(folder.path("run"));
      CHECK(trainer.sync.step() == (ranks == 2 ? 6 : 13));
      if (ranks == 3) CHECK(trainer.w == saved);
      for (int step = 0; step < 7; ++step) trainer.take_step();
      REQUIRE(trainer.sync.begin());
      trainer.sync.use_averaged_model();
      trainer.sync.use_own_model();
      trainer.sync.checkpoint(folder.path("run"));
      CHECK_THROWS_WITH(trainer.sync.resume(folder.path("run")), ContainsSubstring("before the first step"));
      if (site.rank() == 0) saved = trainer.w;
      trainer.sync.leave();
    });
  }
  CHECK(has_learned(on_ranks(2, [&](Communicator& world) {
    Trainer trainer(world, options);
    trainer.sync.resume(folder.path("run"));
    CHECK((trainer.sync.step() == 20 && trainer.w == saved));
    return trainer.train(30).finish();
  })));

  Membership strangers(open_store(folder.path("other store")));
  Trainer stranger(strangers, options);
  CHECK_THROWS_WITH(stranger.sync.checkpoint(folder.path("run")),
                    ContainsSubstring("has not called resume()"));
  stranger.sync.resume(folder.path("other run"));
  CHECK_THROWS_WITH(stranger.train(50).sync.checkpoint(folder.path("run")),
                    ContainsSubstring("has checkpoints of another run"));
}

TEST_CASE("a checkpoint before a member has joined does not block the later ones") {
  const Rank ranks = GENERATE(1, 2);
  const bool leaves_in_wait = GENERATE(false, true);
  const Folder folder;
  const SyncOptions options{.method = "local:period=4", .steps = 100};
  run_local(ranks, local_options(), [&](Communicator& site) {
    std::optional<Membership> members;
    std::optional<Trainer> trainer;
    members.emplace(open_store(folder.path("store")),
                    MembershipOptions{.min_ranks = 2, .on_wait = [&](bool) { trainer->sync.leave(); }});
    trainer.emplace(*members, site, options);
    trainer->sync.resume(folder.path("run"));
    if (leaves_in_wait) CHECK_FALSE(trainer->sync.begin());
    trainer->sync.checkpoint(folder.path("run"));
  });
  for (const std::uint64_t first_step : {0U, 8U}) {
    run_local(ranks, local_options(), [&](Communicator& site) {
      Membership members(open_store(folder.path("store")));
      Trainer trainer(members, site, options);
      trainer.sync.resume(folder.path("run"));
      CHECK(trainer.sync.step() == first_step);
      trainer.train(first_step + 8).sync.checkpoint(folder.path("run"));
      trainer.sync.leave();
    });
  }
}

TEST_CASE("resume() restores large tensors of mixed types, and reports a callback that fails on one rank") {
  const Folder folder;
  const bool fails = GENERATE(false, true);
  run_local(3, local_options(), [&](Communicator& world) {
    // The half tensors have odd lengths, and the first wide one is longer than a chunk of the broadcast.
    std::vector<bfloat16> odd(3);
    Values wide(1'100'001);
    std::vector<bfloat16> half(700'001);
    Values own(5);
    Values hidden(7);
    bool may_write = true;
    SyncOptions options{.method = "bsp"};
    options.hooks.read = [&](std::size_t, std::size_t offset, std::span<float> to) {
      std::ranges::copy(std::span(hidden).subspan(offset, to.size()), to.begin());
    };
    options.hooks.write = [&](std::size_t, std::size_t offset, std::span<const float> from) {
      if (!may_write) throw InvalidArgument("the tensor is locked");
      std::ranges::copy(from, std::span(hidden).subspan(offset).begin());
    };
    const std::vector<Synchronizer::Tensor> tensors{
        {.name = "odd", .values = odd},
        {.name = "hidden", .count = hidden.size()},
        {.name = "wide", .values = wide},
        {.name = "half", .values = half},
        {.name = "own", .values = own, .role = Synchronizer::Role::momentum}};
    const auto fill = [&](float first) {
      for (Values* const values : {&wide, &hidden}) std::iota(values->begin(), values->end(), first);
      for (auto* const values : {&odd, &half}) {
        for (std::size_t i = 0; i < values->size(); ++i)
          (*values)[i].bits = static_cast<std::uint16_t>(i % 9973 + static_cast<std::size_t>(first));
      }
      std::ranges::fill(own, first + static_cast<float>(world.rank()));
    };
    const auto contents = [&] {
      std::string bytes;
      for (const auto part :
           {std::as_bytes(std::span(odd)), std::as_bytes(std::span(wide)), std::as_bytes(std::span(half)),
            std::as_bytes(std::span(own)), std::as_bytes(std::span(hidden))})
        bytes.append(reinterpret_cast<const char*>(part.data()), part.size());
      return bytes;
    };
    fill(1000);
    Synchronizer first(world, tensors, options);
    fill(1000);
    first.checkpoint(folder.path());
    const std::string saved = contents();
    first.finish();

    fill(2000);
    Synchronizer second(world, tensors, options);
    may_write = !fails || world.rank() != 1;
    if (fails) {
      CHECK_THROWS_WITH(second.resume(folder.path()), ContainsSubstring("the tensor is locked"));
      return;
    }
    second.resume(folder.path());
    CHECK((contents() == saved));
    second.finish();
  });
}

}  // namespace tutti::toy
