// Tests that the timeout of a Synchronizer counts a lack of progress, and that long transfers are reported.
#include <atomic>
#include <future>
#include <list>

#include "collectives/communicator/state.hpp"
#include "support/folder.hpp"
#include "support/simulation.hpp"
#include "support/skip.hpp"
#include "support/variable.hpp"
#include "unit/sync/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;

namespace {

/// A model with a constant gradient: each step adds 1 to every weight.
struct Climber {
  template <class... Ranks>
  Climber(Values initial, const SyncOptions& options, Ranks&... ranks)
      : w(std::move(initial)), sync(ranks..., {{.name = "w", .values = w}}, options) {}

  /// Calls `compute` before each gradient.
  void train(
      std::uint64_t until, const std::function<void()>& compute = [] {}) {
    while (const auto request = sync.next(until)) {
      const std::span<float> gradient = sync.gradients();
      if (request->wants_gradient) {
        compute();
        std::ranges::fill(gradient, -1.0F);
      } else {
        for (std::size_t i = 0; i < w.size(); ++i) w[i] -= gradient[i];
      }
    }
  }

  void finish_at(float expected) {
    sync.finish();
    const float error = largest_difference(w, Values(w.size(), expected));
    if (error > 0.05F) throw Error(fmt::format("the weights are {}; expected {}", w[0], expected));
  }

  Values w;
  Synchronizer sync;
};

constexpr std::size_t large_model = 1 << 20;

/// Simulates one rank on each node, with links on which `large_model` takes the time `per_model`.
void run_on_slow_links(Rank ranks, Seconds per_model, Seconds timeout,
                       const std::function<void(Communicator&)>& body) {
  const auto seconds_per_byte = [=] { return per_model.count() / (large_model * sizeof(float)); };
  run_simulated(ranks, {.seconds_per_byte = seconds_per_byte, .timeout = timeout}, [&](Communicator& world) {
    collectives::state_of(world).lay_out(nullptr, world.rank());
    body(world);
  });
}

void collect_warnings(Communicator& world, std::vector<std::pair<Seconds, std::string>>& lines) {
  collectives::state_of(world).runtime().progress->set_warning(
      [&](const std::string& line) { lines.emplace_back(virtual_time::elapsed(), line); });
}

}  // namespace

TEST_CASE("the first broadcast, exchanges and finish() may take longer than the timeout") {
  const std::string method = GENERATE("bsp", "bsp+int8", "local:period=2", "local:period=2+int8",
                                      "local:period=2:delay=1", "gossip:wait=on", "backup:backup=0", "auto");
  INFO(method);
  run_on_slow_links(3, Seconds(12), Seconds(3), [&](Communicator& world) {
    Climber climber(Values(large_model, static_cast<float>(world.rank())), {.method = method, .steps = 3},
                    world);
    climber.train(3, [&] { spend(world, Seconds(0.1)); });
    climber.finish_at(3);
  });
}

TEST_CASE("ranks wait for a slow rank for as long as it takes steps") {
  const std::string method =
      GENERATE("local:period=8:outer-momentum=0", "local:period=8:delay=6:outer-momentum=0");
  INFO(method);
  // With eight ranks, heartbeats must be relayed twice.
  run_simulated(8, {.timeout = Seconds(1)}, [&](Communicator& world) {
    Climber climber(Values(8), {.method = method}, world);
    climber.train(16, [&] { spend(world, Seconds(world.rank() == 5 ? 0.7 : 0.01)); });
    climber.finish_at(16);
  });
}

TEST_CASE("heartbeats do not hide a rank that hangs") {
  const std::string method = GENERATE("bsp", "local:period=4", "local:period=4:delay=2", "backup:backup=0");
  INFO(method);
  constexpr Seconds timeout{4};
  Seconds hang_began{0};
  std::vector<Seconds> waits;
  run_simulated(8, {.timeout = timeout}, [&](Communicator& world) {
    Climber climber(Values(8), {.method = method}, world);
    try {
      climber.train(100, [&] {
        spend(world, Seconds(0.1));
        if (world.rank() != 5 || climber.sync.step() != 7) return;
        hang_began = virtual_time::elapsed();
        spend(world, 3 * timeout);
      });
    } catch (const Error&) {
      if (world.rank() != 5) waits.push_back(virtual_time::elapsed() - hang_began);
    }
  });
  REQUIRE(waits.size() == 7);
  CHECK(std::ranges::min(waits) > 0.95 * timeout);
  CHECK(std::ranges::max(waits) < 1.5 * timeout);
}

TEST_CASE("without a Synchronizer, the timeout limits the duration of a call") {
  skip_in_real_time();
  const auto body = [](Communicator& world) {
    Climber(Values(8), {}, world).finish_at(0);
    Values values(large_model);
    world.allreduce(values, Op::sum);
  };
  CHECK_THROWS_WITH(run_on_slow_links(2, Seconds(12), Seconds(3), body),
                    ContainsSubstring("timeout after 3 s"));
}

TEST_CASE("a long transfer is reported with its name, its size and the time left") {
  const auto [method, name, seconds_per_model] =
      GENERATE(table<std::string, std::string, double>({{"", "model of rank 0", 80},
                                                        {"bsp", "gradients", 80},
                                                        {"local:period=1+fp16", "deltas", 160},
                                                        {"gossip:wait=on", "neighbor exchange", 80}}));
  INFO(method);
  const SyncOptions options{.method = method.empty() ? "bsp" : method};
  const bool broadcasts = method.empty();
  std::vector<std::pair<Seconds, std::string>> lines;
  Seconds end{0};
  run_on_slow_links(2, Seconds(seconds_per_model), Seconds(0), [&](Communicator& world) {
    if (world.rank() == 1) collect_warnings(world, lines);
    Climber climber(Values(large_model, broadcasts ? static_cast<float>(world.rank()) : 0), options, world);
    climber.train(broadcasts ? 0 : 1);
    if (world.rank() == 1) end = virtual_time::elapsed();
  });
  REQUIRE(lines.size() == 1);
  const auto [time, line] = lines.front();
  INFO(line << " at " << time.count() << " of " << end.count() << " s");
  REQUIRE_THAT(line,
               ContainsSubstring(name) && ContainsSubstring("of 4.0 MiB") && ContainsSubstring("about"));
  const std::string estimate = line.substr(line.find("about ") + 6);
  const std::size_t minutes = estimate.find("min");
  const double left = minutes == std::string::npos
                          ? std::stod(estimate)
                          : 60 * std::stod(estimate) + std::stod(estimate.substr(minutes + 3));
  CHECK(std::abs(left / (end - time).count() - 1) < 0.3);
}

TEST_CASE("a transfer that nobody waits for is not reported") {
  std::vector<std::pair<Seconds, std::string>> lines;
  run_on_slow_links(2, Seconds(70), Seconds(0), [&](Communicator& world) {
    collect_warnings(world, lines);
    Climber climber(Values(large_model), {.method = "local:period=3:delay=2"}, world);
    climber.train(5, [&] { spend(world, Seconds(40)); });
  });
  CHECK(lines.empty());
}

// These jobs need real time, and mostly sleep, so they run side by side.
TEST_CASE("transfers outlast the timeout in levels, in elastic runs and in sites") {
  const Variable link("TUTTI_EMULATE_LINK", "7mbit,1ms");  // 5 s for the model
  constexpr double timeout = 3;
  const Folder folder;
  std::list<std::future<void>> jobs;
  const auto start = [&](auto body) { jobs.push_back(std::async(std::launch::async, body)); };
  LocalOptions slow{
      .nodes = {0, 1}, .background_thread = true, .link = base::CoreOptions::from_environment().link};
  slow.core.timeout = Seconds(timeout);

  // Ranks 1 and 2 have no share, and only wait in shared memory.
  LocalOptions levels = slow;
  levels.shared_memory = true;
  levels.nodes = {0, 0, 0, 3};
  start([levels] {
    run_local(4, levels, [](Communicator& world) {
      Climber climber(Values(large_model), {}, world);
      climber.train(1);
      climber.finish_at(1);
    });
  });

  // The leader of a site sends its model to the other rank.
  start([&, slow] {
    run_local(2, slow, [&](Communicator& site) {
      Membership members(open_store(folder.path("site")));
      Climber(Values(large_model, static_cast<float>(site.rank())), {}, members, site).finish_at(0);
    });
  });

  // Two members have a checkpoint. One of them only waits while the other sends the model to the third.
  State checkpoint;
  {
    Membership members(open_store(folder.path("earlier")));
    Climber climber(Values(large_model), {}, members);
    climber.train(1);
    checkpoint = climber.sync.save();
  }
  for (const bool resumes : {true, true, false}) {
    start([&, resumes, checkpoint] {
      Membership members(open_store(folder.path("run")), {.min_ranks = 3, .timeout = timeout});
      Climber climber(Values(large_model, resumes ? 1.0F : 0.0F), {}, members);
      if (resumes) climber.sync.restore(checkpoint);
      climber.train(1);
      if (members.generation() != 1) throw Error("the members have regrouped");
      climber.finish_at(1);
    });
  }
  for (auto& job : jobs) CHECK_NOTHROW(job.get());
}

TEST_CASE("bytes that arrive over TCP are progress before they complete a receive") {
  std::atomic<bool> has_noticed = false;
  run_local(2, {.tcp = true}, [&](Communicator& world) {
    collectives::CommunicatorState& state = collectives::state_of(world);
    Values values(1000);
    const base::SteadyClock clock;
    const Seconds begin = clock.now();
    while (world.rank() == 1 && !has_noticed && clock.now() < begin + Seconds(20)) {
      const std::scoped_lock lock(state.runtime().progress->lock());
      state.monitor()->update(clock.now());
      has_noticed = state.monitor()->last_own_progress(clock.now()) >= begin;
    }
    world.broadcast(values, 0);
  });
  CHECK(has_noticed);
}
