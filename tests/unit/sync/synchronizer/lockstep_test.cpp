// Compares the methods in which all ranks take the same steps with formulas.
#include <fmt/format.h>

#include <future>

#include "simd/arithmetic/half.hpp"
#include "tutti/shards.hpp"
#include "unit/sync/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;

namespace {

constexpr float few_roundings = 2e-6F;

/// Returns the replica of each rank after some steps, without finish().
std::vector<Values> replicas_after(Rank ranks, const SyncOptions& options, std::uint64_t steps) {
  return on_ranks(ranks, [&](Communicator& world) {
    Program program(world, options);
    program.train(steps);
    return program.w;
  });
}

struct Streaming {
  std::uint64_t period;
  std::size_t fragments;
  std::uint64_t delay;
  float outer_rate = 1;
  float outer_momentum = 0;
};

/// Computes the replicas of `local` on two ranks, element by element.
std::vector<Values> streamed_replicas(const Streaming& how, std::uint64_t steps) {
  std::vector<Values> w(2, Values(model_size));
  std::vector<Values> sent = w;
  Values global_model(model_size);
  Values velocity(model_size);
  // Fragments begin at rows of the matrix, which have 16 elements.
  const auto start_of = [&](std::size_t fragment) {
    const std::size_t element = model_size * fragment / how.fragments;
    return element < matrix_size ? element / 16 * 16 : element;
  };
  const auto is_sent_after = [&](std::size_t fragment, std::uint64_t step) {
    return step > 0 && step % how.period == (fragment + 1) * how.period / how.fragments % how.period;
  };
  for (std::uint64_t step = 1; step <= steps; ++step) {
    for (const Rank rank : {0, 1}) descend(w[static_cast<std::size_t>(rank)], rank, step - 1);
    for (std::size_t fragment = 0; fragment < how.fragments; ++fragment) {
      for (std::size_t i = start_of(fragment); i < start_of(fragment + 1); ++i) {
        const auto send = [&] {
          for (const std::size_t r : {0, 1})
            sent[r][i] = is_sent_after(fragment, step) ? w[r][i] : sent[r][i];
        };
        if (how.delay == 0) send();
        if (step >= how.delay && is_sent_after(fragment, step - how.delay)) {
          velocity[i] = how.outer_momentum * velocity[i] + ((sent[0][i] + sent[1][i]) / 2 - global_model[i]);
          global_model[i] += how.outer_rate * velocity[i];
          for (const std::size_t r : {0, 1}) w[r][i] = global_model[i] + (w[r][i] - sent[r][i]);
        }
        send();
      }
    }
  }
  return w;
}

/// A model of bf16 values behind SyncHooks::read and write.
struct Rounded {
  explicit Rounded(std::size_t size) : bits(size) {}

  SyncOptions options(const std::string& method) {
    return {.method = method,
            .hooks = {.read =
                          [this](std::size_t, std::size_t offset, std::span<float> to) {
                            ++accesses;
                            for (float& value : to) value = simd::from_bfloat16(bits[offset++]);
                          },
                      .write =
                          [this](std::size_t, std::size_t offset, std::span<const float> from) {
                            ++accesses;
                            for (const float value : from) bits[offset++] = simd::to_bfloat16(value);
                          }}};
  }

  std::vector<std::uint16_t> bits;
  std::size_t accesses = 0;
};

}  // namespace

TEST_CASE("bsp takes the step of the mean gradient of the ranks that have data") {
  for (const Op op : {Op::average, Op::sum}) {
    Values expected(model_size);
    for (std::uint64_t step = 0; step < 5; ++step) {
      const Rank first = step < 2 ? 0 : 1;
      for (std::size_t i = 0; i < model_size; ++i) {
        float sum = 0;
        for (Rank rank = first; rank < 3; ++rank) sum += expected[i] - sample(rank, step, i);
        expected[i] -= rate * sum / static_cast<float>(3 - first);
      }
    }
    const auto models = on_ranks(3, [&](Communicator& world) {
      Program program(world, {.reducer = {.op = op}});
      program.train_batches(world.rank() == 0 ? 2 : 5);
      return program.w;
    });
    CHECK(all_equal(models));
    CHECK(largest_difference(models[0], expected) < few_roundings);
  }
}

TEST_CASE("local follows its formulas, with fragments, delay and an outer optimizer") {
  for (const Streaming& how : {Streaming{4, 1, 0},
                               {4, 1, 0, 0.7F, 0.5F},
                               {4, 2, 0},
                               {6, 3, 1},
                               {6, 3, 2, 0.7F, 0.5F},
                               {3, 1, 3},
                               {32, 32, 1}}) {
    const std::string method =
        fmt::format("local:period={}:fragments={}:delay={}:outer-lr={}:outer-momentum={}", how.period,
                    how.fragments, how.delay, how.outer_rate, how.outer_momentum);
    for (const std::uint64_t steps : {3, 17, 41}) {
      INFO(method << " after " << steps);
      const auto models = replicas_after(2, {.method = method}, steps);
      const auto expected = streamed_replicas(how, steps);
      CHECK(largest_difference(models[0], expected[0]) < few_roundings);
      CHECK(largest_difference(models[1], expected[1]) < few_roundings);
    }
  }
}

TEST_CASE("fragments take turns evenly, also if they do not divide the period") {
  const auto phases = methods::make_phases("local:warmup=2:period=7:fragments=3", 0, 2, 0, 0);
  const auto& policy = std::get<methods::LockstepPolicy>(phases.back().policy);
  std::string turns;
  for (std::uint64_t step = 2; step < 16; ++step)
    turns += policy.exchanges({.step = step}) ? std::to_string(policy.fragment(step)) : "-";
  CHECK(turns == "--0-1-2--0-1-2");
}

TEST_CASE("finish() sends the steps since the last exchanges") {
  Values mean(model_size);
  for (const Rank rank : {0, 1}) {
    Values own(model_size);
    for (std::uint64_t step = 0; step < 3; ++step) descend(own, rank, step);
    for (std::size_t i = 0; i < model_size; ++i) mean[i] += own[i] / 2;
  }
  for (const char* method : {"local:period=8", "local:period=8:fragments=2:outer-momentum=0",
                             "local:period=3:delay=2:outer-momentum=0"}) {
    INFO(method);
    const auto models = trained(2, {.method = method}, 3);
    CHECK(all_equal(models));
    CHECK(largest_difference(models[0], mean) < few_roundings);
  }
}

TEST_CASE("a rank without data does not hold the others back") {
  Values alone(model_size);
  for (std::uint64_t step = 0; step < 21; ++step) descend(alone, 1, step);
  for (const char* method : {"local:period=4", "local:period=4:fragments=2:delay=1", "selsync:window=2"}) {
    INFO(method);
    const auto models = on_ranks(2, [&](Communicator& world) {
      Program program(world, {.method = method});
      program.train_batches(world.rank() == 0 ? 0 : 21);
      program.sync.finish();
      return program.w;
    });
    CHECK(largest_difference(models[0], alone) < few_roundings);
  }
}

TEST_CASE("error feedback sends all of a change in the end, with few bytes") {
  for (const char* codec : {"int4", "topk:density=0.1", "blocktopk:density=0.1:block=64:values=2bit",
                            "blocktopk:density=0.1:values=2bit:sum=everywhere", "powersgd:rank=1"}) {
    INFO(codec);
    const auto models = on_ranks(2, [&](Communicator& world) {
      Program program(world,
                      {.method = "local:period=2:fragments=2:outer-momentum=0", .reducer = {.codec = codec}});
      // Only the first step changes the model.
      while (const auto request = program.sync.next(600)) {
        if (request->step == 0) program.answer(*request);
      }
      if (program.sync.statistics().sent_bytes > 300 * model_size * sizeof(float) * 3 / 4)
        throw Error("too many bytes");
      return program.w;
    });
    Values mean(model_size);
    for (std::size_t i = 0; i < model_size; ++i) mean[i] = rate * (sample(0, 0, i) + sample(1, 0, i)) / 2;
    CHECK(largest_difference(models[0], mean) < 1e-4F);
  }
}

TEST_CASE("with a graph, a replica becomes the mean of itself and its peers") {
  const std::string method = "gossip:wait=on:graph=pairs";
  const auto models = replicas_after(3, {.method = method}, 1);
  for (Rank rank = 0; rank < 3; ++rank) {
    const auto phases = methods::make_phases(method, rank, 3, 0, 0);
    std::vector<Rank> peers = std::get<methods::LockstepPolicy>(phases[0].policy).graph(1).from;
    peers.push_back(rank);
    Values mean(model_size);
    for (const Rank peer : peers) {
      for (std::size_t i = 0; i < model_size; ++i)
        mean[i] += rate * sample(peer, 0, i) / static_cast<float>(peers.size());
    }
    CHECK(largest_difference(models[static_cast<std::size_t>(rank)], mean) < few_roundings);
  }
}

TEST_CASE("the vote of one rank lets all ranks exchange") {
  const auto exchanges = on_ranks(3, [](Communicator& world) {
    Values w(4);
    Synchronizer sync(world, {{.name = "w", .values = w}},
                      {.method = "selsync:window=0:smoothing=1:delta=0.5"});
    std::string after;
    for (std::uint64_t step = 1; step <= 4; ++step) {
      while (const auto request = sync.next(step))
        std::ranges::fill(sync.gradients(), world.rank() == 1 && step >= 3 ? 9.0F : 1.0F);
      after += std::to_string(sync.statistics().exchanges);
    }
    return after;
  });
  CHECK(exchanges == std::vector<std::string>(3, "0011"));
}

TEST_CASE("momentum is kept, averaged or reset when replicas are averaged") {
  for (const std::string policy : {"keep", "average", "reset"}) {
    const auto velocities = on_ranks(2, [&](Communicator& world) {
      Program program(world, {.method = "local:period=1:optimizer-state=" + policy}, 0.9F);
      program.train(1);
      return program.velocity;
    });
    const float own = -sample(0, 0, 7);
    CHECK(velocities[0][7] == (policy == "keep" ? own : policy == "reset" ? 0 : (own - sample(1, 0, 7)) / 2));
  }
}

TEST_CASE("the order of ready() changes neither bits nor bytes") {
  const auto run = [](const std::vector<std::size_t>& order) {
    return on_ranks(2, [&](Communicator& world) {
      Program program(world, {.reducer = {.bucket_bytes = 64, .first_bucket_bytes = 64, .codec = "int4"}});
      while (const auto request = program.sync.next(4)) {
        program.answer(*request);
        for (std::size_t i = 0; request->wants_gradient && i < order.size(); ++i)
          program.sync.ready(order[i]);
      }
      return std::pair(program.w, program.sync.statistics().sent_bytes);
    });
  };
  const auto expected = run({2, 1, 0});
  for (const auto& order : std::vector<std::vector<std::size_t>>{{0, 1, 2}, {0}, {2}, {}})
    CHECK(run(order) == expected);
}

TEST_CASE("a step without an exchange touches no tensor") {
  run_local(2, local_options(), [](Communicator& world) {
    Rounded model(100);
    Synchronizer sync(world, {{.name = "w", .count = 100}},
                      model.options("local:period=20:fragments=2:delay=1"));
    sync.next();
    model.accesses = 0;
    const std::uint64_t bytes = sync.statistics().sent_bytes;
    while (sync.step() < 9) sync.next();
    if (model.accesses > 0 || sync.statistics().sent_bytes > bytes) throw Error("a local step was not free");
  });
}

TEST_CASE("the rounding of the model's type does not count as a change") {
  // The first change leaves a global model that bf16 cannot hold. With outer-lr > 2, its error would grow
  // without bound.
  for (const char* method :
       {"local:period=1:fragments=1:delay=1:outer-lr=3", "local:period=2:fragments=2:outer-lr=3"}) {
    INFO(method);
    const auto values = on_ranks(2, [&](Communicator& world) {
      Rounded model(300'000);  // more than is staged at once
      std::ranges::fill(model.bits, simd::to_bfloat16(1));
      Synchronizer sync(world, {{.name = "w", .count = model.bits.size()}}, model.options(method));
      while (const auto request = sync.next(20)) {
        if (!request->wants_gradient && request->step == 0 && world.rank() == 0)
          std::ranges::fill(model.bits, simd::to_bfloat16(1 + 1.0F / 128));
      }
      sync.finish();
      return std::pair(simd::from_bfloat16(model.bits.front()), simd::from_bfloat16(model.bits.back()));
    });
    CHECK(values[0] == std::pair(1 + 2.0F / 128, 1 + 2.0F / 128));
    CHECK(values[1] == values[0]);
  }
}

TEST_CASE("a delayed exchange does not wait for the other ranks before it is due", "[slow]") {
  std::promise<void> gets_ahead;
  const std::future<void> is_ahead = gets_ahead.get_future();
  run_local(2, local_options(), [&](Communicator& world) {
    // If rank 0 fails, its promise is broken, so that rank 1 goes on and the error is reported.
    std::promise<void> own = world.rank() == 0 ? std::move(gets_ahead) : std::promise<void>();
    Values w(std::size_t{70} << 18U);  // more chunks of the usual size than operations may be in flight
    Synchronizer sync(world, {{.name = "w", .values = w}},
                      {.method = "local:period=4:delay=3", .reducer = {.codec = "bf16"}});
    while (const auto request = sync.next(8)) {
      if (request->step == 6 && request->wants_gradient) own.set_value();
      if (world.rank() == 1) is_ahead.wait();
    }
  });
}

TEST_CASE("with shards, bsp has the same bits on any number of ranks") {
  const auto run = [](Rank ranks) {
    return on_ranks(ranks, [](Communicator& world) {
      Program program(world, {.reducer = {.shards = 4}, .totals = 1});
      const Shards own = shards_of_rank(4, world.rank(), world.size());
      while (const auto request = program.sync.next(3)) {
        if (!request->wants_gradient && program.sync.totals()[0] != 4) throw Error("wrong totals");
        if (!request->wants_gradient) program.answer(*request);
        for (std::size_t shard = own.first; request->wants_gradient && shard < own.last; ++shard) {
          program.sync.totals()[0] = 1;
          for (std::size_t i = 0; i < model_size; ++i)
            program.sync.gradients()[i] = program.w[i] - sample(static_cast<Rank>(shard), request->batch, i);
          for (const std::size_t tensor : {0, 2, 1}) program.sync.ready(tensor);
        }
      }
      program.sync.finish();
      return program.w;
    })[0];
  };
  for (const Rank ranks : {2, 3, 4}) CHECK(run(ranks) == run(1));
}
