#include "collectives/hierarchical/backend.hpp"

#include <fmt/ranges.h>

#include <atomic>
#include <bit>
#include <chrono>
#include <cstdint>
#include <mutex>
#include <set>
#include <thread>
#include <tuple>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "collectives/communicator/state.hpp"
#include "collectives/topology.hpp"
#include "support/catch.hpp"
#include "support/shapes.hpp"
#include "tutti/communicator.hpp"

using namespace tutti;
using namespace tutti::collectives;

TEST_CASE("a layout contains the node and the local rank of each rank") {
  const auto layout = topology_of({4, 4, 2, 4, 7, 2});
  CHECK(layout.nodes() == 3);
  CHECK(layout.sizes == std::vector<Rank>{3, 2, 1});
  CHECK(layout.node_of == std::vector<Rank>{0, 0, 1, 0, 2, 1});
  CHECK(layout.local_rank_of == std::vector<Rank>{0, 1, 0, 2, 0, 1});
  CHECK(layout.largest() == 3);
  CHECK(topology_of({5}).largest() == 1);
}

TEST_CASE("levels with one group, or with groups of one, are left out") {
  const auto levels = [](std::string_view text) {
    const Shape shape(text);
    const Topology topology = topology_of(shape.nodes, shape.sites);
    return fmt::format("{}: {} inner, {} top-level groups, {} shares", topology.describe(),
                       topology.inner.size(), topology.top_groups(), topology.shares());
  };
  CHECK(levels("a1:4") == "1 node of 4 ranks: 0 inner, 4 top-level groups, 1 shares");
  CHECK(levels("a1 a2 a3") == "3 nodes of 1 rank: 0 inner, 3 top-level groups, 1 shares");
  CHECK(levels("a1 b1") == "2 sites of 1 node of 1 rank: 0 inner, 2 top-level groups, 1 shares");
  CHECK(levels("a1:6 a2:4") == "2 nodes of 4 to 6 ranks: 1 inner, 2 top-level groups, 4 shares");
  CHECK(levels("a1:3 b1:3") == "2 sites of 1 node of 3 ranks: 1 inner, 2 top-level groups, 3 shares");
  CHECK(levels("a1 b1 a2 b2 a3") ==
        "2 sites of 2 to 3 nodes of 1 rank: 1 inner, 2 top-level groups, 2 shares");
  CHECK(levels("a1:4 a2:4 a3:4 b1:4 b2:4 b3:4") ==
        "2 sites of 3 nodes of 4 ranks: 2 inner, 2 top-level groups, 12 shares");
}

TEST_CASE("the ranks of a level are in the order of their units, and only owners go on") {
  const Shape shape("a1 b1 b2 b2 a2 a2 b1 a1 a3 a3 a3");
  const auto levels = [&](Rank rank) {
    std::vector<std::vector<Rank>> ranks;
    for (const Level& level : levels_of(topology_of(shape.nodes, shape.sites), rank)) {
      CHECK(level.ranks[level.own] == rank);
      ranks.push_back(level.ranks);
    }
    return fmt::format("{}", ranks);
  };
  CHECK(levels(0) == "[[0, 7], [0, 4, 8], [0, 1]]");
  CHECK(levels(6) == "[[1, 6], [6, 3], [7, 6]]");
  CHECK(levels(9) == "[[8, 9, 10], [7, 5, 9]]");
  CHECK(levels(10) == "[[8, 9, 10]]");
}

TEST_CASE("a layout is canonical if each node forms a subtree of the canonical order") {
  const auto canonical = [](const std::vector<std::int32_t>& nodes) { return topology_of(nodes).canonical; };
  CHECK(canonical({0, 0, 1, 1}));
  CHECK(canonical({0, 0, 1, 1, 2, 2}));
  CHECK(canonical({0, 0, 1}));        // (0+1)+2
  CHECK_FALSE(canonical({0, 1, 1}));  // canonical order has no sum 1+2
  CHECK(canonical({0, 0, 0, 1, 1}));  // ((0+1)+2)+(3+4)
  CHECK_FALSE(canonical({0, 0, 1, 1, 1}));
  CHECK(canonical({0, 0, 0, 0, 1, 1}));  // ((0+1)+(2+3))+(4+5)
  CHECK_FALSE(canonical({0, 0, 0, 1}));
  CHECK_FALSE(canonical({0, 0, 0, 0, 0, 1, 1, 1}));
  CHECK_FALSE(canonical({0, 0, 0, 1, 1, 1}));
  CHECK_FALSE(canonical({0, 1, 0, 1}));
  CHECK(canonical({0, 1, 2, 3, 4}));
  CHECK(canonical({3, 3, 3}));
}

TEST_CASE("allreduce is correct on nodes of different sizes, and if ranks alternate between nodes") {
  const std::vector<std::vector<std::int32_t>> layouts{
      {0, 0, 0, 1},    {0, 0, 0, 0, 0, 1, 1, 1}, {0, 1, 0, 1},      {0, 0, 1},
      {0, 0, 0, 1, 1}, {0, 1, 2, 0, 1, 2, 0},    {0, 0, 0, 1, 1, 1}};
  for (const auto& nodes : layouts) {
    const auto ranks = static_cast<Rank>(nodes.size());
    for (const Order order : {Order::levels, Order::canonical, Order::any}) {
      for (const std::size_t count : {1UL, 3000UL, 600'001UL}) {
        LocalOptions options{.shared_memory = true, .nodes = nodes};
        options.core.order = order;
        options.core.timeout = Seconds(60);
        run_local(ranks, options, [&](Communicator& world) {
          const auto way =
              collectives::state_of(world).selector().select({.count = count, .order = order}).choice.backend;
          const bool expected = order != Order::canonical || topology_of(nodes).canonical;
          base::require((way == "hierarchical") == expected, "the backend is {}", way);
          std::vector<float> data(count);
          std::vector<std::int32_t> numbers(count);
          for (std::size_t i = 0; i < count; ++i) {
            data[i] = static_cast<float>(i % 100) + static_cast<float>(world.rank());
            numbers[i] = static_cast<std::int32_t>(i) * (world.rank() + 1);
          }
          world.allreduce(data, Op::average);
          world.allreduce(numbers, Op::sum);
          for (std::size_t i = 0; i < count; ++i) {
            const auto sum = static_cast<float>(i % 100) * static_cast<float>(ranks) +
                             static_cast<float>(ranks * (ranks - 1) / 2);
            base::require(data[i] == sum / static_cast<float>(ranks), "element {} is {}", i, data[i]);
            base::require(numbers[i] == static_cast<std::int32_t>(i) * (ranks * (ranks + 1) / 2),
                          "number {} is {}", i, numbers[i]);
          }
        });
      }
    }
  }
}

TEST_CASE(
    "in canonical order, the bits of a sum depend neither on the node layout nor on the memory of the "
    "buffers",
    "[slow]") {
  for (const std::size_t count : {5UL, 5000UL, 700'003UL}) {
    std::set<std::uint64_t> hashes;
    std::mutex mutex;
    const std::vector<std::vector<std::int32_t>> layouts{{},
                                                         {0, 1, 2, 3, 4, 5, 6, 7},
                                                         {0, 0, 2, 2, 4, 4, 6, 6},
                                                         {0, 0, 0, 0, 4, 4, 4, 4},
                                                         {0, 0, 0, 3, 3, 3, 3, 3},
                                                         {0, 0, 0, 0, 0, 0, 6, 6},
                                                         {0, 0, 2, 2, 2, 2, 4, 4},
                                                         {0, 1, 2, 3, 0, 1, 2, 3}};
    for (const auto& nodes : layouts) {
      for (const bool symmetric : {false, true}) {
        LocalOptions options{.shared_memory = true, .nodes = nodes};
        options.core.timeout = Seconds(60);
        run_local(8, options, [&](Communicator& world) {
          const Buffer<float> shared = world.allocate<float>(count);
          std::vector<float> own(count);
          const std::span<float> data = symmetric ? shared.span() : std::span(own);
          base::Random random(7, static_cast<std::uint64_t>(world.rank()));
          for (float& x : data) x = static_cast<float>(random.normal());
          world.allreduce(data, Op::average, {.order = Order::canonical});
          std::uint64_t hash = 0;
          for (const float x : data) hash = base::mix(hash ^ std::bit_cast<std::uint32_t>(x));
          const std::scoped_lock lock(mutex);
          hashes.insert(hash);
        });
      }
    }
    CHECK(hashes.size() == 1);
  }
}

TEST_CASE("half types and integer averages are rounded once, and in canonical order alike on any nodes",
          "[slow]") {
  const auto hash_of = [](const std::vector<std::int32_t>& nodes, DType type, Op op, std::size_t count,
                          double prescale) {
    LocalOptions options{.shared_memory = true, .nodes = nodes};
    options.core.timeout = Seconds(60);
    std::atomic<std::uint64_t> hash = 0;
    std::atomic<bool> alike = true;
    run_local(8, options, [&](Communicator& world) {
      if (!nodes.empty() && nodes.front() != nodes.back()) {
        const auto way = collectives::state_of(world)
                             .selector()
                             .select({.count = count, .type = type, .op = op, .order = Order::canonical})
                             .choice.backend;
        base::require((way == "hierarchical") == (topology_of(nodes).canonical || !is_floating(type)),
                      "the backend is {}", way);
      }
      std::vector<std::uint8_t> data(count * size_of(type));
      base::Random random(7, static_cast<std::uint64_t>(world.rank()));
      // Bytes below 64 keep half types small, while their sums need every bit.
      for (std::uint8_t& x : data) x = static_cast<std::uint8_t>(random() >> 58U);
      world.allreduce({data.data(), count, type}, op, {.prescale = prescale, .order = Order::canonical});
      std::uint64_t mine = 1;
      for (const std::uint8_t x : data) mine = base::mix(mine ^ x);
      std::uint64_t none = 0;
      if (!hash.compare_exchange_strong(none, mine) && none != mine) alike = false;
    });
    CHECK(alike);
    return hash.load();
  };
  const std::vector<std::vector<std::int32_t>> layouts{
      {0, 0, 0, 0, 4, 4, 4, 4}, {0, 0, 0, 0, 4, 4, 6, 7}, {0, 1, 2, 3, 0, 1, 2, 3}};
  for (const auto& [type, op, prescale] :
       {std::tuple{DType::bf16, Op::sum, 1.0}, std::tuple{DType::f16, Op::average, 1.0},
        std::tuple{DType::bf16, Op::average, 0.3}, std::tuple{DType::i8, Op::average, 1.0}}) {
    for (const std::size_t count : {7UL, 60'001UL, 1'200'003UL}) {
      const std::uint64_t expected = hash_of({}, type, op, count, prescale);
      for (const auto& nodes : layouts) {
        INFO(fmt::format("{} elements of {} on nodes {}", count, name_of(type), fmt::join(nodes, " ")));
        CHECK(hash_of(nodes, type, op, count, prescale) == expected);
      }
    }
  }
}

TEST_CASE("a mismatch between nodes is an error on every rank") {
  LocalOptions options{.shared_memory = true, .nodes = {0, 0, 2, 2}};
  options.core.timeout = Seconds(20);
  std::atomic<int> told = 0;
  run_local(4, options, [&told](Communicator& world) {
    std::vector<float> data(world.rank() == 3 ? 100 : 200, 1.0F);
    try {
      world.allreduce(data, Op::sum, {.name = "weights"});
    } catch (const MismatchError&) {
      ++told;
    }
    // All ranks wait here, because a rank that has ended would be found before its error message arrives.
    while (told < 4) std::this_thread::sleep_for(std::chrono::milliseconds(1));
  });
  CHECK(told == 4);
}

TEST_CASE("many asynchronous calls over nodes complete, with any sizes and order of waiting") {
  for (const auto& [text, thread] : {std::pair("a1:2 a2:2", false), std::pair("a1:2 a2:2", true),
                                     std::pair("a1:2 a2 b1", false), std::pair("a1 b1 a2 b1", true)}) {
    LocalOptions options = Shape(text).options();
    options.background_thread = thread;
    options.faults = {.delay_turns = 3, .seed = 5};
    options.core.timeout = Seconds(60);
    run_local(4, options, [](Communicator& world) {
      std::vector<std::vector<float>> data;
      std::vector<Work> works;
      for (std::size_t i = 0; i < 60; ++i) {
        data.emplace_back(1 + i * i * 17, static_cast<float>(world.rank() + 1));
        if (i % 7 == 6) {
          world.allreduce(std::span(data[i]), Op::sum);
        } else {
          works.push_back(world.allreduce_async(std::span(data[i]), Op::sum));
        }
      }
      for (std::size_t i = works.size(); i-- > 0;) works[i].wait();
      for (const auto& part : data)
        base::require(part.front() == 10 && part.back() == 10, "{} and {} are not 10", part.front(),
                      part.back());
    });
  }
}

TEST_CASE("a later call reaches the rails while an earlier one waits there") {
  // The ranks of the second node make no call before the first node has sent its part of both.
  const Shape shape("a1:2 a2:2");
  constexpr std::size_t count = 100;
  std::atomic<std::size_t> sent = 0;
  LocalOptions options = shape.options();
  options.background_thread = true;
  options.on_send = [&](Rank from, Rank /*to*/, std::size_t bytes) {
    sent += from == 0 && bytes >= count ? 1 : 0;
  };
  run_local(4, options, [&](Communicator& world) {
    std::vector<float> first(count, 1.0F);
    std::vector<float> second(count, 2.0F);
    const auto deadline = std::chrono::steady_clock::now() + std::chrono::seconds(60);
    while (world.rank() >= 2 && sent < 2) {
      base::require(std::chrono::steady_clock::now() < deadline, "the second call waits for the first");
      std::this_thread::yield();
    }
    Work works[] = {world.allreduce_async(first, Op::sum), world.allreduce_async(second, Op::sum)};
    for (Work& work : works) work.wait();
    base::require(first.back() == 4 && second.back() == 8, "the sums are {} and {}", first.back(),
                  second.back());
  });
}

TEST_CASE("a tuning rule for all ranks is skipped where it would change the order of the levels") {
  for (const auto& [text, backend] : {std::pair("a1:2 a2:2", "p2p"), std::pair("a1 a2:3", "hierarchical")}) {
    LocalOptions options = Shape(text).options();
    auto profile = std::make_shared<TuningProfile>();
    profile->rules.push_back(
        {.nodes = 2, .algorithm = parse_choice(schedule::Collective::allreduce, "direct")});
    options.profile = profile;
    run_local(4, options, [expected = std::string_view(backend)](Communicator& world) {
      const Selector& selector = state_of(world).selector();
      base::require(selector.select({.count = 100}).choice.backend == expected, "not {}", expected);
      base::require(selector.select({.count = 100, .order = Order::canonical}).rule != nullptr, "no rule");
    });
  }
}
