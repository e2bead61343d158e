// Tests hierarchical collectives other than allreduce.
#include <fmt/ranges.h>

#include <cstdint>
#include <utility>
#include <vector>

#include "all_collectives.hpp"
#include "base/error.hpp"
#include "collectives/communicator/state.hpp"
#include "collectives/hierarchical/task.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;
using namespace tutti::collectives;

TEST_CASE("reduce_scatter, allgather, broadcast and reduce have the same bits on any node layout", "[slow]") {
  const auto results_of = [](const std::vector<std::int32_t>& nodes, std::size_t count, DType type) {
    LocalOptions options;
    options.shared_memory = true;
    options.nodes = nodes;
    options.core.timeout = Seconds(60);
    if (is_half(type)) options.core.order = Order::canonical;  // by default, each node rounds its sum
    std::vector<std::vector<std::byte>> results(4);
    run_local(4, options, [&](Communicator& world) {
      using schedule::Collective;
      for (const Collective collective :
           {Collective::reduce_scatter, Collective::allgather, Collective::broadcast, Collective::reduce}) {
        const auto way = collectives::state_of(world).selector().select(
            {.collective = collective, .count = count, .type = type, .root = 1});
        base::require(nodes.empty() || way.choice.backend == "hierarchical", "{} is not hierarchical",
                      schedule::name_of(collective));
      }
      results[static_cast<std::size_t>(world.rank())] = all_collectives(world, count, type);
    });
    return results;
  };
  for (const auto& [count, type] :
       {std::pair{7UL, DType::f16}, std::pair{600'001UL, DType::i32}, std::pair{1'100'001UL, DType::f32},
        std::pair{1'100'001UL, DType::bf16}}) {
    const auto expected = results_of({}, count, type);
    for (const std::vector<std::int32_t>& nodes : {std::vector{0, 0, 2, 2}, std::vector{0, 1, 0, 1}}) {
      // If ranks alternate between nodes, floating-point numbers are added in another order.
      if (nodes[1] == 1 && is_floating(type)) continue;
      INFO(fmt::format("{} of {} on nodes {}", count, name_of(type), fmt::join(nodes, " ")));
      const auto found = results_of(nodes, count, type);
      for (std::size_t r = 0; r < 4; ++r) CHECK((found[r] == expected[r]));
    }
  }
}
