// Tests the tree along which ranks compare their calls, and the short calls whose data travels in it.
#include "collectives/call_tree.hpp"

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <functional>
#include <numeric>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;

namespace {

using collectives::CallTree;
using Places = std::vector<std::int32_t>;

/// The node of each rank, if the ranks are dealt out in turn.
Places dealt_out(Rank ranks, Rank nodes) {
  Places places;
  for (Rank rank = 0; rank < ranks; ++rank) places.push_back(rank % nodes);
  return places;
}

/// Checks the subtree of a rank, and returns its depth. `order` begins with that subtree.
int check_subtree(const std::vector<CallTree>& trees, Rank head, std::span<const Rank> order) {
  const CallTree& tree = trees[static_cast<std::size_t>(head)];
  REQUIRE(order.front() == head);
  int depth = 0;
  std::size_t ranks = 1;
  for (const CallTree::Child& child : tree.children) {
    REQUIRE(trees[static_cast<std::size_t>(child.rank)].parent == head);
    REQUIRE(trees[static_cast<std::size_t>(child.rank)].ranks == child.ranks);
    depth = std::max(depth, 1 + check_subtree(trees, child.rank, order.subspan(child.first, child.ranks)));
    ranks += child.ranks;
  }
  REQUIRE(ranks == order.size());
  return depth;
}

std::vector<CallTree> trees_of(const collectives::Topology& topology, Rank root) {
  std::vector<CallTree> trees;
  trees.reserve(static_cast<std::size_t>(topology.ranks()));
  for (Rank rank = 0; rank < topology.ranks(); ++rank) trees.emplace_back(topology, root, rank);
  return trees;
}

/// A call with a root and a number of elements for each rank. It checks its result.
using RootedCall = std::function<void(Communicator&, Rank root, std::size_t count)>;

std::vector<int> numbers_from(std::size_t first, std::size_t count) {
  std::vector<int> values(count);
  std::iota(values.begin(), values.end(), static_cast<int>(first));
  return values;
}

std::vector<RootedCall> rooted_calls() {
  const auto own = [](const Communicator& group, std::size_t count) {
    return numbers_from(static_cast<std::size_t>(group.rank()) * count, count);
  };
  const auto all = [](const Communicator& group, std::size_t count) {
    return numbers_from(0, static_cast<std::size_t>(group.size()) * count);
  };
  return {[=](Communicator& group, Rank root, std::size_t count) {
            std::vector<int> data = own(group, count);
            group.broadcast(data, root);
            base::require(data == numbers_from(static_cast<std::size_t>(root) * count, count),
                          "wrong broadcast");
          },
          [=](Communicator& group, Rank root, std::size_t count) {
            std::vector<int> data(count, group.rank());
            group.reduce(data, Op::sum, root);
            const int expected = group.rank() == root ? group.size() * (group.size() - 1) / 2 : group.rank();
            base::require(data == std::vector(count, expected), "wrong reduce");
          },
          [=](Communicator& group, Rank root, std::size_t count) {
            std::vector<int> out(group.rank() == root ? all(group, count).size() : 0);
            group.gather(own(group, count), out, root);
            base::require(group.rank() != root || out == all(group, count), "wrong gather");
          },
          [=](Communicator& group, Rank root, std::size_t count) {
            std::vector<int> out(count);
            group.scatter(group.rank() == root ? all(group, count) : std::vector<int>(), out, root);
            base::require(out == own(group, count), "wrong scatter");
          }};
}

/// Returns the messages that all ranks send in `call`.
std::uint64_t messages_of(const Places& nodes, const std::function<void(Communicator&)>& call) {
  std::atomic<std::uint64_t> messages = 0;
  run_local(static_cast<Rank>(nodes.size()), {.shared_memory = true, .nodes = nodes},
            [&](Communicator& group) {
              const std::uint64_t before = group.traffic().messages;
              call(group);
              messages += group.traffic().messages - before;
            });
  return messages;
}

}  // namespace

TEST_CASE("a call tree reaches every rank, and enters each node and each site once") {
  const std::vector<std::pair<Places, Places>> layouts{{dealt_out(1, 1), {}},
                                                       {dealt_out(23, 1), {}},
                                                       {dealt_out(23, 23), {}},
                                                       {dealt_out(47, 7), {}},
                                                       {{0, 1, 1, 2, 1, 3}, {}},
                                                       {dealt_out(6, 6), dealt_out(6, 2)},
                                                       {dealt_out(50, 12), dealt_out(50, 6)}};
  for (const auto& [nodes, sites] : layouts) {
    const collectives::Topology topology = collectives::topology_of(nodes, sites);
    for (Rank root = 0; root < topology.ranks(); ++root) {
      CAPTURE(nodes, sites, root);
      const std::vector<CallTree> trees = trees_of(topology, root);
      REQUIRE_FALSE(trees[static_cast<std::size_t>(root)].parent);
      check_subtree(trees, root, trees[static_cast<std::size_t>(root)].order);
      const auto crossings = [&](const Places& places) {
        Rank count = 0;
        for (std::size_t rank = 0; rank < places.size(); ++rank)
          count +=
              places[rank] != places[static_cast<std::size_t>(trees[rank].parent.value_or(root))] ? 1 : 0;
        return count;
      };
      CHECK(crossings(nodes) == topology.nodes() - 1);
      CHECK(crossings(sites) == topology.sites - 1);
    }
  }
}

TEST_CASE("going up and down a call tree takes no more rounds than recursive doubling") {
  for (const auto& [nodes, doublings] : {std::pair(4, 2), {16, 4}, {64, 6}, {256, 8}}) {
    const std::vector<CallTree> trees = trees_of(collectives::topology_of(dealt_out(nodes, nodes)), 3);
    CHECK(2 * check_subtree(trees, 3, trees[3].order) <= doublings);
  }
}

TEST_CASE("a tiny call with a root takes two messages for each other rank") {
  for (const Places& nodes : {dealt_out(2, 2), dealt_out(4, 4), dealt_out(16, 16), dealt_out(11, 3)}) {
    for (const RootedCall& call : rooted_calls()) {
      CAPTURE(nodes);
      CHECK(messages_of(nodes, [&](Communicator& group) { call(group, group.size() - 1, 6); }) ==
            2 * (nodes.size() - 1));
    }
  }
}

TEST_CASE("a tiny reduce adds level by level, in as few messages") {
  constexpr Rank ranks = 11;
  const auto value_of = [](Rank rank, std::size_t i) {
    return 1 / static_cast<float>(3 + 7 * static_cast<std::size_t>(rank) + i);
  };
  std::vector<float> expected(40);
  for (std::size_t i = 0; i < expected.size(); ++i) {
    const auto of = [&](Rank rank) { return value_of(rank, i); };
    const float first_node = (of(0) + of(3)) + (of(6) + of(9));
    const float second_node = (of(1) + of(4)) + (of(7) + of(10));
    const float third_node = (of(2) + of(5)) + of(8);
    expected[i] = ((first_node + second_node) + third_node) / ranks;
  }
  const Rank root = GENERATE(0, 4, 8);
  CHECK(messages_of(dealt_out(ranks, 3), [&](Communicator& group) {
          std::vector<float> data(expected.size());
          for (std::size_t i = 0; i < data.size(); ++i) data[i] = value_of(group.rank(), i);
          group.reduce(data, Op::average, root);
          base::require(group.rank() != root || data == expected, "wrong bits");
        }) == 2 * (ranks - 1));
}

TEST_CASE("an alltoallv of short blocks takes one message for each pair of ranks") {
  for (const std::size_t count : {0U, 6U, 5000U}) {
    CHECK(messages_of(dealt_out(4, 4), [&](Communicator& group) {
            const std::vector<std::size_t> counts(4, count);
            std::vector<int> out(4 * count);
            group.alltoallv(numbers_from(0, 4 * count), counts, out, counts);
          }) == 12);
  }
}

TEST_CASE("calls with a root are right on both sides of the sizes at which their method changes") {
  for (const Places& nodes : {dealt_out(2, 2), dealt_out(3, 3), dealt_out(17, 17), dealt_out(7, 2)}) {
    run_local(static_cast<Rank>(nodes.size()), {.shared_memory = true, .nodes = nodes},
              [](Communicator& group) {
                Rank root = 0;
                const auto others = static_cast<std::size_t>(group.size() - 1);
                std::vector<std::size_t> counts{0, 1};
                for (const std::size_t most : {std::size_t{1024}, 4096 / others, 16'384 / others})
                  counts.insert(counts.end(), {most, most + 1});
                for (const std::size_t count : counts) {
                  for (const RootedCall& call : rooted_calls()) call(group, ++root % group.size(), count);
                }
              });
  }
}

TEST_CASE("if any one rank makes another call with a root, that call fails on every rank") {
  const Places nodes = GENERATE(dealt_out(2, 2), dealt_out(7, 7), dealt_out(6, 2));
  const std::size_t count = GENERATE(2U, 20'000U);
  const bool has_other_root = GENERATE(false, true);
  const auto ranks = static_cast<Rank>(nodes.size());
  for (const RootedCall& call : rooted_calls()) {
    for (const Rank odd : {0, 1, ranks - 1}) {
      CAPTURE(nodes, count, has_other_root, odd);
      const auto errors =
          run_local_catching(ranks, {.shared_memory = true, .nodes = nodes}, [&](Communicator& group) {
            const bool is_odd = group.rank() == odd;
            try {
              call(group, is_odd && has_other_root ? 0 : 1, is_odd && !has_other_root ? count + 1 : count);
            } catch (const MismatchError&) {
              return;
            }
            base::fail<Error>("the call has returned");
          });
      for (const std::exception_ptr& error : errors) CHECK(text_of(error) == "nothing");
    }
  }
}

TEST_CASE("a tiny call with a root writes no buffer if any one rank makes another call") {
  const Places nodes = GENERATE(dealt_out(2, 2), dealt_out(7, 7), dealt_out(4, 2), dealt_out(11, 3));
  const auto ranks = static_cast<Rank>(nodes.size());
  using Ints = std::span<int>;
  const std::vector<std::function<void(Communicator&, Ints, Ints)>> calls{
      [](Communicator& group, Ints own, Ints) { group.broadcast(own, 0); },
      [](Communicator& group, Ints own, Ints) { group.reduce(own, Op::sum, 0); },
      [](Communicator& group, Ints own, Ints all) { group.gather(own, all, 0); },
      [](Communicator& group, Ints own, Ints all) { group.scatter(all, own, 0); }};
  for (std::size_t call = 0; call < calls.size(); ++call) {
    for (Rank odd = 0; odd < ranks; ++odd) {
      CAPTURE(nodes, call, odd);
      const auto errors =
          run_local_catching(ranks, {.shared_memory = true, .nodes = nodes}, [&](Communicator& group) {
            const std::size_t count = group.rank() == odd ? 3 : 2;
            const std::vector<int> before((1 + nodes.size()) * count, group.rank() + 1);
            std::vector<int> data = before;
            try {
              calls[call](group, Ints(data).first(count), Ints(data).subspan(count));
            } catch (const MismatchError&) {
              return base::require(data == before, "a buffer has changed");
            }
            base::fail<Error>("the call has returned");
          });
      for (const std::exception_ptr& error : errors) CHECK(text_of(error) == "nothing");
    }
  }
}
