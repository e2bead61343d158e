// Replicas of several ranks. The random runs compare them with a scalar reference, also on GPUs.
#include <fmt/format.h>

#include "support/shapes.hpp"
#include "synchronizer/saved_state.hpp"
#include "unit/sync/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;

namespace {

template <class Body>
auto on_hosts(std::string_view hosts, const Body& body) {
  const Shape shape(hosts);
  LocalOptions options = shape.options();
  options.background_thread = true;
  options.core.log_level = "error";
  std::vector<std::invoke_result_t<Body, Communicator&>> results(shape.nodes.size());
  run_local(shape.ranks(), options,
            [&](Communicator& world) { results[static_cast<std::size_t>(world.rank())] = body(world); });
  return results;
}

/// Each rank takes the mean gradient of some sources of data. Steps are clipped, since a linear rule would
/// give the same mean however the ranks are grouped.
Values clipped_descent(Communicator& world, const std::string& method, const std::vector<Rank>& sources) {
  Values w(model_size);
  Synchronizer sync(world, {{.name = "w", .values = w}}, {.method = method});
  sync.set_batch_size(sources.size(), 5);
  while (const auto request = sync.next(40)) {
    const std::span<float> g = sync.gradients();
    for (std::size_t i = 0; i < w.size(); ++i) {
      if (request->wants_gradient) {
        g[i] = w[i];
        for (const Rank source : sources)
          g[i] -= sample(source, request->step, i) / static_cast<float>(sources.size());
      } else {
        w[i] -= 0.5F * std::clamp(g[i], -0.1F, 0.1F);
      }
    }
    if (request->wants_gradient) sync.ready(0);
  }
  sync.finish();
  return w;
}

}  // namespace

TEST_CASE("a node or site learns as one rank with all of its samples would") {
  const std::string method = GENERATE("local:period=4", "local:period=6:fragments=3:delay=2");
  const Values expected =
      on_ranks(2, [&](Communicator& world) {
        return clipped_descent(world, method, world.rank() == 0 ? std::vector{0, 2, 4} : std::vector{1, 3});
      }).front();
  const auto error_with = [&](std::string_view hosts, const char* option) {
    const auto models = on_hosts(
        hosts, [&](Communicator& world) { return clipped_descent(world, method + option, {world.rank()}); });
    return largest_difference(models.back(), expected);
  };
  CHECK(error_with("a1 a2 a1 a2 a1", ":replica=node") < 1e-5F);
  CHECK(error_with("a1 b1 a2 b2 a1", ":replica=site") < 1e-5F);
  CHECK(error_with("a1 a2 a1 a2 a1", "") > 1e-2F);
}

TEST_CASE("a node takes whole steps as long as any of its ranks has data") {
  const Op op = GENERATE(Op::average, Op::sum);
  const auto results = on_hosts("a1:3 a2:2 a3", [&](Communicator& world) {
    Values w(8);
    Synchronizer sync(
        world, {{.name = "w", .values = w}},
        {.method = "local:period=4:replica=node:outer-momentum=0", .reducer = {.op = op}, .totals = 1});
    const std::uint64_t batches =
        std::array{0U, 20U, 7U, 12U, 5U, 16U}[static_cast<std::size_t>(world.rank())];
    float shared_batches = 0;
    bool has_data = true;
    while (const auto request = has_data ? sync.next() : sync.next_without_data()) {
      if (request->wants_gradient) {
        has_data = request->step < batches;
        std::ranges::fill(sync.gradients(), op == Op::sum ? 1.0F / 6 : 1);
        sync.totals()[0] = 1;
      } else {
        workspace::host().add(w, sync.gradients());
        shared_batches += sync.totals()[0];
      }
    }
    sync.finish();
    return std::pair(w[0], shared_batches);
  });
  for (std::size_t rank = 0; rank < results.size(); ++rank) {
    CHECK(std::abs(results[rank].first - 20) < 1e-4F);
    CHECK(results[rank].second == std::array<float, 6>{27, 27, 27, 17, 17, 16}[rank]);
  }
}

TEST_CASE("a step of a node may average several gradients, and ranks may differ in their number") {
  // Rank r adds r + 1 to the gradient in each of its passes. The last rank runs out of data.
  using Passes = std::array<int, 3>;
  const auto [passes, last_rank_steps, expected] = GENERATE(table<Passes, bool, float>({
      {{1, 1, 1}, true, 2},
      {{3, 3, 3}, true, 2 + 2 + 2},
      {{1, 1, 0}, true, 2},  // a rank that has not called average_in_replica() contributes in next()
      {{2, 2, 1}, true, 2 + 1.5F},
      {{2, 2, 1}, false, 2 + 1.5F},
      {{3, 1, 0}, false, 1.5F + 1 + 1},
  }));
  CAPTURE(passes, last_rank_steps);
  const auto results = on_hosts("a1:3", [&, counts = passes, steps = last_rank_steps](Communicator& world) {
    Values w(8);
    Synchronizer sync(world, {{.name = "w", .values = w}}, {.method = "local:period=2:replica=node"});
    const auto own = static_cast<float>(world.rank() + 1);
    sync.next();
    std::ranges::fill(sync.gradients(), own);
    for (int pass = 0; pass < counts[static_cast<std::size_t>(world.rank())]; ++pass) {
      for (float& value : sync.gradients()) value += pass > 0 ? own : 0;
      sync.average_in_replica();
    }
    const Request update = (world.rank() < 2 || steps ? sync.next() : sync.next_without_data()).value();
    const std::tuple result(update.wants_gradient, update.step, sync.gradients()[0]);
    sync.finish();
    return result;
  });
  for (const auto& [wants_gradient, step, gradient] : results) {
    CHECK_FALSE(wants_gradient);
    CHECK(step == 0);
    CHECK(std::abs(gradient - expected) < 1e-5F);
  }
}

TEST_CASE("average_in_replica() is refused where a step has no such passes") {
  const auto [method, op, reason] =
      GENERATE(table<const char*, Op, const char*>({{"bsp", Op::average, "replica_ranks is above 1"},
                                                    {"local:replica=node", Op::sum, "needs Op::average"}}));
  const auto average = [options = SyncOptions{.method = method, .reducer = {.op = op}}](Communicator& world) {
    Program program(world, options);
    program.sync.next();
    program.sync.average_in_replica();
    return 0;
  };
  CHECK_THROWS_WITH(on_hosts("a1:2", average), ContainsSubstring(reason));
}

TEST_CASE("only bf16 gradients of bf16 parameters cross nodes as bf16, unless their bits are promised") {
  constexpr std::size_t count = 1 << 16;
  static constexpr float exact = 1 + 0x1p-12F;
  // The last rank has these types of weights and gradients, and the others have bf16.
  const auto [hosts, order, weights, gradients, is_rounded] =
      GENERATE(table<const char*, Order, DType, DType, bool>(
          {{"a1 a2", Order::levels, DType::bf16, DType::bf16, true},
           {"a1:2 a2:2", Order::levels, DType::bf16, DType::bf16, true},
           {"a1 a2", Order::canonical, DType::bf16, DType::bf16, false},
           {"a1 a2", Order::levels, DType::f32, DType::bf16, false},
           {"a1 a2", Order::levels, DType::bf16, DType::f32, false},
           {"a1 a2", Order::levels, DType::f16, DType::f32, false},
           {"a1:2", Order::levels, DType::bf16, DType::bf16, false}}));
  CAPTURE(hosts, order, weights, gradients);
  const auto results = on_hosts(hosts, [sum_order = order,
                                        of_last = std::pair(weights, gradients)](Communicator& world) {
    Values memory(count);
    Values norm(8);
    const auto [type, gradient_type] =
        world.rank() == world.size() - 1 ? of_last : std::pair(DType::bf16, DType::bf16);
    Synchronizer sync(
        world,
        {{.name = "w", .values = {memory.data(), count, type}, .gradient = {nullptr, 0, gradient_type}},
         {.name = "norm", .values = norm}},
        {.reducer = {.order = sum_order}});
    sync.next(1);
    const std::uint64_t before = sync.statistics().sent_bytes;
    std::ranges::fill(sync.gradients(), exact);
    sync.next(1);
    const std::tuple result(sync.gradient(0)[0], sync.gradient(1)[0], sync.statistics().sent_bytes - before);
    sync.next(1);
    sync.finish();
    return result;
  });
  for (const auto& [of_bf16, of_fp32, bytes] : results) {
    CHECK(of_bf16 == (is_rounded ? 1 : exact));
    CHECK(of_fp32 == exact);
    if (std::string_view(hosts) == "a1 a2") CHECK(bytes / count == (is_rounded ? 2 : 4));
  }
}

TEST_CASE("fp32 gradients of bf16 parameters keep their precision, in the program's buffers or in tutti's") {
  const std::string method = GENERATE("bsp", "auto", "local:replica=site");
  const bool has_own_buffer = GENERATE(false, true);
  CAPTURE(method, has_own_buffer);
  const auto means = on_hosts("a1 a2 b1 b2", [&](Communicator& world) {
    std::vector<bfloat16> w(1000);
    Values own(has_own_buffer ? w.size() : 0);
    Synchronizer sync(world, {{.name = "w", .values = w, .gradient = own}}, {.method = method});
    if (method == "auto") {
      State start = sync.save().common();
      start.set("method/plan", std::string("bsp"));
      sync.restore(start);
    }
    float mean = 0;
    while (sync.begin(1)) {
      const std::span<float> gradient = has_own_buffer ? std::span(own) : sync.gradient(0);
      std::ranges::fill(gradient, world.rank() % 2 == 0 ? 1 + 0x1p-10F : -1);
      sync.reduce();
      mean = gradient[7];
    }
    sync.finish();
    return mean;
  });
  CHECK(means == Values(4, 0x1p-11F));
}

TEST_CASE("a node that diverges is dropped as a whole, although it has most of the ranks") {
  const std::string method =
      GENERATE("local:period=4:replica=node", "local:period=4:fragments=2:delay=1:replica=node+int4");
  const float bad = GENERATE(1e8F, NAN);
  const auto results = on_hosts("a1:4 a2", [&](Communicator& world) {
    Program program(world, {.method = method});
    program.train(13);
    if (world.rank() == 2) std::ranges::fill(program.w, bad);
    program.train(50);
    program.sync.finish();
    return std::pair(program.w, program.sync.statistics().drops);
  });
  for (std::size_t rank = 0; rank < results.size(); ++rank) {
    CHECK(has_learned({results[rank].first}));
    CHECK(results[rank].second == (rank < 4 ? 1 : 0));
  }
}

TEST_CASE("the ranks of a replica cannot have different paces") {
  const auto train = [](Communicator& world) {
    Program(world, {.method = "local:pace=1,1,1,0.5:replica=node"}).train(4);
    return 0;
  };
  CHECK_THROWS_WITH(on_hosts("a1:2 a2:2", train),
                    ContainsSubstring("give all ranks of a replica the same pace"));
}

TEST_CASE("auto resumes a plan for nodes in a job of any shape") {
  const auto [hosts, replica_ranks] =
      GENERATE(table<const char*, Rank>({{"a1:2 a2", 2}, {"a1:3", 1}, {"a1 a2", 1}}));
  const auto found = on_hosts(hosts, [](Communicator& world) {
    State state;
    state.set_integer("step", 8);
    state.set_integer("ranks_differ", 0);
    state.set(fmt::format("{}{}", synchronizer::method_prefix, synchronizer::plan_name),
              "local:period=4:fragments=1:delay=1:pace=auto:replica=node+int4");
    Program program(world, {.method = "auto"});
    program.sync.restore(state);
    const Request first = program.sync.next(40).value();
    CHECK_THAT(program.sync.statistics().plan, !ContainsSubstring("pace"));  // this program has not asked
    program.answer(first);
    program.train(40);
    program.sync.finish();
    return std::pair(first.replica_ranks, program.w);
  });
  CHECK(found[0].first == replica_ranks);
  CHECK(has_learned({found[0].second, found[1].second}));
}
