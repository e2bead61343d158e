// What every method promises to a program.
#include <fmt/format.h>

#include <array>
#include <latch>

#include "support/codecs.hpp"
#include "unit/sync/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;

TEST_CASE("in its neutral setting, every method has the bits of bsp") {
  REQUIRE(!offered_methods().empty());
  for (const Op op : {Op::average, Op::sum}) {
    for (const Rank ranks : {1, 2, 3}) {
      const auto model_of = [&](const std::string& method) {
        const auto models = trained(ranks, {.method = method, .steps = 12, .reducer = {.op = op}}, 12, 0.5F);
        CHECK(all_equal(models));
        return models.front();
      };
      const Values by_gradients = model_of("bsp");
      const Values by_parameters = model_of("bsp:payload=parameters");
      CHECK(largest_difference(by_gradients, by_parameters) < 1e-5F);
      for (const methods::Method& method : offered_methods()) {
        const std::string text = methods::neutral_spec(method, ranks);
        INFO(text << " on " << ranks << " ranks, " << name_of(op));
        const methods::Phase phase = methods::make_phases(text, 0, ranks, 12, 0).front();
        if (phase.sends_deltas(false))  // g + mean(x - g) rounds differently from mean(x)
          CHECK(largest_difference(model_of(text), by_parameters) < 1e-6F);
        else
          CHECK(model_of(text) == (phase.adds_gradients() ? by_gradients : by_parameters));
      }
    }
  }
}

TEST_CASE("every method learns, stops where it is told to, and goes on beyond the planned steps") {
  for (SyncOptions options : all_settings(60)) {
    for (const bool uneven_data : {true, false}) {
      INFO(options.method << " " << options.reducer.codec << ", uneven data " << uneven_data);
      options.uneven_data = uneven_data;
      CHECK(has_learned(on_ranks(3, [&](Communicator& world) {
        Program program(world, options);
        for (const std::uint64_t until : {1, 1, 23, 100}) {
          program.train(until);
          if (program.sync.step() != until || program.sync.is_stopped())
            throw Error("it ended at another step");
          world.barrier();  // collectives of the program are safe here
        }
        program.sync.finish();
        return program.w;
      })));
    }
  }
}

TEST_CASE("ranks may run out of data in different steps, with every method, again and again", "[slow]") {
  for (const SyncOptions& options : all_settings(100)) {
    INFO(options.method << " " << options.reducer.codec);
    CHECK(has_learned(on_ranks(3, [&](Communicator& world) {
      Program program(world, options);
      const auto own = static_cast<std::size_t>(world.rank());
      const auto require_same_step = [&] {
        std::uint64_t first = program.sync.step();
        world.broadcast(first, 0);
        if (first != program.sync.step()) throw Error("ranks have met at different steps");
      };
      for (const std::size_t batches :
           {std::array<std::size_t, 3>{37, 59, 58}[own], own == 1 ? std::size_t{0} : 40}) {
        program.train_batches(batches);
        require_same_step();
      }
      // The ranks with data reach `until` while one has none.
      const std::uint64_t until = program.sync.step() + 30;
      program.train_batches(own == 0 ? 3 : 1000, until);
      if (program.sync.step() != until) throw Error("the run has not reached `until`");
      program.train_batches(own * 60);
      require_same_step();
      program.sync.finish();
      return program.w;
    })));
  }
}

TEST_CASE("finish() is enough for uneven data if only parameters are exchanged") {
  for (const char* method :
       {"local", "local:fragments=2:delay=3", "shadow", "gossip", "param-exchange", "registry"}) {
    INFO(method);
    CHECK(has_learned(on_ranks(3, [&](Communicator& world) {
      Program program(world, {.method = method});
      while (program.updates < 90 + 11 * static_cast<std::size_t>(world.rank()))
        program.answer(*program.sync.next());
      program.sync.finish();
      return program.w;
    })));
  }
}

TEST_CASE("one rank stops a run without an end, with every method, and the run can go on", "[slow]") {
  for (SyncOptions options : all_settings(1000)) {
    for (const bool uneven_data : {true, false}) {
      // Without announcements, gossip has no collective that could carry the request.
      if (!uneven_data && options.method.starts_with("gossip:wait=on")) continue;
      INFO(options.method << " " << options.reducer.codec << ", uneven data " << uneven_data);
      options.uneven_data = uneven_data;
      const auto steps = on_ranks(3, [&](Communicator& world) {
        Program program(world, options);
        while (const auto request = program.sync.next()) {
          program.answer(*request);
          if (world.rank() == 2 && program.updates == 5) program.sync.request_stop();
        }
        if (!program.sync.is_stopped()) throw Error("the run has ended without a stop");
        const std::uint64_t step = program.sync.step();
        program.train(step + 10);
        if (program.sync.step() != step + 10) throw Error("the run has stopped twice");
        program.sync.finish();
        return step;
      });
      CHECK(std::ranges::count(steps, steps.front()) == 3);
    }
  }
}

TEST_CASE("a rank without data stops with the others") {
  for (const SyncOptions& options : all_settings(1000)) {
    INFO(options.method << " " << options.reducer.codec);
    CHECK(all_equal(on_ranks(2, [&](Communicator& world) {
      Program program(world, options);
      if (world.rank() == 0) program.train_batches(2);
      while (const auto request = world.rank() == 0 ? std::nullopt : program.sync.next()) {
        program.answer(*request);
        if (program.gradients == 20) program.sync.request_stop();
      }
      if (!program.sync.is_stopped()) throw Error("the run has ended without a stop");
      program.sync.finish();
      return program.w;
    })));
  }
}

TEST_CASE("a rank that fails is named by the others, with every method") {
  const Rank failing = GENERATE(0, 1);  // rank 0 has further duties in some methods
  for (const SyncOptions& options : all_settings(1000)) {
    INFO(options.method << " " << options.reducer.codec << ", rank " << failing << " fails");
    const auto errors = local_errors(3, local_options(), [&](Communicator& world) {
      Program program(world, options);
      while (const auto request = program.sync.next()) {
        program.answer(*request);
        if (world.rank() == failing && program.updates == 3) throw Error("the program has failed");
      }
    });
    CHECK_THAT(errors[1 - failing], ContainsSubstring(fmt::format("rank {}", failing)));
    CHECK(errors[2] != "");
    CHECK_THAT(errors[1 - failing] + errors[2], !ContainsSubstring("the registry at"));
  }
}

TEST_CASE("a client names rank 0 if the registry has ended with it") {
  std::latch has_ended(1);
  const auto errors = local_errors(2, local_options(), [&](Communicator& world) {
    std::optional<Program> program(std::in_place, world, SyncOptions{.method = "registry:period=1"});
    if (world.rank() == 0) {
      program.reset();
      has_ended.count_down();
      throw Error("the program has failed");
    }
    has_ended.wait();
    while (const auto request = program->sync.next()) program->answer(*request);
  });
  CHECK_THAT(errors[1], ContainsSubstring("rank 0") && !ContainsSubstring("the registry at"));
}

TEST_CASE("parameters that are not finite end the run, with every method that sends them") {
  for (const SyncOptions& options : all_settings(1000)) {
    if (methods::make_phases(options.method, 0, 3, 1000, 0).back().adds_gradients()) continue;
    INFO(options.method << " " << options.reducer.codec);
    const auto errors = local_errors(3, local_options(), [&](Communicator& world) {
      Program program(world, options);
      while (const auto request = program.sync.next()) {
        program.answer(*request);
        if (world.rank() == 1 && program.updates >= 7) program.w[5] = NAN;
      }
    });
    CHECK_THAT(errors[0] + errors[1] + errors[2], ContainsSubstring("not finite"));
    CHECK(std::ranges::count(errors, "") == 0);
  }
}

TEST_CASE("all ranks begin with the model of rank 0, and equal tensors are not sent") {
  run_local(3, local_options(), [](Communicator& world) {
    Values large(100'000, 2);
    Values small(3, static_cast<float>(world.rank()));
    Values buffer(2, static_cast<float>(world.rank() + 5));
    const Synchronizer sync(world, {{.name = "large", .values = large},
                                    {.name = "small", .values = small},
                                    {.name = "buffer", .values = buffer, .role = Role::buffer}});
    if (small != Values(3, 0) || buffer != Values(2, 5)) throw Error("the model is not that of rank 0");
    if (sync.statistics().sent_bytes > 1000) throw Error("equal tensors were sent");
  });
}

TEST_CASE("statistics are averaged for the averaged model only, without codec and outer step") {
  run_local(2, local_options(), [](Communicator& world) {
    Values w(8);
    Values buffer{1, -INFINITY};
    Synchronizer sync(
        world, {{.name = "buffer", .values = buffer, .role = Role::statistic}, {.name = "w", .values = w}},
        {.method = "local:period=2:outer-momentum=0.9", .reducer = {.codec = "onebit"}});
    buffer[0] = world.rank() == 0 ? 0.125F : 0.25F;
    const Values own = buffer;
    while (const auto request = sync.next(6)) w[0] += request->wants_gradient ? 0.0F : 1.0F;
    if (buffer != own) throw Error("an exchange has changed a buffer");
    sync.use_averaged_model();
    if (buffer != Values{0.1875F, -INFINITY}) throw Error("the averaged model lacks the mean of the buffers");
    sync.use_own_model();
    if (buffer != own) throw Error("the rank has not got its buffer back");
    sync.finish();
    if (buffer != Values{0.1875F, -INFINITY}) throw Error("finish() has not averaged the buffers");
  });
}

TEST_CASE("totals are sums over the ranks that have contributed, for either op and with a codec") {
  for (const char* method : {"bsp", "async:quorum=3"}) {
    for (const ReducerOptions& reducer : {ReducerOptions{}, {.op = Op::sum}, {.codec = "onebit"}}) {
      run_local(3, local_options(), [&](Communicator& world) {
        Program program(world, {.method = method, .reducer = reducer, .totals = 2});
        while (const auto request = program.sync.next(3)) {
          const std::span<float> totals = program.sync.totals();
          if (!request->wants_gradient && (totals[0] != 3 || totals[1] != 0.75F)) throw Error("wrong totals");
          totals[0] = static_cast<float>(world.rank());
          totals[1] = 0.25F;
          program.answer(*request);
        }
        program.sync.finish();
      });
    }
  }
}

TEST_CASE("the traits of a method follow its options and its codec") {
  using Traits = std::array<bool, 4>;
  const auto traits_of = [](const char* method, const char* codec = "") {
    return on_ranks(1,
                    [&](Communicator& world) {
                      const SyncTraits traits =
                          Program(world, {.method = method, .steps = 8, .reducer = {.codec = codec}})
                              .sync.traits();
                      return Traits{traits.is_bulk_synchronous, traits.remembers_model,
                                    traits.depends_on_gradients, traits.changes_momentum};
                    })
        .front();
  };
  CHECK(traits_of("bsp", "int4") == Traits{true, false, false, false});
  CHECK(traits_of("bsp:payload=gradient") == Traits{true, false, false, false});
  CHECK(traits_of("bsp:payload=parameters:optimizer-state=average") == Traits{false, false, false, true});
  CHECK(traits_of("bsp:payload=parameters", "int4") == Traits{false, true, false, false});
  CHECK(traits_of("local") == Traits{false, true, false, false});
  CHECK(traits_of("selsync") == Traits{false, true, true, false});
  CHECK(traits_of("sync-switch:optimizer-state=rescale") == Traits{false, true, false, true});
}

TEST_CASE("advice is that of the descriptor, and for auto that of the codecs that it may select") {
  for (const CodecDescriptor& codec : codecs::codec_table()) {
    const Advice& advice = codec_advice(specs_of(codec).back());
    CHECK(&advice == &codec.advice);
    CHECK(advice.reason.empty() == (advice.rate_factor == 1 && !advice.without_momentum));
  }
  for (const methods::Method& method : methods::all_methods())
    CHECK(&method_advice(specs_of(method).back()) == &method.advice);
  for (const char* codec : {"", "int8"}) CHECK(codec_advice(codec).reason.empty());
  CHECK_THROWS_AS(codec_advice("zip"), InvalidArgument);
  CHECK_THROWS_AS(codec_advice("topk:density=2"), InvalidArgument);
  CHECK_THROWS_AS(method_advice("fedavg"), InvalidArgument);
}
