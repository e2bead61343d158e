// Replicas of several ranks. The random runs compare them with a scalar reference, also on GPUs.
#include <fmt/format.h>

#include "support/shapes.hpp"
#include "synchronizer/saved_state.hpp"
#include "unit/synchronizer/toy.hpp"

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
  const std::string method =
      GENERATE("local:period=4", "local:period=6:fragments=3:delay=2:outer-momentum=auto");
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
    Synchronizer sync(world, {{.name = "w", .values = w}},
                      {.method = "local:period=4:replica=node", .reducer = {.op = op}, .totals = 1});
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
              "local:period=4:fragments=1:delay=1:outer-momentum=auto:replica=node+int4");
    Program program(world, {.method = "auto"});
    program.sync.restore(state);
    const Request first = program.sync.next(40).value();
    program.answer(first);
    program.train(40);
    program.sync.finish();
    return std::pair(first.replica_ranks, program.w);
  });
  CHECK(found[0].first == replica_ranks);
  CHECK(has_learned({found[0].second, found[1].second}));
}
