#include "reducer/sparse.hpp"

#include <cstdint>
#include <mutex>
#include <set>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "tutti/reducer.hpp"

using namespace tutti;

namespace {

constexpr std::size_t rows = 300;
constexpr std::size_t width = 7;

struct Touched {
  std::vector<std::uint32_t> rows;
  std::vector<float> values;
};

/// Returns rows in random order, some of them repeated. One rank has none.
Touched touched(Rank rank, int step, double density) {
  base::Random random(static_cast<std::uint64_t>(rank), static_cast<std::uint64_t>(step));
  Touched result;
  if (rank == 2) return result;
  const auto count = static_cast<std::size_t>(density * rows) + 1;
  for (std::size_t i = 0; i < count; ++i) {
    result.rows.push_back(static_cast<std::uint32_t>(random.below(rows)));
    if (density >= 1) result.rows.back() = static_cast<std::uint32_t>(i % rows);
    for (std::size_t c = 0; c < width; ++c) result.values.push_back(static_cast<float>(random.normal()));
  }
  return result;
}

/// Adds the rows to a dense matrix in fp32, in the given order.
std::vector<float> densified(const Touched& touched) {
  std::vector<float> dense(rows * width);
  for (std::size_t i = 0; i < touched.rows.size(); ++i) {
    for (std::size_t c = 0; c < width; ++c)
      dense[touched.rows[i] * width + c] += touched.values[i * width + c];
  }
  return dense;
}

std::vector<float> densified(const SparseRows& sparse) {
  std::vector<float> dense(rows * width);
  for (std::size_t i = 0; i < sparse.rows.size(); ++i) {
    base::require(i == 0 || sparse.rows[i - 1] < sparse.rows[i], "rows are not ascending");
    std::copy_n(sparse.values.begin() + static_cast<std::ptrdiff_t>(i * width), width,
                dense.begin() + static_cast<std::ptrdiff_t>(sparse.rows[i] * width));
  }
  return dense;
}

std::vector<std::uint32_t> all_rows_of(Rank ranks, int step, double density) {
  std::set<std::uint32_t> all;
  for (Rank r = 0; r < ranks; ++r) {
    const auto mine = touched(r, step, density).rows;
    all.insert(mine.begin(), mine.end());
  }
  return {all.begin(), all.end()};
}

}  // namespace

TEST_CASE("sparse gradients have the bits of a dense allreduce, for every density and rank count") {
  for (const Rank ranks : {1, 2, 3, 5, 8}) {
    for (const bool shared : {false, true}) {
      for (const Op op : {Op::average, Op::sum}) {
        LocalOptions way;
        way.shared_memory = shared;
        run_local(ranks, way, [&](Communicator& world) {
          ReducerOptions options;
          options.op = op;
          options.codec = "bf16";  // sparse gradients are not compressed
          Reducer reducer(world,
                          {{.name = "before", .count = 40},
                           {.name = "embedding", .count = rows * width, .rows = rows, .sparse = true},
                           {.name = "after", .count = 50}},
                          options);
          int step = 0;
          for (const double density : {0.001, 0.01, 0.3, 1.0, 1.0, 1.0, 0.01, 0.01, 0.0}) {
            const Touched mine = touched(world.rank(), ++step, density);
            auto dense = densified(mine);
            world.allreduce(dense, op);
            const std::size_t half = mine.rows.size() / 2;
            const auto all = std::span(mine.rows);
            const auto values = std::span(mine.values);
            reducer.add_rows(1, all.first(half), values.first(half * width));
            // The neighbours become ready before or after the sparse gradient, in an order that differs
            // between ranks.
            if ((step + world.rank()) % 2 == 0) reducer.ready(2);
            reducer.add_rows(1, all.subspan(half), values.subspan(half * width));
            reducer.ready(1);
            if ((step + world.rank()) % 2 != 0) reducer.ready(2);
            reducer.ready(0);
            reducer.finish();
            base::require(densified(reducer.rows(1)) == dense, "step {}: the sums differ from the dense ones",
                          step);
            const auto got = reducer.rows(1).rows;
            base::require(std::ranges::equal(got, all_rows_of(ranks, step, density)), "step {}: wrong rows",
                          step);
          }
        });
      }
    }
  }
}

TEST_CASE("a sparse gradient is sent as a dense one while ranks have more than twice its rows in total") {
  run_local(4, {}, [](Communicator& world) {
    reducer::SparseGradient sparse("embedding", rows, width);
    int step = 0;
    std::vector<bool> dense;
    for (const double density : {0.1, 1.0, 1.0, 0.1, 0.1, 0.1}) {
      const Touched mine = touched(world.rank(), ++step, density);
      sparse.add(mine.rows, mine.values);
      sparse.start(world, Op::average).wait();
      sparse.finish();
      dense.push_back(sparse.dense());
    }
    base::require(dense == std::vector<bool>{false, true, true, false, false, false},
                  "wrong choices between sparse and dense");
  });
}

TEST_CASE(
    "rows that were added without ready() count, those of the last step do not, and invalid ones are "
    "refused") {
  run_local(2, {}, [](Communicator& world) {
    Reducer reducer(world, {{.name = "embedding", .count = rows * width, .rows = rows, .sparse = true}});
    const std::vector<std::uint32_t> row{5};
    const std::vector<float> values(width, 1.0F);
    reducer.add_rows(0, row, values);
    if (world.rank() == 0) reducer.ready(0);
    reducer.finish();
    base::require(reducer.rows(0).rows.size() == 1 && reducer.rows(0).values[0] == 1.0F, "the row is wrong");
    reducer.ready(0);
    reducer.finish();
    base::require(reducer.rows(0).rows.empty(), "rows of the previous step remain");
  });
  run_local(1, {}, [](Communicator& world) {
    Reducer reducer(world, {{.name = "embedding", .count = rows * width, .rows = rows, .sparse = true},
                            {.name = "dense", .count = 3}});
    const std::vector<float> values(width);
    CHECK_THROWS_WITH(reducer.add_rows(0, std::vector<std::uint32_t>{300}, values),
                      ContainsSubstring("row 300 does not exist, the matrix has 300 rows"));
    CHECK_THROWS_WITH(reducer.add_rows(0, std::vector<std::uint32_t>{3, 4}, values),
                      ContainsSubstring("7 values for 2 rows, expected 7 values for each row"));
    CHECK_THROWS_WITH(reducer.add_rows(1, std::vector<std::uint32_t>{0}, values),
                      ContainsSubstring("'dense' is not registered as sparse"));
    CHECK_THROWS_WITH(reducer.gradient(0), ContainsSubstring("is sparse: there is no view of it"));
    CHECK_THROWS_AS(Reducer(world, {{.name = "no rows", .count = 3, .sparse = true}}), InvalidArgument);
    reducer.ready(0);
    CHECK_THROWS_AS(reducer.add_rows(0, std::vector<std::uint32_t>{0}, values), InvalidArgument);
  });
}
