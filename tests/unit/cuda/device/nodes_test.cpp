// Tests GPU buffers on several simulated nodes: the levels of reductions, their bits, and the bytes between
// nodes.
#include <fmt/ranges.h>

#include <array>
#include <cmath>
#include <map>
#include <numeric>
#include <set>

#include "base/canonical.hpp"
#include "collectives/communicator/state.hpp"
#include "cuda/device/levels.hpp"
#include "gpu/fakes/device_buffer_memory.hpp"
#include "support/amount.hpp"
#include "support/catch.hpp"
#include "support/shapes.hpp"
#include "unit/core/conformance/cases.hpp"
#include "unit/cuda/codecs/reducer_runs.hpp"
#include "unit/cuda/device/device_array.hpp"

using namespace tutti;
using fakes::DeviceArray;
using fakes::expect;

namespace {

using Nodes = std::vector<std::int32_t>;  // the node of each rank

Nodes even_nodes(int nodes, int gpus) {
  Nodes all;
  for (int rank = 0; rank < nodes * gpus; ++rank) all.push_back(rank / gpus);
  return all;
}

struct Cluster : fakes::Setup {
  /// With many ranks, the protection of device memory would take most of the time.
  explicit Cluster(const Nodes& nodes, bool nccl = true)
      : Setup(static_cast<Rank>(nodes.size()), nccl, nodes.size(), {}, {.open = nodes.size() > 8}) {
    options.shared_memory = true;
    options.nodes = nodes;
    options.core.timeout = Seconds(120);
  }

  explicit Cluster(const Shape& shape, bool nccl = true) : Cluster(shape.nodes, nccl) {
    options.sites = shape.sites;
  }

  void run(const std::function<void(Communicator&)>& body) {
    run_local(static_cast<Rank>(options.nodes.size()), options, body);
  }

  /// Makes a call twice, and returns the bytes that the first node or site sends to the others in the second
  /// call, with NCCL or as messages.
  double bytes_leaving(const Shape& shape, const std::function<void(Communicator&)>& call) {
    std::atomic<std::uint64_t> leaving = 0;
    run([&](Communicator& world) {
      fakes::FakeNccl& nccl = *nccls[static_cast<std::size_t>(world.rank())];
      call(world);
      nccl.take_traffic();
      const std::vector<std::uint64_t> before = collectives::state_of(world).bytes_sent_by_peer();
      call(world);
      const std::vector<std::uint64_t> after = collectives::state_of(world).bytes_sent_by_peer();
      std::map<Rank, std::uint64_t> by_nccl = nccl.take_traffic().sent;
      for (std::size_t peer = 0; peer < after.size(); ++peer) {
        if (shape.top_groups()[static_cast<std::size_t>(world.rank())] != 0 || shape.top_groups()[peer] == 0)
          continue;
        // With sites, the peers of NCCL are those of the site's own communicator.
        leaving +=
            std::ranges::max(shape.sites) > 0 ? after[peer] - before[peer] : by_nccl[static_cast<Rank>(peer)];
      }
    });
    return static_cast<double>(leaving);
  }
};

/// Returns the sum that a rank has after its level `depth`, as a formula.
std::string formula(const std::vector<cuda::Levels>& levels, Rank rank, std::size_t depth) {
  if (depth == 0) return std::to_string(rank);
  const std::vector<Rank>& ranks = levels[static_cast<std::size_t>(rank)].at(depth - 1).ranks;
  return base::canonical_sum(
      static_cast<std::uint32_t>(ranks.size()),
      [&](std::uint32_t i) { return formula(levels, ranks[i], depth - 1); },
      [](const std::string& a, const std::string& b) {
        return "(" + std::min(a, b) + "+" + std::max(a, b) + ")";
      });
}

/// The most that any node has sent, and the most peers and collectives of a rank.
struct Counted {
  double to_other_nodes = 0;  ///< in units of the buffer's size
  std::size_t peers = 0;
  std::uint64_t collectives = 0;
};

/// Counts a step of a Reducer, and checks its result.
Counted count_step(const Nodes& nodes, ReducerOptions options) {
  constexpr std::size_t count = std::size_t{1} << 15U;
  Cluster cluster(nodes);
  cluster.run([&](Communicator& world) {
    DeviceArray<float> gradient(cluster, world, std::vector(count, static_cast<float>(world.rank() % 2)));
    ReducerOptions own = options;
    own.stream = gradient.stream();
    Reducer reducer(world, {{.name = "w", .count = count}}, own);
    reducer.finish();  // the set-up and the rehearsals are not counted
    world.wait_all();
    cluster.nccls[static_cast<std::size_t>(world.rank())]->take_traffic();
    reducer.pack(std::array{Reducer::Source{0, gradient.span().data()}});
    reducer.finish();
    world.wait_all();
    for (const float average : gradient.read(reducer.gradient(0)))
      expect(std::abs(average - 0.5F) < 1e-6F, "the average is {}", average);
  });
  Counted most;
  std::map<std::int32_t, double> of_nodes;
  for (std::size_t rank = 0; rank < nodes.size(); ++rank) {
    const fakes::FakeNccl::Traffic traffic = cluster.nccls[rank]->take_traffic();
    double& remote = of_nodes[nodes[rank]];
    for (const auto& [peer, bytes] : traffic.sent)
      remote += nodes[static_cast<std::size_t>(peer)] != nodes[rank] ? static_cast<double>(bytes) : 0;
    most = {std::max(most.to_other_nodes, remote / (count * sizeof(float))),
            std::max(most.peers, traffic.sent.size()), std::max(most.collectives, traffic.collectives)};
  }
  return most;
}

}  // namespace

TEST_CASE("levels add in canonical order for any ranks and nodes, with few peers") {
  std::vector<Nodes> layouts{
      {0, 1, 0, 1}, {0, 0, 1}, {0, 0, 0, 0, 1, 1, 2, 2}, even_nodes(125, 8), even_nodes(67, 4)};
  for (const int gpus : {1, 2, 3, 4, 6, 8}) {
    for (const int nodes : {1, 2, 3, 5, 8, 17, 22, 33}) layouts.push_back(even_nodes(nodes, gpus));
  }
  for (const Nodes& nodes : layouts) {
    const auto ranks = static_cast<Rank>(nodes.size());
    const collectives::Topology topology = collectives::topology_of(nodes);
    INFO(ranks << " ranks on " << topology.nodes() << " nodes");
    std::vector<cuda::Levels> levels;
    std::size_t peers = 0;
    for (Rank rank = 0; rank < ranks; ++rank) {
      levels.push_back(cuda::levels_in(Order::canonical, topology, rank));
      std::size_t own = 0;
      for (const cuda::Level& level : levels.back()) own += level.ranks.size() - 1;
      peers = std::max(peers, own);
    }
    const std::string canonical = formula({{cuda::level_of_all(ranks, 0)}}, 0, 1);
    for (const Rank rank : {0, ranks / 2, ranks - 1}) {
      const cuda::Levels& own = levels[static_cast<std::size_t>(rank)];
      if (own.back().is_owner()) CHECK(formula(levels, rank, own.size()) == canonical);
    }
    CHECK(peers <= (ranks <= 16 ? 15 : ranks < 256 ? 30 : 37));
  }
}

TEST_CASE("random calls on several nodes have the bits of the reference, also with 3 and 6 GPUs in a node") {
  std::vector<Nodes> layouts{even_nodes(2, 2), even_nodes(2, 3), even_nodes(3, 2),
                             {0, 0, 1},        {0, 1, 0, 1, 1},  even_nodes(3, 6)};
  if (is_long_test())
    layouts.insert(layouts.end(), {even_nodes(2, 6), even_nodes(3, 4), even_nodes(19, 2), even_nodes(11, 3)});
  std::uint64_t seed = 0;
  for (const Nodes& nodes : layouts) {
    for (const bool nccl : {true, false}) {
      if (!nccl && nodes.size() > 5 && !is_long_test()) continue;
      INFO(fmt::format("nodes {}, NCCL {}", fmt::join(nodes, " "), nccl));
      Cluster cluster(nodes, nccl);
      const std::uint64_t first = ++seed * 1000;
      cluster.run([&](Communicator& world) {
        fakes::DeviceBufferMemory memory(cluster.device(world.rank()), true);
        for (std::uint64_t i = 0; i < (is_long_test() ? 60 : 12); ++i) {
          conformance::Case test = conformance::random_device_case(first + i, world.size());
          test.count = test.count % 2000 + 1;
          // The first calls are the ones whose bits depend most on the levels.
          constexpr std::array types{DType::f32, DType::bf16, DType::bf16, DType::f16};
          if (i < types.size())
            test = {.type = types[i],
                    .op = Op::average,
                    .count = 777,
                    .exact = false,
                    .any_order = i >= 2,
                    .seed = first + i};
          const std::string problem = run_case(world, test, &memory);
          expect(problem.empty(), "{}", problem);
        }
      });
    }
  }
}

TEST_CASE("each byte leaves a node once, and the default is NCCL's own allreduce") {
  for (const int nodes : {2, 8, 16}) {
    if (nodes > 2 && !is_long_test()) continue;
    const Nodes layout = even_nodes(nodes, 8);
    const Counted plain = count_step(layout, {});
    const Counted canonical = count_step(layout, {.order = Order::canonical});
    const Counted int8 = count_step(layout, {.codec = "int8"});
    fmt::print(
        "{} nodes of 8 GPUs: a node sends {:.3f} n to other nodes in canonical order, {:.3f} n with int8; {} "
        "peers\n",
        nodes, canonical.to_other_nodes, int8.to_other_nodes, canonical.peers);
    CHECK((plain.collectives == 1 && plain.peers == 0));
    CHECK(canonical.to_other_nodes == 2.0 * (nodes - 1) / nodes);
    CHECK((int8.to_other_nodes > 0 && int8.to_other_nodes <= 0.28 * canonical.to_other_nodes));
    CHECK(canonical.peers == static_cast<std::size_t>(7 + nodes - 1));
    CHECK(int8.peers == canonical.peers);
  }
}

TEST_CASE("codecs in two levels lose no gradient, and continue to the bit from a saved state") {
  using namespace reducer_runs;
  std::uint64_t seed = 0;
  for (const std::string codec :
       {"int4:feedback=on", "onebit", "topk:density=0.1:reuse=2", "powersgd:rank=1"}) {
    for (const Nodes& nodes : {even_nodes(2, 3), Nodes{0, 1, 0, 1, 1}, even_nodes(2, 6)}) {
      if (++seed % 3 != (codec == "onebit" || codec.starts_with("topk") ? 2 : 1) && !is_long_test()) continue;
      INFO(fmt::format("{} on the nodes {}", codec, fmt::join(nodes, " ")));
      Cluster cluster(nodes, seed % 4 != 0);
      cluster.run([&](Communicator& world) {
        const auto device = cluster.devices[static_cast<std::size_t>(world.rank())];
        const ReducerScenario flat{.seed = seed,
                                   .counts = {340, 7, 600, 1200, 90},
                                   .order = {4, 3, 2, 1, 0},
                                   .missing = 5,
                                   .bucket_bytes = 6000,
                                   .codec = codec,
                                   .op = Op::sum};
        ReducerScenario in_levels = flat;
        in_levels.order_of_additions = {};
        // It begins with residuals of the host, of which each rank has some for every element.
        const Outcome first = on_host(world, flat);
        const Outcome second = on_device(world, in_levels, device, shared(world, first.state));
        const State state = shared(world, second.state);
        std::vector<float> of_rank_0 = second.values;
        world.broadcast(of_rank_0, 0);
        expect(second.values == of_rank_0, "the ranks have different results");

        std::size_t at = 0;
        const std::size_t elements = second.values.size() / steps;
        for (std::size_t parameter = 0; parameter < flat.counts.size(); at += flat.counts[parameter++]) {
          std::vector<double> lost(flat.counts[parameter]);
          const auto add = [&](std::span<const float> values, double sign) {
            for (std::size_t i = 0; i < lost.size(); ++i) lost[i] += sign * static_cast<double>(values[i]);
          };
          for (std::size_t step = 0; step < 2 * steps; ++step) {
            for (Rank rank = 0; rank < world.size(); ++rank)
              add(values_of(seed, rank, step, parameter, lost.size()), 1);
            add(std::span((step < steps ? first : second).values).subspan(step % steps * elements + at), -1);
          }
          std::vector<int> holders(lost.size());
          for (const auto& [name, value] : state.entries()) {
            if (!name.ends_with(fmt::format("/residual/p{}", parameter))) continue;
            const auto values = state.array<float>(name);
            add(values, -1);
            for (std::size_t i = 0; i < lost.size() && name.find("/local/") != std::string::npos; ++i)
              holders[i] += values[i] != 0 ? 1 : 0;
          }
          expect(std::ranges::max(holders) <= 2,
                 "more than one rank of a node has a residual, which stays unsent");
          for (const double each : lost)
            expect(std::abs(each) < 1e-3, "{} of parameter {} is lost", each, parameter);
        }

        const Outcome whole = on_device(world, in_levels, device, shared(world, first.state), 2 * steps);
        const Outcome third = on_device(world, in_levels, device, state);
        expect(std::ranges::equal(third.values, std::span(whole.values).last(third.values.size())),
               "other bits after a restore");
      });
    }
  }
}

TEST_CASE("in canonical order, codecs on several nodes have the bits of the host") {
  for (const std::string codec : {"int8:feedback=on", "dgc:density=0.1:clip=1", "powersgd:rank=1"}) {
    Cluster cluster(even_nodes(2, 2));
    cluster.run([&](Communicator& world) {
      reducer_runs::ReducerScenario scenario = reducer_runs::scenario_of(3);
      scenario.codec = codec;
      const auto device = cluster.devices[static_cast<std::size_t>(world.rank())];
      expect(on_device(world, scenario, device) == on_host(world, scenario), "{}: other bits", codec);
    });
  }
}

TEST_CASE("codecs in two levels continue to the bit, in whatever order gradients become ready") {
  using namespace reducer_runs;
  for (const std::string codec :
       {"int8:feedback=on", "dgc:density=0.1:clip=1", "powersgd:rank=1", "topk:density=0.1:reuse=3"}) {
    Cluster cluster(even_nodes(2, 2));
    cluster.run([&](Communicator& world) {
      const auto device = cluster.devices[static_cast<std::size_t>(world.rank())];
      const ReducerScenario scenario{.counts = {340, 7, 600, 1200, 90},
                                     .order = {0, 3, 1, 4, 2},
                                     .missing = 5,
                                     .bucket_bytes = 6000,
                                     .codec = codec,
                                     .order_of_additions = {}};
      const Outcome whole = on_device(world, scenario, device, {}, 4);
      const Outcome first = on_device(world, scenario, device, {}, 2);
      const Outcome second = on_device(world, scenario, device, shared(world, first.state), 2);
      expect(std::ranges::equal(second.values, std::span(whole.values).last(second.values.size())),
             "{}: other bits after a restore", codec);
    });
  }
}

TEST_CASE("restore_local() keeps the residuals of slices that a rank no longer owns") {
  using namespace reducer_runs;
  Cluster cluster(even_nodes(2, 2));
  cluster.run([&](Communicator& world) {
    constexpr std::size_t count = 3000;
    DeviceArray<float> gradient(cluster, world, values_of(1, world.rank(), 0, 0, count));
    const auto make = [&](Order order) {
      return Reducer(world, {{.name = "w", .count = count}},
                     {.order = order, .stream = gradient.stream(), .codec = "onebit"});
    };
    // Returns what this rank has yet to add to the average.
    const auto unsent = [&](Reducer& reducer) {
      std::vector<float> sum(count);
      const State state = reducer.save_local();
      for (const auto& [name, value] : state.entries()) {
        if (!name.ends_with("/residual/w")) continue;
        const auto values = state.array<float>(name);
        const float weight = name.find("/owner/") != std::string::npos ? 1 : 0.25F;
        for (std::size_t i = 0; i < count; ++i) sum[i] += weight * values[i];
      }
      return sum;
    };
    Reducer flat = make(Order::canonical);
    flat.pack(std::array{Reducer::Source{0, gradient.span().data()}});
    flat.finish();
    Reducer in_levels = make(Order::any);
    in_levels.restore_local(flat.save_local());
    expect(unsent(in_levels) == unsent(flat), "residuals were lost");
  });
}

TEST_CASE("the sum of a node does not overflow fp16 if the average fits") {
  for (const Nodes& nodes : {even_nodes(2, 3), Nodes{0, 0, 0, 1, 1}}) {
    Cluster cluster(nodes);
    cluster.run([&](Communicator& world) {
      DeviceArray<float> gradient(cluster, world, std::vector(100, 60000.0F));
      Reducer reducer(world, {{.name = "w", .count = 100}}, {.stream = gradient.stream(), .codec = "fp16"});
      reducer.pack(std::array{Reducer::Source{0, gradient.span().data()}});
      reducer.finish();
      expect(gradient.read(reducer.gradient(0)) == std::vector(100, 60000.0F), "wrong averages");
    });
  }
}

TEST_CASE("in levels, GPUs in sites have the bits of the host, with and without codecs") {
  std::uint64_t seed = 0;
  for (const std::string codec :
       {"", "fp16", "int4", "topk:density=0.1", "dgc:density=0.1:clip=1", "powersgd:rank=1"}) {
    for (const std::string_view text :
         {"a1:2 a2:2 b1:2 b2:2", "a1:2 b1:3 a2:3", "a1 b1 a2 b2 a3", "a1:2 a2:3"}) {
      if (++seed % 3 != 0 && !is_long_test()) continue;
      INFO(codec << " on " << text);
      Cluster cluster(Shape(text), seed % 2 == 0);
      cluster.run([&](Communicator& world) {
        reducer_runs::ReducerScenario scenario = reducer_runs::scenario_of(seed);
        scenario.codec = codec;
        scenario.order_of_additions = Order::levels;
        const auto device = cluster.devices[static_cast<std::size_t>(world.rank())];
        expect(on_device(world, scenario, device) == on_host(world, scenario), "other bits");
      });
    }
  }
}

TEST_CASE("each byte of GPUs leaves a site once, also in the default order") {
  const Shape shape("a1:2 b1:2 a2:2 b2:2 a3:2");
  for (const auto& [codec, minimum] : {std::pair("", 1.0), std::pair("int8", 0.25)}) {
    constexpr std::size_t count = 1 << 15;
    Cluster cluster(shape);
    const double leaving = cluster.bytes_leaving(shape, [&, spec = std::string(codec)](Communicator& world) {
      DeviceArray<float> gradient(cluster, world, std::vector(count, 1.0F));
      Reducer reducer(world, {{.name = "w", .count = count}}, {.stream = gradient.stream(), .codec = spec});
      reducer.pack(std::array{Reducer::Source{0, gradient.span().data()}});
      reducer.finish();
      world.wait_all();
    });
    CHECK(leaving >= minimum * count * sizeof(float));
    CHECK(leaving <= 1.05 * minimum * count * sizeof(float));
  }
}

TEST_CASE("half types cross the slowest links of GPUs with two bytes, also in a reduce-scatter") {
  using schedule::Collective;
  for (const std::string_view text : {"a1:3 a2:3", "a1:2 b1:2 a2:3 b2:3"}) {
    const Shape shape(text);
    for (const DType type : {DType::bf16, DType::f16}) {
      const Collective collective = GENERATE(Collective::allreduce, Collective::reduce_scatter);
      INFO(schedule::name_of(collective) << " of " << name_of(type) << " on " << text);
      constexpr std::size_t count = 1920;
      Cluster cluster(shape);
      const double leaving = cluster.bytes_leaving(shape, [&](Communicator& world) {
        fakes::DeviceBufferMemory memory(cluster.device(world.rank()), true);
        const std::size_t blocks = collective == Collective::allreduce ? 1 : shape.nodes.size();
        const conformance::Case test{.collective = collective,
                                     .type = type,
                                     .op = Op::average,
                                     .count = count / blocks,
                                     .exact = false};
        const std::string problem = run_case(world, test, &memory);
        expect(problem.empty(), "{}", problem);
      });
      const auto minimum = static_cast<double>(collective == Collective::allreduce ? 2 * count : count);
      CHECK((leaving >= minimum && leaving <= 1.05 * minimum));
    }
  }
}

TEST_CASE("buckets that take some of the rails in turn have the bits of the host, also after a restore") {
  using namespace reducer_runs;
  Cluster cluster(even_nodes(2, 3));
  cluster.run([&](Communicator& world) {
    const ReducerScenario scenario{.counts = {65'001, 65'003},
                                   .order = {1, 0},
                                   .missing = 2,
                                   .bucket_bytes = 64,
                                   .codec = "int8:feedback=on",
                                   .order_of_additions = Order::levels};
    const auto device = cluster.devices[static_cast<std::size_t>(world.rank())];
    const State state = shared(world, on_host(world, scenario).state);
    expect(on_device(world, scenario, device, state) == on_host(world, scenario, state), "other bits");
  });
}

TEST_CASE("a level adds more contributions than one kernel launch takes") {
  Cluster cluster(Shape("a1:67 a2"));
  cluster.run([&](Communicator& world) {
    fakes::DeviceBufferMemory memory(cluster.device(world.rank()), true);
    const std::string problem =
        run_case(world,
                 conformance::Case{.type = DType::bf16, .op = Op::average, .count = 33, .exact = false},
                 &memory) +
        run_case(world, conformance::Case{.count = 33, .exact = false}, &memory);
    expect(problem.empty(), "{}", problem);
  });
}

TEST_CASE("a GPU keeps residuals only for its share and its slices") {
  const int nodes = GENERATE(1, 2);
  const std::string codec = GENERATE("int4", "topk");
  CAPTURE(nodes, codec);
  constexpr int gpus = 4;
  constexpr std::size_t count = 4096;
  Cluster cluster(even_nodes(nodes, gpus));
  std::atomic<std::size_t> bytes = 0;
  cluster.run([&](Communicator& world) {
    const DeviceArray<float> any(cluster, world, {0});
    const std::size_t before = cluster.device(world.rank()).allocated();
    std::vector<Reducer::Parameter> parameters;
    for (const char* const name : {"a", "b", "c", "d"}) parameters.push_back({.name = name, .count = count});
    const Reducer reducer(world, parameters, {.stream = any.stream(), .codec = codec});
    bytes += cluster.device(world.rank()).allocated() - before;
  });
  // Whole models: the gradients of each rank, the residual of each top-level group, and one for all owners.
  const int models = nodes * gpus + (nodes > 1 ? nodes : gpus) + (codec == "int4" ? 1 : 0);
  CHECK(bytes / (4 * count * sizeof(float)) == static_cast<std::size_t>(models));
}
