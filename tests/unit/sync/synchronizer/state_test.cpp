// Tests that saving, resuming and evaluating the averaged model do not change the result of a run.
#include "unit/sync/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;

namespace {

/// Settings whose results do not depend on time.
std::vector<SyncOptions> repeatable_settings() {
  std::vector<SyncOptions> all;
  for (const auto& [method, codec] : std::vector<std::pair<std::string, std::string>>{
           {"bsp", "int4:rounding=stochastic"},
           {"bsp", "powersgd:rank=2"},
           {"local:period=3:warmup=2:outer-momentum=0.5:optimizer-state=reset", ""},
           {"local:period=6:fragments=2:delay=2:outer-momentum=0.5", "int4:rounding=stochastic"},
           {"local:period=4:delay=4", "blocktopk:density=0.2:block=32:values=2bit:decay=0.9"},
           {"local:period=4:fragments=2:warmup=3", "powersgd:rank=2"},
           {"easgd:period=3", "topk:density=0.1"},
           {"selsync:window=2:delta=0.12:payload=gradient", "onebit"},
           {"gossip:wait=on:graph=ring", ""},
           {"async:quorum=3", "onebit"},
           {"sync-switch:switch-at=1", ""},
           {"shadow:max-staleness=0:merge=bmuf", ""}})
    all.push_back({.method = method, .steps = 14, .reducer = {.codec = codec}});
  return all;
}

struct Saved {
  Values w;
  Values velocity;
  State state;
};

Values resume(Communicator& world, const SyncOptions& options, const Saved& saved, std::uint64_t until) {
  Program program(world, options, 0.5F);
  std::ranges::copy(saved.w, program.w.begin());
  std::ranges::copy(saved.velocity, program.velocity.begin());
  program.sync.restore(saved.state);
  program.train(until);
  program.sync.finish();
  return program.w;
}

}  // namespace

TEST_CASE("a run that is saved and evaluated after every step keeps its bits, and so does each resumed one") {
  for (const SyncOptions& options : repeatable_settings()) {
    INFO(options.method << " " << options.reducer.codec);
    const Values expected = trained(3, options, 14, 0.5F).front();
    const auto differences = on_ranks(3, [&](Communicator& world) {
      std::string wrong;
      std::vector<Saved> checkpoints;
      Program program(world, options, 0.5F);
      for (std::uint64_t step = 0; step <= 14; ++step) {
        program.train(step);
        checkpoints.push_back({program.w, program.velocity, program.sync.save(step % 2 == 1)});
        program.sync.use_averaged_model();
        Values first = program.w;
        world.broadcast(first, 0);
        if (first != program.w) wrong += " averaged model";
        program.sync.use_own_model();
      }
      program.sync.finish();
      if (program.w != expected) wrong += " original";
      for (const Saved& saved : checkpoints) {
        if (resume(world, options, saved, 14) != expected)
          wrong += " " + std::to_string(saved.state.integer("step"));
      }
      return wrong;
    });
    CHECK(differences == std::vector<std::string>(3));
  }
}

TEST_CASE("in lockstep, a state can be saved before any gradient, and sends no array", "[slow]") {
  for (SyncOptions options : repeatable_settings()) {
    if (!methods::why_no_replay(methods::make_phases(options.method, 0, 3, 14, 0))
             .starts_with("its results do not"))
      continue;
    INFO(options.method << " " << options.reducer.codec);
    options.steps = 0;
    const Values expected = trained(3, options, 14, 0.5F).front();
    CHECK(on_ranks(3, [&](Communicator& world) {
            Program program(world, options, 0.5F);
            std::size_t wrong = 0;
            while (const auto request = program.sync.next(14)) {
              if (request->wants_gradient) {
                const Saved saved{program.w, program.velocity, program.sync.save()};
                const std::uint64_t bytes = program.sync.statistics().sent_bytes;
                program.sync.save();
                if (program.sync.statistics().sent_bytes > bytes + 64) ++wrong;
                if (resume(world, options, saved, 14) != expected) ++wrong;
              }
              program.answer(*request);
            }
            program.sync.finish();
            return wrong + (program.w != expected ? 1 : 0);
          }) == std::vector<std::size_t>(3));
  }
}

TEST_CASE("momentum is rescaled once at a switch, wherever the run is saved") {
  const SyncOptions options{.method = "sync-switch:switch-at=0.5:optimizer-state=reset", .steps = 4};
  run_local(1, local_options(), [&](Communicator& world) {
    Program program(world, options, 0.5F);
    program.train(2);
    const Saved before{program.w, program.velocity, program.sync.save()};
    const Request first = *program.sync.next(4);
    if (program.velocity != Values(model_size)) throw Error("momentum was not reset");
    program.velocity[0] = 1;  // would be lost by a second reset
    const Saved after{program.w, program.velocity, program.sync.save()};
    program.answer(first);
    program.train(4);
    program.sync.finish();
    if (resume(world, options, after, 4) != program.w) throw Error("momentum was reset twice");
    if (resume(world, options, before, 4)[1] != program.w[1])
      throw Error("momentum was not reset after a restart");
  });
}

TEST_CASE("a state that does not fit is refused on all ranks, and changes nothing") {
  const SyncOptions options{.method = "local:period=4:fragments=2:delay=1", .reducer = {.codec = "int4"}};
  const std::vector<Saved> saved = on_ranks(2, [&](Communicator& world) {
    Program program(world, options, 0.5F);
    program.train(7);
    return Saved{program.w, program.velocity, program.sync.save()};
  });
  const auto refuses = [&](const char* message, const auto& change) {
    const auto errors = on_ranks(2, [&](Communicator& world) {
      Saved own = saved[static_cast<std::size_t>(world.rank())];
      if (world.rank() == 1) change(own);
      Program program(world, options, 0.5F);
      std::ranges::copy(own.w, program.w.begin());
      std::string error;
      try {
        program.sync.restore(own.state);
      } catch (const InvalidArgument& refusal) {
        error = refusal.what();
      }
      program.train(1);
      return error;
    });
    for (const std::string& error : errors)
      CHECK_THAT(error, ContainsSubstring("rank 1") && ContainsSubstring(message));
  };
  refuses("each rank must load its own state", [&](Saved& own) { own.state = saved[0].state; });
  refuses("incomplete", [](Saved& own) { own.state.erase("rank/1/method/fragment/1/exchanges"); });
  refuses("incomplete", [](Saved& own) { own.state.set_array("method/center", Values(model_size)); });
  refuses("is of step 6", [](Saved& own) { own.state.set_integer("step", 6); });
  refuses("has no entry 'step'", [](Saved& own) { own.state = {}; });
  refuses("of another model",
          [](Saved& own) { (own.state = own.state.common()).set_integer("model_hash", 1); });
  refuses("load each rank's own model", [&](Saved& own) { own.w = saved[0].w; });
}

TEST_CASE("an array of a method with a wrong size is refused on all ranks, also without a checksum") {
  for (const char* method :
       {"local:period=6:fragments=2:delay=2:outer-momentum=0.5", "easgd", "selsync", "shadow:merge=bmuf"}) {
    const SyncOptions options{.method = method};
    const std::vector<Saved> saved = on_ranks(3, [&](Communicator& world) {
      Program program(world, options);
      program.train(7);
      return Saved{program.w, program.velocity, program.sync.save()};
    });
    std::size_t arrays = 0;
    for (const auto& entry : saved[1].state.entries()) {
      const std::string& name = entry.first;
      const auto* const array = std::get_if<State::Array>(&entry.second);
      if (array == nullptr || array->shape.empty()) continue;
      INFO(method << ", " << name);
      ++arrays;
      const auto errors = local_errors(3, local_options(), [&](Communicator& world) {
        Saved own = saved[static_cast<std::size_t>(world.rank())];
        own.state.erase("rank/1/checksum");
        if (world.rank() == 1) own.state.set_array(name, Values(array->count() + 1));
        resume(world, options, own, 8);
      });
      for (const std::string& error : errors)
        CHECK_THAT(error, ContainsSubstring("the saved state of the method has") ||
                              ContainsSubstring("expected an array of type"));
    }
    CHECK(arrays > 0);
  }
}

TEST_CASE("a run that gains a codec when it is resumed agrees on a global model first") {
  const std::vector<Saved> saved = on_ranks(2, [&](Communicator& world) {
    Program program(world, {.method = "local"}, 0.5F);
    program.train(5);
    return Saved{program.w, program.velocity, program.sync.save().common()};
  });
  CHECK(has_learned(on_ranks(2, [&](Communicator& world) {
    return resume(world, {.method = "local", .reducer = {.codec = "int8"}},
                  saved[static_cast<std::size_t>(world.rank())], 50);
  })));
}
