#include "tutti/shards.hpp"

#include <mutex>
#include <set>
#include <vector>

#include "base/canonical.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "support/normals.hpp"
#include "tutti/reducer.hpp"

using namespace tutti;

TEST_CASE("ranks have consecutive shards, as many as fit their place in the canonical tree") {
  for (Rank ranks = 1; ranks <= 32; ++ranks) {
    std::size_t next = 0;
    for (Rank rank = 0; rank < ranks; ++rank) {
      const Shards own = shards_of_rank(32, rank, ranks);
      CHECK(own.first == next);
      CHECK(own.count() > 0);
      next = own.last;
    }
    CHECK(next == 32);
  }
  const auto counts = [](Rank ranks) {
    std::vector<std::size_t> all;
    for (Rank rank = 0; rank < ranks; ++rank) all.push_back(shards_of_rank(16, rank, ranks).count());
    return all;
  };
  CHECK(counts(3) == std::vector<std::size_t>{4, 4, 8});
  CHECK(counts(5) == std::vector<std::size_t>{2, 2, 4, 4, 4});
  CHECK_THROWS_WITH(shards_of_rank(12, 0, 2), ContainsSubstring("power of two"));
  CHECK_THROWS_WITH(shards_of_rank(4, 0, 5), ContainsSubstring("4 shards for 5 ranks"));
}

TEST_CASE("sums of shards have the same bits for every number of ranks") {
  constexpr std::size_t shards = 32;
  const auto sum_on = [](Rank ranks) {
    const auto sum_of_rank = [ranks](std::uint32_t rank) {
      const Shards own = shards_of_rank(shards, static_cast<Rank>(rank), ranks);
      ShardSum<float> sum(own.count());
      std::vector<float> values;
      for (std::size_t shard = own.first; shard < own.last; ++shard) {
        values = normals(100, shard);
        CHECK(sum.add(values) == (shard + 1 == own.last));
      }
      return values;
    };
    return base::canonical_sum(static_cast<std::uint32_t>(ranks), sum_of_rank,
                               [](std::vector<float> a, const std::vector<float>& b) {
                                 for (std::size_t i = 0; i < a.size(); ++i) a[i] += b[i];
                                 return a;
                               });
  };
  const std::vector<float> expected = sum_on(1);
  for (Rank ranks = 2; ranks <= 32; ++ranks) CHECK(sum_on(ranks) == expected);
}

TEST_CASE("a Reducer averages shards to the same bits on every number of ranks") {
  std::mutex mutex;
  std::set<std::vector<float>> results;
  for (const Rank ranks : {1, 2, 3, 5, 8}) {
    run_local(ranks, {.background_thread = true}, [&](Communicator& world) {
      Reducer reducer(
          world, {{.name = "a", .count = 50}, {.name = "b", .count = 30}, {.name = "unused", .count = 5}},
          {.first_bucket_bytes = 100, .shards = 8});
      const Shards own = shards_of_rank(8, world.rank(), ranks);
      for (int step = 0; step < 2; ++step) {
        for (std::size_t shard = own.first; shard < own.last; ++shard) {
          for (const std::size_t parameter : {1, 0}) {
            std::ranges::copy(normals(reducer.gradient(parameter).size(), 10 * shard + parameter),
                              reducer.gradient(parameter).begin());
            reducer.ready(parameter);
          }
        }
        reducer.finish();
      }
      double mean = 0;
      for (std::size_t shard = 0; shard < 8; ++shard)
        mean += static_cast<double>(normals(50, 10 * shard)[7]) / 8;
      CHECK(reducer.gradient(0)[7] == Approx(mean).epsilon(1e-5));
      CHECK(reducer.gradient(2)[0] == 0);
      const std::scoped_lock lock(mutex);
      std::vector<float> both(reducer.gradient(0).begin(), reducer.gradient(0).end());
      both.insert(both.end(), reducer.gradient(1).begin(), reducer.gradient(1).end());
      results.insert(both);
    });
  }
  CHECK(results.size() == 1);
}

TEST_CASE("a Reducer refuses incomplete shards, and options that depend on the number of ranks") {
  run_local(1, {.background_thread = true}, [](Communicator& world) {
    const std::vector<Reducer::Parameter> parameters{{.name = "weight", .count = 4}};
    Reducer reducer(world, parameters, {.shards = 2});
    reducer.ready(0);
    CHECK_THROWS_WITH(reducer.clear(), ContainsSubstring("in the middle of a step"));
    CHECK_THROWS_WITH(reducer.finish(), ContainsSubstring("'weight' was ready for only 1 of"));
    reducer.ready(0);
    reducer.finish();
    CHECK_THROWS_WITH(Reducer(world, parameters, {.shards = 2, .codec = "int8"}),
                      ContainsSubstring("codecs"));
    for (const Order order : {Order::any, Order::levels})
      CHECK_THROWS_WITH(Reducer(world, parameters, {.order = order, .shards = 2}),
                        ContainsSubstring("Order::canonical"));
    CHECK_THROWS_WITH(Reducer(world, parameters, {.shards = 3}), ContainsSubstring("power of two"));
  });
}
