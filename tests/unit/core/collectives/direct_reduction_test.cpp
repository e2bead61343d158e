// What tests/guarantees does not see: the order of operands, functions that throw, and invalid ops.
#include <array>
#include <cstdint>
#include <numeric>
#include <stdexcept>
#include <vector>

#include "base/canonical.hpp"
#include "base/error.hpp"
#include "base/random.hpp"
#include "support/catch.hpp"
#include "support/shapes.hpp"

using namespace tutti;

namespace {

/// The ranks that an element has been combined from. It has 12 bytes, and is no aggregate.
struct RankInterval {
  RankInterval(Rank from, Rank to, std::size_t place)
      : first(from), last(to), index(static_cast<std::uint32_t>(place)) {}

  friend bool operator==(RankInterval, RankInterval) = default;

  Rank first;
  Rank last;
  std::uint32_t index;
};

RankInterval join_neighbors(RankInterval a, RankInterval b) {
  base::require(a.last + 1 == b.first && a.index == b.index, "operands are out of order");
  return {a.first, b.last, a.index};
}

std::vector<RankInterval> intervals(Rank from, Rank to, std::size_t first, std::size_t count) {
  std::vector<RankInterval> all;
  for (std::size_t i = 0; i < count; ++i) all.emplace_back(from, to, first + i);
  return all;
}

template <class Expected>
void require_thrown(std::string_view text, const std::function<void()>& call) {
  try {
    call();
  } catch (const Expected& error) {
    return base::require(std::string_view(error.what()).find(text) != std::string_view::npos, "{}",
                         error.what());
  }
  base::fail("no error with '{}'", text);
}

}  // namespace

TEST_CASE("a custom op gets its operands in the order of the ranks, in every shape") {
  const CustomOp op = custom_op<RankInterval>(join_neighbors);
  std::vector<std::string_view> shapes{"a1", "a1:19", "a1 a2 a3 a4 a5", "a1:2 a2:3 a1:2 a3"};
  shapes.insert(shapes.end(), std::begin(small_shapes), std::end(small_shapes));
  for (const std::string_view shape : shapes) {
    INFO(shape);
    CHECK_NOTHROW(run_on(Shape(shape), [&](Communicator& world) {
      const Rank rank = world.rank();
      const Rank last = world.size() - 1;
      for (const std::size_t size : {0U, 1U, 3001U}) {
        std::vector<std::size_t> counts;
        for (std::size_t r = 0; std::cmp_less_equal(r, last); ++r)
          counts.push_back(r % 3 == 1 ? 0 : size / (r + 1));
        const std::size_t total = std::accumulate(counts.begin(), counts.end(), std::size_t{0});
        const std::size_t start = std::accumulate(counts.begin(), counts.begin() + rank, std::size_t{0});
        const auto own = intervals(rank, rank, 0, total);
        auto all = own;
        auto at_root = own;
        auto block = intervals(-1, -1, 0, counts[static_cast<std::size_t>(rank)]);
        Work work = world.allreduce_async(all, CustomOp(op));  // the call outlives its op
        world.reduce(at_root, op, last);
        world.reduce_scatterv(own, block, counts, op);
        work.wait();
        base::require(all == intervals(0, last, 0, total), "allreduce of {}", total);
        base::require(at_root == (rank == last ? all : own), "reduce of {}", total);
        base::require(block == intervals(0, last, start, block.size()), "reduce_scatterv of {}", total);
      }
    }));
  }
}

TEST_CASE("a custom op is applied in the canonical tree, whatever the size") {
  const auto hash = [](std::uint64_t a, std::uint64_t b) { return base::mix(3 * a + b); };
  const auto expected = base::canonical_sum(
      19, [](std::uint64_t rank) { return rank; }, hash);
  CHECK_NOTHROW(run_on(Shape("a1:12 a2:7"), [&](Communicator& world) {
    for (const std::size_t count : {1U, 3000U}) {
      std::vector values(count, static_cast<std::uint64_t>(world.rank()));
      world.allreduce(values, custom_op<std::uint64_t>(hash), {.order = Order::canonical});
      base::require(values == std::vector(count, expected), "{} elements", count);
    }
  }));
}

TEST_CASE("a custom op that throws on one rank fails the call on all") {
  const std::string_view shape = GENERATE("a1:4", "a1:2 a2:2");
  const bool is_standard = GENERATE(true, false);
  const bool scatters = GENERATE(true, false);
  CAPTURE(shape, is_standard, scatters);
  CHECK_NOTHROW(run_on(Shape(shape), [&](Communicator& world) {
    Communicator group = world.split(0);
    world.barrier();
    // Only the last addition throws, on which no other block depends.
    const CustomOp op = custom_op<int>([&](int a, int b) {
      if (world.rank() != 3 || a + b < 4) return a + b;
      if (is_standard) throw std::overflow_error("too large");
      throw 4;
    });
    std::vector<int> all(40'000, 1);
    std::vector<int> block(all.size() / 4);
    const auto call = [&] { scatters ? group.reduce_scatter(all, block, op) : group.allreduce(all, op); };
    const std::string_view text = is_standard ? "too large" : "no std::exception";
    if (world.rank() != 3)
      require_thrown<PeerLostError>(text, call);
    else
      is_standard ? require_thrown<std::overflow_error>(text, call) : require_thrown<Error>(text, call);
    require_thrown<Error>("earlier failure", [&] { group.barrier(); });
    world.barrier();
  }));
}

TEST_CASE("ranks compare the counts, the element size and the kind of a custom op") {
  const std::string_view difference = GENERATE("counts", "size", "commutative", "built-in");
  const std::string_view shape = GENERATE("a1:3", "a1:2 a2");
  CAPTURE(difference, shape);
  CHECK_NOTHROW(run_on(Shape(shape), [&](Communicator& world) {
    Communicator group = world.split(0);
    world.barrier();
    const auto differs = [&](std::string_view what) { return world.rank() == 2 && what == difference; };
    const CustomOp op{[](void*, const void*, std::size_t) {}, differs("size") ? 512U : 256U,
                      differs("commutative")};
    std::array<std::size_t, 3> counts{128, 256, 128};
    if (differs("counts")) std::swap(counts[0], counts[1]);
    const std::vector<int> all(512, 1);
    std::vector<int> block(counts[static_cast<std::size_t>(world.rank())]);
    require_thrown<MismatchError>("custom", [&] {
      if (differs("built-in")) return group.reduce_scatterv(all, block, counts, Op::sum);
      group.reduce_scatterv(all, block, counts, op);
    });
    base::require(block == std::vector<int>(block.size()), "the output has changed");
    world.barrier();
  }));
}

TEST_CASE("a custom op or a bitwise op that does not fit its call is refused") {
  CHECK_NOTHROW(run_local(2, {}, [](Communicator& world) {
    const auto refused = require_thrown<InvalidArgument>;
    const CustomOp op = custom_op<double>(std::plus());
    std::array<float, 2> two{};
    float one = 0;
    refused("no function", [&] { world.allreduce(two, CustomOp{{}, 4}); });
    refused("multiple of 4", [&] { world.allreduce(two, CustomOp{op.combine, 0}); });
    refused("multiple of 4", [&] { world.allreduce(two, CustomOp{op.combine, 2}); });
    refused("has 4 bytes", [&] { world.allreduce(one, op); });
    refused("has 4 bytes", [&] { world.reduce_scatterv(two, one, std::array<std::size_t, 2>{1, 1}, op); });
    refused("no prescale", [&] { world.allreduce(two, op, {.prescale = 2}); });
    refused("no algorithm", [&] { world.allreduce(two, op, {.algorithm = "ring"}); });
    for (const DType type : {DType::f32, DType::f64, DType::f16, DType::bf16}) {
      for (const Op bitwise : {Op::bit_and, Op::bit_or, Op::bit_xor})
        refused("needs an integer type", [&] { world.allreduce({two.data(), 1, type}, bitwise); });
    }
    world.allreduce(two, op, {});
  }));
}
