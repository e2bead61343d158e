// Tests a Synchronizer with a Membership. Each process is a thread, which simulates a crash by throwing Dies.
#include <atomic>
#include <future>
#include <latch>
#include <list>
#include <map>
#include <mutex>
#include <optional>
#include <random>
#include <thread>

#include "support/amount.hpp"
#include "support/folder.hpp"
#include "support/skip.hpp"
#include "tutti/shards.hpp"
#include "unit/sync/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;

namespace {

struct Dies {};

constexpr std::size_t shards = 4;
constexpr const char* streaming = "local:period=4:fragments=2:delay=2:outer-momentum=0.2";

/// The toy model in an elastic run. With shards, a step has the same data on any number of ranks.
struct Process {
  Process(const std::string& store, const SyncOptions& sync_options, const MembershipOptions& membership)
      : options(sync_options),
        members(open_store(store), membership),
        sync(members,
             {{.name = "matrix", .values = std::span(w).first(matrix_size), .rows = 12},
              {.name = "bias", .values = std::span(w).subspan(matrix_size)},
              {.name = "velocity", .values = velocity, .role = Role::momentum}},
             options) {}

  void compute(Rank source, std::uint64_t batch) {
    const std::span<float> g = sync.gradients();
    for (std::size_t i = 0; i < model_size; ++i) g[i] = gradient(w[i], sample(source, batch, i), batch);
    sync.ready(1);
    sync.ready(0);
  }

  void answer(const Request& request) {
    if (!request.wants_gradient) {
      const std::span<const float> g = sync.gradients();
      for (std::size_t i = 0; i < model_size; ++i) {
        velocity[i] = momentum * velocity[i] + g[i];
        w[i] -= rate * velocity[i];
      }
    } else if (options.reducer.shards == 0) {
      compute(members.rank(), request.batch);
    } else {
      const Shards own = shards_of_rank(shards, members.rank(), members.size());
      for (std::size_t shard = own.first; shard < own.last; ++shard)
        compute(static_cast<Rank>(shard), request.batch);
    }
  }

  /// Calls `hook` before each gradient.
  void train(std::uint64_t until, const std::function<void(std::uint64_t step)>& hook = {}) {
    while (const auto request = sync.next(until)) {
      if (hook && request->wants_gradient) hook(request->step);
      answer(*request);
    }
  }

  /// Each step then adds 1 to all weights.
  void use_constant_gradient() {
    momentum = 0;
    gradient = [](float, float, std::uint64_t) { return -1 / rate; };
  }

  std::function<float(float w, float sample, std::uint64_t batch)> gradient =
      [](float weight, float target, std::uint64_t) { return weight - target; };
  float momentum = 0.5F;
  Values w = Values(model_size);
  Values velocity = Values(model_size);
  SyncOptions options;
  Membership members;
  Synchronizer sync;
};

class ElasticRun {
 public:
  explicit ElasticRun(SyncOptions options) : options_(std::move(options)) {}

  /// Starts processes that call `body`, and then finish() unless it has done so.
  void start(Rank count, const std::function<void(Process&)>& body, MembershipOptions membership = {}) {
    membership.expected_ranks = count;
    for (Rank i = 0; i < count; ++i) {
      all_.push_back(std::async(std::launch::async, [=, this]() -> std::optional<Values> {
        try {
          Process process(folder_.path("store"), options_, membership);
          body(process);
          if (!process.members.is_complete()) process.sync.finish();
          return process.w;
        } catch (const Dies&) {
          return {};
        }
      }));
    }
  }

  /// Waits for all processes, and returns the models of those that have not died.
  std::vector<Values> models() {
    std::vector<Values> found;
    for (auto& process : std::exchange(all_, {})) {
      if (auto model = process.get()) found.push_back(std::move(*model));
    }
    return found;
  }

 private:
  Folder folder_;
  SyncOptions options_;
  std::list<std::future<std::optional<Values>>> all_;
};

const SyncOptions with_shards{.reducer = {.shards = shards}};

Values undisturbed(const SyncOptions& options, std::uint64_t steps, Rank ranks = 1) {
  ElasticRun run(options);
  run.start(ranks, [&](Process& process) { process.train(steps); });
  return run.models().front();
}

void await(const std::function<bool()>& condition) {
  while (!condition()) std::this_thread::sleep_for(std::chrono::milliseconds(1));
}

/// Keeps the ranks in a step until a newcomer has asked to join.
struct Arrival {
  void before_step(Process& process, std::uint64_t current) {
    if (current != step || has_asked) return;
    // A rank that was still behind could admit the newcomer first, and then wait here for another one.
    if (++arrived == process.members.size()) is_due = true;
    if (process.members.rank() != 0) return;
    await([&] { return process.members.someone_waits(); });
    has_asked = true;
  }

  void wait_until_due() const {
    await([this] { return is_due.load(); });
  }

  std::uint64_t step;
  std::atomic<Rank> arrived = 0;
  std::atomic<bool> is_due = false;
  std::atomic<bool> has_asked = false;
};

}  // namespace

TEST_CASE("with shards, an elastic Synchronizer has the undisturbed bits after a death and an arrival") {
  ElasticRun run(with_shards);
  Arrival arrival{.step = 20};
  run.start(3, [&](Process& process) {
    process.train(30, [&](std::uint64_t step) {
      if (step == 10 && process.members.generation() == 1 && process.members.rank() == 0) throw Dies{};
      arrival.before_step(process, step);
    });
  });
  arrival.wait_until_due();
  run.start(1, [](Process& process) {
    std::ranges::fill(process.w, 7.0F);
    // A newcomer starts at the top of its loop, and the other members do not know which `until` it passes.
    for (std::uint64_t until = 3; until <= 30; until += 3) {
      process.train(until);
      process.sync.use_averaged_model();
      process.sync.use_own_model();
    }
  });
  CHECK(run.models() == std::vector(3, undisturbed(with_shards, 30)));
}

TEST_CASE("an elastic run ends with equal replicas whichever step a rank dies in, also before finish()") {
  const SyncOptions options = GENERATE(
      SyncOptions(with_shards), SyncOptions{.method = "local:period=3:warmup=2:optimizer-state=average"},
      SyncOptions{.method = streaming, .steps = 9, .reducer = {.codec = "int8"}});
  const std::uint64_t death =
      GENERATE(range(std::uint64_t{0}, std::uint64_t{10}, std::uint64_t{is_long_test() ? 1U : 3U}));
  CAPTURE(options.method, death);
  ElasticRun run(options);
  run.start(3, [&](Process& process) {
    process.train(death);
    if (process.members.generation() == 1 && process.members.rank() == static_cast<Rank>(death % 2))
      throw Dies{};
    process.train(9);
  });
  const std::vector<Values> models = run.models();
  REQUIRE(models.size() == 2);
  CHECK(all_equal(models));
  CHECK(largest_difference(models.front(), undisturbed(options, 9, 2)) <=
        (options.reducer.shards > 0 ? 0 : 0.2F));
}

TEST_CASE("failures at random moments change no bit with shards, and local SGD still converges", "[slow]") {
  const SyncOptions options =
      GENERATE(SyncOptions(with_shards), SyncOptions{.method = "local:period=3"},
               SyncOptions{.method = streaming, .reducer = {.codec = "topk:density=0.5"}},
               SyncOptions{.reducer = {.codec = "powersgd:rank=2:warmup=3"}});
  CAPTURE(options.method, options.reducer.codec);
  const std::uint64_t steps = is_long_test() ? 3000 : 60;
  std::atomic<std::uint64_t> generations = 0;
  ElasticRun run(options);
  run.start(3, [&](Process& process) {
    std::minstd_rand random(std::random_device{}());
    std::future<void> failure;
    std::uint64_t next_failure = 0;
    process.train(steps, [&](std::uint64_t step) {
      // Three failures without a step would end the run.
      if (step < next_failure || random() % 16 != 0) return;
      next_failure = step + 8;
      failure =
          std::async(std::launch::async, [&process, delay = std::chrono::microseconds(random() % 1000)] {
            std::this_thread::sleep_for(delay);
            process.members.abort("a test");
          });
    });
    if (failure.valid()) failure.wait();
    process.sync.finish();
    generations = process.members.generation();
  });
  const std::vector<Values> models = run.models();
  CHECK(generations > 1);
  CHECK(has_learned(models));
  if (options.reducer.shards > 0) CHECK(models.front() == undisturbed(with_shards, steps));
}

TEST_CASE("when a process joins, no residual is lost or gains weight") {
  // All gradients are 0 from step 8 on, so any later change comes from the residuals of the codec.
  const auto [method, codec] = GENERATE(table<std::string, std::string>(
      {{"bsp", "onebit"}, {"local:period=2", "onebit"}, {"local:period=2:fragments=2", "topk:density=0.1"}}));
  CAPTURE(method, codec);
  const auto target = [](std::size_t i) { return sample(0, 0, i); };
  const auto prepare = [&](Process& process) {
    process.momentum = 0;
    process.gradient = [&, i = std::size_t{0}](float, float, std::uint64_t batch) mutable {
      return batch < 8 ? -target(i++ % model_size) : 0.0F;
    };
  };
  ElasticRun run({.method = without_outer_momentum(method), .reducer = {.codec = codec}});
  Arrival arrival{.step = 8};
  run.start(2, [&](Process& process) {
    prepare(process);
    process.train(400, [&](std::uint64_t step) {
      arrival.before_step(process, step);
      // Both ranks of local SGD must leave before their next exchange, which would otherwise fail.
      if (step == 8) await([&] { return process.members.someone_waits(); });
    });
  });
  arrival.wait_until_due();
  run.start(1, [&](Process& process) {
    prepare(process);
    process.train(400);
  });
  Values expected(model_size);
  for (std::size_t i = 0; i < model_size; ++i) expected[i] = 8 * rate * target(i);
  const std::vector<Values> models = run.models();
  CHECK(all_equal(models));
  CHECK(largest_difference(models.front(), expected) < 0.01F);
}

TEST_CASE("when a process dies between two steps, the others keep their residuals") {
  // Only the survivors have gradients, and only before the death.
  const std::string method = GENERATE("bsp", "local:period=2:warmup=10:outer-momentum=0");
  const std::string codec = GENERATE("topk:density=0.1", "dgc:density=0.1:momentum=0");
  CAPTURE(method, codec);
  const auto target = [](std::size_t i) { return sample(0, 0, i); };
  ElasticRun run({.method = method, .reducer = {.codec = codec}});
  run.start(3, [&](Process& process) {
    process.momentum = 0;
    process.gradient = [&, i = std::size_t{0}](float, float, std::uint64_t batch) mutable {
      return batch < 8 && process.members.rank() < 2 ? -target(i++ % model_size) : 0.0F;
    };
    process.train(60, [&](std::uint64_t step) {
      if (step != 8 || process.members.rank() != 2) return;
      std::this_thread::sleep_for(std::chrono::milliseconds(200));  // the others have their gradients by then
      throw Dies{};
    });
  });
  Values expected(model_size);
  for (std::size_t i = 0; i < model_size; ++i) expected[i] = 8 * rate * target(i) * 2 / 3;
  const std::vector<Values> models = run.models();
  CHECK(all_equal(models));
  CHECK(largest_difference(models.front(), expected) < 0.01F);
}

TEST_CASE(
    "the source may die in the middle of a transfer, and the state of the program reaches the newcomer") {
  std::atomic<bool> has_died = false;
  std::mutex mutex;
  std::vector<std::string> unpacked;
  Arrival arrival{.step = 5};
  SyncOptions options = with_shards;
  options.hooks.pack_state = [&](bool for_training) -> std::string {
    if (arrival.has_asked && !has_died.exchange(true)) throw Dies{};  // the parameters have been sent by now
    return for_training ? "optimizer" : "counters";
  };
  options.hooks.unpack_state = [&](std::string_view bytes) {
    const std::scoped_lock lock(mutex);
    unpacked.emplace_back(bytes);
  };
  ElasticRun run(options);
  run.start(2,
            [&](Process& process) {
              process.momentum = 0;
              process.train(12, [&](std::uint64_t step) { arrival.before_step(process, step); });
            },
            {.host_timeout = 600});
  arrival.wait_until_due();
  run.start(1,
            [](Process& process) {
              process.momentum = 0;
              process.train(12);
            },
            {.host_timeout = 600});
  ElasticRun reference(with_shards);
  reference.start(1, [](Process& process) {
    process.momentum = 0;
    process.train(12);
  });
  CHECK(run.models() == std::vector(2, reference.models().front()));
  CHECK(unpacked == std::vector<std::string>{"optimizer", "optimizer", "counters"});
}

TEST_CASE("a stopped elastic run continues from the state of any process, on another number of ranks") {
  ElasticRun run(with_shards);
  State state;
  Values w;
  Values velocity;
  std::atomic<int> stopped = 0;
  run.start(2, [&](Process& process) {
    process.train(30, [&](std::uint64_t step) {
      if (step == 10 && process.members.rank() == 1) process.sync.request_stop();
    });
    stopped += process.sync.is_stopped() && process.sync.step() == 11 ? 1 : 0;
    if (process.members.rank() == 1)
      std::tie(state, w, velocity) = std::tuple(process.sync.save(), process.w, process.velocity);
  });
  run.models();
  CHECK(stopped == 2);

  std::atomic<bool> has_loaded = false;
  run.start(3, [&](Process& process) {
    if (!has_loaded.exchange(true)) {
      std::ranges::copy(w, process.w.begin());
      std::ranges::copy(velocity, process.velocity.begin());
      process.sync.restore(state);
    }
    process.train(30);
  });
  CHECK(run.models() == std::vector(3, undisturbed(with_shards, 30)));
}

TEST_CASE("a member that leaves holds up nobody, and can still save") {
  ElasticRun run(
      {.method = without_outer_momentum(GENERATE(as<std::string>(), "bsp", "local:period=4:delay=2")),
       .steps = 30});
  std::atomic<bool> is_complete = false;
  std::uint64_t saved_step = 0;
  std::string refusal;
  run.start(2, [&](Process& process) {
    process.use_constant_gradient();
    process.train(1);
    if (process.members.rank() == 1) {
      process.train(30);
      process.sync.finish();
      is_complete = process.members.is_complete();
      return;
    }
    process.train(9);
    process.sync.leave();
    await([&] { return is_complete.load(); });
    saved_step = process.sync.save().integer("step");
    try {
      process.sync.next();
    } catch (const InvalidArgument& error) {
      refusal = error.what();
    }
    throw Dies{};
  });
  CHECK(largest_difference(run.models().at(0), Values(model_size, 30)) < 1e-3F);
  CHECK(saved_step == 9);
  CHECK_THAT(refusal, ContainsSubstring("after leave()"));
}

TEST_CASE("a run is complete only at its planned step, or without a plan if nobody has stopped it") {
  const auto [planned, stops, is_complete] = GENERATE(table<std::uint64_t, bool, bool>(
      {{0, false, true}, {0, true, false}, {8, true, true}, {9, false, false}}));
  ElasticRun run({.method = "local:period=4", .steps = planned});
  std::atomic<int> complete = 0;
  run.start(2, [&, stops = stops](Process& process) {
    process.train(5);
    if (process.members.rank() == 1) {  // the other member is in finish() before the stop
      if (stops) process.sync.request_stop();
      process.train(8);
    }
    process.sync.finish();
    complete += process.members.is_complete() ? 1 : 0;
    throw Dies{};
  });
  run.models();
  CHECK(complete == (is_complete ? 2 : 0));
}

TEST_CASE("a rank of an elastic run that has no data follows the others through a failure") {
  const std::string method = GENERATE(as<std::string>{}, "bsp", streaming);
  ElasticRun run({.method = method});
  run.start(3, [](Process& process) {
    process.train(2);
    const Rank first_rank = process.members.rank();
    process.train(first_rank == 0 ? 5 : first_rank == 1 ? 15 : 40);
    if (first_rank == 1) throw Dies{};
    while (const auto request = process.sync.next_without_data()) process.answer(*request);
    if (process.sync.step() != 40) throw Dies{};
  });
  const std::vector<Values> models = run.models();
  CHECK(models.size() == 2);
  CHECK(has_learned(models));
}

TEST_CASE("if a rank without data becomes the source, the last changes of the others are still averaged") {
  const std::string method = GENERATE(as<std::string>{}, "local:period=16:fragments=2", "local:period=16");
  const auto final_model = [&](bool fails) {
    ElasticRun run({.method = method});
    std::latch have_met(3);
    std::atomic<bool> has_answered = false;
    run.start(3, [&](Process& process) {
      process.gradient = [](float, float, std::uint64_t) { return 1.0F; };
      process.train(1);
      const bool is_idle = process.members.rank() == 2;
      process.train(is_idle ? 4 : 30);
      while (const auto request = process.sync.next_without_data()) process.answer(*request);
      if (!fails) return;
      have_met.arrive_and_wait();
      // All have the same step, so the first one to answer the roll call becomes the source.
      if (is_idle) return process.members.abort("a test");
      await([&] { return has_answered || process.members.someone_waits(); });
      has_answered = true;
    });
    return run.models().front();
  };
  CHECK(final_model(true) == final_model(false));
}

TEST_CASE("a process can save while it waits for a generation, but cannot train") {
  ElasticRun run({.method = streaming});
  std::atomic<Process*> survivor = nullptr;
  std::optional<State> saved;
  std::string refusal;
  const auto save = [&](bool has_too_few) {
    if (!has_too_few || survivor == nullptr) return;
    saved = survivor.load()->sync.save();
    try {
      survivor.load()->sync.next();
    } catch (const InvalidArgument& error) {
      refusal = error.what();
    }
    throw Dies{};
  };
  run.start(2,
            [&](Process& process) {
              process.train(9);
              if (process.members.rank() == 1) {
                // The other rank regroups as soon as it notices the death, even before its ninth step.
                await([&] { return survivor != nullptr; });
                throw Dies{};
              }
              survivor = &process;
              process.train(30);
            },
            {.min_ranks = 2, .on_wait = save});
  CHECK(run.models().empty());
  REQUIRE(saved);
  CHECK((saved->integer("step") >= 9 && saved->integer("step") <= 12));
  CHECK_THAT(refusal, ContainsSubstring("while this process waits for a generation"));
}

TEST_CASE(
    "a process that waits for min_ranks ends on a stop or leave(), and the run resumes from its state") {
  enum class Notice : std::uint8_t { stop_before_wait, stop_in_wait, leave_in_wait };
  const Notice notice = GENERATE(Notice::stop_before_wait, Notice::stop_in_wait, Notice::leave_in_wait);
  const std::uint64_t steps = GENERATE(0U, 9U);  // with 0, the other process never arrives
  const bool waits_in_finish = GENERATE(false, true);
  const std::string method = GENERATE(as<std::string>(), "bsp", "local:period=4");
  CAPTURE(notice, steps, waits_in_finish, method);
  const Folder folder;
  const SyncOptions options{.method = without_outer_momentum(method), .steps = 30};
  std::optional<Process> process;
  bool has_notice = false;
  const auto on_wait = [&](bool has_too_few) {
    if (has_notice && has_too_few && notice == Notice::stop_in_wait) process->sync.request_stop();
    if (has_notice && notice == Notice::leave_in_wait) process->sync.leave();
  };
  process.emplace(folder.path("store"), options, MembershipOptions{.min_ranks = 2, .on_wait = on_wait});
  process->use_constant_gradient();
  if (steps > 0) {
    std::latch have_trained(2);
    auto other = std::async(std::launch::async, [&] {
      Process dying(folder.path("store"), options, {.min_ranks = 2});
      dying.use_constant_gradient();
      dying.train(steps);
      have_trained.arrive_and_wait();
    });
    process->train(steps);
    have_trained.arrive_and_wait();
    other.get();
  }
  CHECK_FALSE(process->members.has_left());
  has_notice = true;
  if (notice == Notice::stop_before_wait) process->sync.request_stop();
  if (waits_in_finish) {
    process->sync.finish();
  } else {
    process->train(30);
    CHECK(process->sync.is_stopped());
    CHECK_FALSE(process->sync.next());
  }
  // With local steps, the process may notice the loss only in the exchange after step 12.
  const std::uint64_t last_step = process->sync.step();
  CHECK((last_step == steps || (steps > 0 && method != "bsp" && last_step > steps && last_step <= 12)));
  const std::uint64_t own_steps = waits_in_finish ? steps : last_step;
  CHECK(largest_difference(process->w, Values(model_size, static_cast<float>(own_steps))) < 1e-3F);
  CHECK_FALSE(process->members.is_complete());
  CHECK(process->members.has_left());
  if (waits_in_finish) return;
  const State state = process->sync.save();
  process->sync.finish();

  Process resumed(folder.path("store"), options, {});
  resumed.use_constant_gradient();
  std::ranges::copy(process->w, resumed.w.begin());
  resumed.sync.restore(state);
  CHECK(resumed.sync.step() == last_step);
  resumed.train(30);
  resumed.sync.finish();
  CHECK(resumed.members.size() == 1);
  CHECK(largest_difference(resumed.w, Values(model_size, 30)) < 1e-3F);
}

TEST_CASE("finish() after a stop does not wait for min_ranks") {
  ElasticRun run({.method = "bsp"});
  std::latch have_stopped(2);
  run.start(2,
            [&](Process& process) {
              process.use_constant_gradient();
              process.train(30, [&](std::uint64_t step) {
                if (step == 4) process.sync.request_stop();
              });
              have_stopped.arrive_and_wait();
              if (process.members.rank() == 1) throw Dies{};
            },
            {.min_ranks = 2});
  CHECK(largest_difference(run.models().at(0), Values(model_size, 5)) < 1e-3F);
}

TEST_CASE("an elastic Synchronizer refuses what it cannot do before it joins") {
  const Folder folder;
  const auto create = [&](const SyncOptions& options) { Process(folder.path("store"), options, {}); };
  CHECK_THROWS_WITH(create({.method = "async"}),
                    ContainsSubstring("'async' cannot be used with a membership"));
  CHECK_THROWS_WITH(create({.hooks = {.unpack_state = [](std::string_view) {}}}),
                    ContainsSubstring("set both or neither"));

  Process process(folder.path("store"), {.method = streaming}, {});
  process.train(5);
  State state = process.sync.save();
  CHECK_THROWS_WITH(process.sync.restore(state), ContainsSubstring("after this process has joined"));
  CHECK_THROWS_WITH(Synchronizer(process.members, {{.name = "w", .values = process.w}}),
                    ContainsSubstring("has been used already"));
  Process other(folder.path("store"), {.method = streaming}, {});
  CHECK_THROWS_WITH(other.sync.restore(state), ContainsSubstring("the parameters are not those"));
  std::ranges::copy(process.w, other.w.begin());
  state.erase("method/center");
  CHECK_THROWS_WITH(other.sync.restore(state), ContainsSubstring("incomplete"));
}

TEST_CASE("a newcomer does not copy a replica that has just gone bad") {
  const std::string method = GENERATE("local:period=20", "local:period=20:delay=2+int4");
  const Rank bad_rank = GENERATE(0, 1);
  CAPTURE(method, bad_rank);
  ElasticRun run({.method = method});
  std::atomic<int> waiting = 0;
  std::atomic<std::uint64_t> drops = 0;
  run.start(2, [&](Process& process) {
    process.train(80, [&](std::uint64_t step) {
      if (step != 28 || process.members.generation() != 1) return;
      if (process.members.rank() == bad_rank) process.w[3] = 1e6F;
      ++waiting;
      await([&] { return process.members.someone_waits(); });
    });
    drops += process.sync.statistics().drops;
  });
  await([&] { return waiting == 2; });
  run.start(1, [&](Process& process) {
    process.train(80);
    drops += process.sync.statistics().drops;
  });
  CHECK(has_learned(run.models()));
  CHECK(drops == 1);
}

TEST_CASE("a slow newcomer lowers its pace before its first exchange") {
  ElasticRun run({.method = "local:period=64:pace=auto"});
  Arrival arrival{.step = 70};
  std::atomic<double> pace = 1;
  run.start(1, [&](Process& process) {
    process.train(80, [&](std::uint64_t step) { arrival.before_step(process, step); });
  });
  arrival.wait_until_due();
  run.start(1, [&](Process& process) {
    process.train(80, [](std::uint64_t) { std::this_thread::sleep_for(std::chrono::milliseconds(20)); });
    pace = process.sync.statistics().pace;
  });
  CHECK(run.models().size() == 2);
  CHECK(pace < 0.5);
}

TEST_CASE("under auto, a slow member's data count in full unless the program has asked for a pace") {
  skip_in_real_time();
  const auto [method, enables_pace, skips] =
      GENERATE(table<std::string, bool, bool>({{"auto", false, false},
                                               {"auto:pace=off", true, false},
                                               {"auto", true, true},
                                               {"auto:pace=on", false, true}}));
  const std::string first_plan = GENERATE("bsp", "local:period=4:pace=auto+int4");
  CAPTURE(method, enables_pace, first_plan);
  ElasticRun run({.method = method + ":back-to-bsp=off"});
  constexpr std::uint64_t steps = 120;
  std::atomic<int> started = 0;
  std::atomic<std::uint64_t> slow_steps = 0;
  run.start(2, [&, asks = enables_pace](Process& process) {
    const bool is_slow = started++ == 1;
    if (asks) process.sync.enable_pace();
    State start;
    start.set_integer("step", 1);
    start.set_integer("ranks_differ", 0);
    start.set("method/plan", first_plan);
    process.sync.restore(start);
    process.gradient = [=](float weight, float, std::uint64_t) { return weight - (is_slow ? 1.0F : 0.0F); };
    process.train(1 + steps, [&](std::uint64_t) {
      std::this_thread::sleep_for(std::chrono::milliseconds(is_slow ? 400 : 100));
      if (is_slow) ++slow_steps;
    });
  });
  const float fit = run.models().at(0)[0];
  CHECK((slow_steps < steps) == skips);
  CHECK(std::abs(fit - (skips ? 0.0F : 0.5F)) < 0.1F);
}

TEST_CASE("when the fastest member has died, a slow one takes every step") {
  const std::string method =
      GENERATE("local:period=32:pace=auto", "local:period=32:fragments=2:delay=4:pace=auto+int4");
  CAPTURE(method);
  ElasticRun run({.method = method});
  const Rank members = GENERATE(2, 3);  // the third has no data
  std::atomic<int> started = 0;
  std::atomic<bool> has_slowed = false;
  std::uint64_t taken = 0;
  run.start(members, [&](Process& process) {
    const int role = started++;
    if (role == 2) {
      process.train(1);
      while (const auto request = process.sync.next_without_data()) process.answer(*request);
      return;
    }
    if (role == 0)
      process.train(Synchronizer::forever, [&](std::uint64_t) {
        if (has_slowed) throw Dies{};
      });
    const auto slow_step = [&](std::uint64_t) {
      std::this_thread::sleep_for(std::chrono::milliseconds(3));
      ++taken;
    };
    while (process.members.generation() < 2) {
      const Request request = process.sync.next().value();
      if (request.wants_gradient) slow_step(request.step);
      process.answer(request);
      if (process.sync.statistics().pace < 0.2) has_slowed = true;
    }
    process.train(process.sync.step() + 1);
    taken = 0;
    process.train(process.sync.step() + 20, slow_step);
  });
  CHECK(std::ssize(run.models()) == members - 1);
  CHECK(taken == 20);
}

TEST_CASE("the mean does not overshoot if a straggler has reached the minimum too") {
  ElasticRun run({.method = GENERATE(as<std::string>(), "local:period=400:outer-momentum=0",
                                     "local:period=400:outer-momentum=0+int8")});
  std::atomic<bool> is_ahead = false;
  run.start(2, [&](Process& process) {
    process.gradient = [](float w, float, std::uint64_t) { return w - 1; };
    process.train(40);
    if (process.members.rank() == 0) {
      process.train(399);
      is_ahead = true;
    }
    await([&] { return is_ahead.load(); });
    if (process.sync.step() == 399)
      process.members.abort("a test");
    else
      await([&] { return process.members.someone_waits(); });
    process.train(400);
  });
  CHECK(largest_difference(run.models().at(1), Values(model_size, 1)) < 0.02F);
}

TEST_CASE("a change of members loses no steps of a member that is ahead of a delayed exchange") {
  // The fast member has taken all steps, and waits in finish(). Only then does the slow one start the
  // exchange. At a join, the slow member merges that exchange, while the fast one gets an error instead.
  // After a failure, nobody has merged it. With topk, most of the progress is still unsent, and must count
  // only once.
  const std::string method =
      GENERATE(as<std::string>(), "local:period=61:delay=20", "local:period=61:delay=20+int8",
               "local:period=61:delay=20+topk:density=0.1", "local:period=122:fragments=2:delay=20");
  const std::string event = GENERATE(as<std::string>(), "join", "failure");
  CAPTURE(method, event);
  constexpr std::uint64_t steps = 78;
  ElasticRun run({.method = without_outer_momentum(method)});
  std::atomic<bool> is_finishing = false;
  std::atomic<bool> is_behind = false;
  const auto train = [&](Process& process) {
    process.use_constant_gradient();
    process.train(steps, [&](std::uint64_t step) {
      if (process.members.rank() != 1 || step < 60 || step > 61) return;
      await([&] { return is_finishing.load(); });
      is_behind = true;
      if (event == "join" && step == 60) await([&] { return process.members.someone_waits(); });
      if (event == "failure" && step == 61) process.members.abort("a test");
    });
    is_finishing = true;
  };
  run.start(2, train, {.min_ranks = 2});
  await([&] { return is_behind.load(); });
  if (event == "join") run.start(1, train);
  // The final exchange rounds what topk has not sent to int8, whose step is at most 78 / 127.
  const float tolerance = method.find("topk") != std::string::npos ? 0.31F : 0.01F;
  for (const Values& model : run.models())
    CHECK(largest_difference(model, Values(model_size, steps)) < tolerance);
}

TEST_CASE("a death in every period costs no exchange, and repeats no step") {
  const auto [method, exchanges] =
      GENERATE(table<std::string, std::uint64_t>({{"local:period=8", 3},
                                                  {"local:period=8:delay=2", 3},
                                                  {"local:period=8:fragments=2:delay=1+bf16", 7}}));
  CAPTURE(method);
  ElasticRun run({.method = without_outer_momentum(method)});
  std::atomic<std::uint64_t> started = 0;
  SyncStatistics counts;
  run.start(4, [&](Process& process) {
    process.use_constant_gradient();
    const std::uint64_t last_step = 8 * started++ + 7;
    process.train(31, [&](std::uint64_t step) {
      if (step >= last_step) throw Dies{};
    });
    counts = process.sync.statistics();
  });
  CHECK(largest_difference(run.models().at(0), Values(model_size, 31)) < 0.1F);
  CHECK(counts.exchanges == exchanges);
  CHECK(counts.exchanges_due == exchanges);
}

TEST_CASE("members whose exchanges always time out still average, and hear a request to stop", "[slow]") {
  ElasticRun run({.method = "local:period=8:outer-momentum=0"});
  std::atomic<bool> has_fast = false;
  SyncStatistics counts;
  run.start(2,
            [&](Process& process) {
              process.use_constant_gradient();
              const bool is_slow = has_fast.exchange(true);
              process.train(24, [&](std::uint64_t step) {
                if (is_slow && step == 9) process.sync.request_stop();
                if (is_slow && step % 8 == 2) await([&] { return process.members.someone_waits(); });
              });
              if (is_slow) counts = process.sync.statistics();
            },
            {.timeout = 1});
  CHECK(largest_difference(run.models().at(1), Values(model_size, 16)) < 1e-3F);
  CHECK(counts.exchanges == 2);
  CHECK(counts.exchanges_dropped >= 2);
}

TEST_CASE("a run whose exchanges always fail ends with an error, and can be saved") {
  const std::string method = GENERATE("local:period=8", "local:period=8:delay=3+int8");
  const Folder folder;
  Membership members(open_store(folder.path("store")));
  Values w(4);
  // Only an exchange reads the second moments.
  Synchronizer sync(
      members, {{.name = "w", .values = w}, {.name = "v", .count = 4, .role = Role::second_moment}},
      {.method = method,
       .hooks = {.read = [](auto...) { throw TimeoutError("a broken link"); }, .write = [](auto...) {}}});
  const auto train = [&] {
    while (sync.next(100)) {
    }
  };
  CHECK_THROWS_WITH(train(),
                    ContainsSubstring("3 generations in a row have ended without a step after step 8") &&
                        ContainsSubstring("a broken link"));
  CHECK(sync.save().integer("step") == 8);
  const SyncStatistics counts = sync.statistics();
  CHECK(std::tuple(counts.exchanges_due, counts.exchanges, counts.exchanges_dropped) == std::tuple(1, 0, 4));
}

TEST_CASE("without a change of members, an elastic run has the bits of a fixed job") {
  const SyncOptions options{
      .method = GENERATE(as<std::string>(), "bsp", "bsp:payload=parameters", "local:period=4", streaming)};
  CHECK(undisturbed(options, 14, 3) == trained(3, options, 14, 0.5F).front());
}

TEST_CASE("auto returns to bsp with equal replicas, at whichever access to its tensors a member dies") {
  // A run has about 30 accesses, the last of which merge the optimizers. With 0, nobody dies.
  const int fatal_access = GENERATE(range(0, 32, is_long_test() ? 1 : 10));
  CAPTURE(fatal_access);
  const Folder folder;
  const auto run_member = [&](Rank number) -> Values {
    Values state(2);  // a weight and its momentum
    int accesses = 0;
    bool is_training = false;
    const auto access = [&](std::size_t tensor) -> float& {
      if (number == 2 && is_training && ++accesses == fatal_access) throw Dies{};
      return state[tensor];
    };
    SyncOptions options{.method = "auto:overhead=1e12"};
    options.hooks.read = [&](std::size_t tensor, std::size_t, std::span<float> to) {
      to[0] = access(tensor);
    };
    options.hooks.write = [&](std::size_t tensor, std::size_t, std::span<const float> from) {
      access(tensor) = from[0];
    };
    Membership members(open_store(folder.path("store")), {.expected_ranks = 3});
    Synchronizer sync(members, {{.name = "w", .count = 1}, {.name = "m", .count = 1, .role = Role::momentum}},
                      options);
    State start;
    start.set_integer("step", 1);
    start.set_integer("ranks_differ", 0);
    start.set("method/plan", std::string("local:period=1:delay=1+int4"));
    sync.restore(start);
    try {
      while (const auto request = sync.next(30)) {
        is_training = true;
        float& gradient = sync.gradients()[0];
        if (request->wants_gradient) {
          gradient = state[0] - 1 - 0.1F * static_cast<float>(number);
        } else {
          state[1] = 0.5F * state[1] + gradient;
          state[0] -= 0.2F * state[1];
        }
      }
    } catch (const Dies&) {
      return {};
    }
    is_training = false;
    Values before_finish = state;
    sync.finish();
    return before_finish;
  };
  std::array members{std::async(std::launch::async, run_member, 0),
                     std::async(std::launch::async, run_member, 1),
                     std::async(std::launch::async, run_member, 2)};
  const Values first = members[0].get();
  CHECK(first == members[1].get());
  CHECK(std::abs(first[0] - (members[2].get().empty() ? 1.05F : 1.1F)) < 0.01F);
}

TEST_CASE("after a death and an arrival, all members have the same back-offs of auto") {
  // Without returns to bsp, no measurement can change the back-offs that the members begin with.
  ElasticRun run({.method = "auto:back-to-bsp=off"});
  Arrival arrival{.step = 20};
  std::mutex mutex;
  std::vector<std::map<std::string, std::uint64_t>> replanners;
  const auto record_replanner = [&](Process& process) {
    const State saved = process.sync.save().part("method/replanner/");
    const std::scoped_lock lock(mutex);
    auto& fields = replanners.emplace_back();
    for (const auto& [name, value] : saved.entries()) fields[name] = saved.integer(name);
  };
  std::atomic<std::uint64_t> started = 0;
  run.start(3, [&](Process& process) {
    State start;
    start.set_integer("step", 1);
    start.set_integer("ranks_differ", 0);
    start.set("method/plan", std::string("local:period=2+int4"));
    start.set_integer("method/replanner/reviews_to_return", 32);
    start.set_integer("method/replanner/reviews_to_trust_bursts", 512);
    // Members can differ, since a failure may interrupt a review on only some of them.
    start.set_integer("method/replanner/reviews_to_try_codec", 16 + started++);
    process.sync.restore(start);
    process.train(40, [&](std::uint64_t step) {
      if (step == 10 && process.members.generation() == 1 && process.members.rank() == 0) throw Dies{};
      arrival.before_step(process, step);
    });
    record_replanner(process);
  });
  arrival.wait_until_due();
  run.start(1, [&](Process& process) {
    process.train(40);
    record_replanner(process);
  });
  REQUIRE(run.models().size() == 3);
  CHECK(replanners == std::vector(3, replanners.front()));
  CHECK(replanners.front().at("reviews_to_return") == 32);
  CHECK(replanners.front().at("reviews_to_trust_bursts") == 512);
  CHECK(replanners.front().at("reviews_to_try_codec") >= 16);
}
