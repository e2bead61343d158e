#include "schedule/verify.hpp"

#include "schedule/cost.hpp"
#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::schedule;

TEST_CASE("verify() proves every algorithm for 1 to 128 ranks") {
  const VerifyOptions options{.first = 1, .last = 128, .threads = 2};
  const auto results = verify(options);
  CHECK(results.size() == algorithms().size());
  for (const VerifyResult& result : results) {
    INFO(result.algorithm->name << ": " << result.first_error);
    CHECK(result.correct == result.shapes);
    CHECK(result.equal_bits == result.shapes);
    CHECK(result.shapes >= 128);
    CHECK(result.steps > 0);
  }
}

TEST_CASE("verify() can be limited to some ranks and algorithms, and invalid limits are refused") {
  const auto results =
      verify({.first = 3, .last = 5, .collective = Collective::allreduce, .algorithm = "ring"});
  REQUIRE(results.size() == 1);
  CHECK(results[0].shapes == 3);
  CHECK(results[0].canonical == 0);
  CHECK_THAT(table_of(results, {.first = 3, .last = 5}),
             ContainsSubstring("ring") && ContainsSubstring("0 of 3"));
  CHECK_THROWS_AS(verify({.first = 5, .last = 3}), InvalidArgument);
  CHECK_THROWS_AS(verify({.first = 0, .last = 3}), InvalidArgument);
  CHECK_THROWS_WITH(verify({.algorithm = "nothing"}), ContainsSubstring("unknown algorithm 'nothing'"));
}

TEST_CASE("predicted times depend on rounds for short messages and on bytes for long ones") {
  const LinkCost link{.latency_s = 1e-6, .seconds_per_byte = 1e-9, .reduce_seconds_per_byte = 0};
  const auto seconds = [&](const char* name, Rank ranks, double bytes) {
    return predict(GeneratedSchedule(*find(Collective::allreduce, name), ranks), {link}, {bytes});
  };
  CHECK(seconds("recursive_doubling", 8, 0) == Approx(3e-6));
  CHECK(seconds("ring", 8, 0) == Approx(14e-6));
  CHECK(seconds("ring", 8, 8'000'000) == Approx(14e-6 + 14e-3).epsilon(1e-6));
  CHECK(seconds("recursive_doubling", 8, 8'000'000) == Approx(24e-3).epsilon(1e-3));
  CHECK(seconds("halving_doubling", 8, 8'000'000) == Approx(14e-3).epsilon(1e-3));
  CHECK(seconds("ring", 1, 1000) == 0);
}

TEST_CASE("predicted times include that partial sums of half types are sent as fp32") {
  const LinkCost link{.latency_s = 0, .seconds_per_byte = 1e-9, .reduce_seconds_per_byte = 0};
  const auto seconds = [&](const char* name, Rank ranks, const SizeFactors& widths) {
    return predict(GeneratedSchedule(*find(Collective::allreduce, name), ranks), {link}, {8e6}, widths);
  };
  // A ring sends contributions in the first round, then partial sums, and then results in as many rounds.
  CHECK(seconds("ring", 8, {.contribution = 1, .sum = 2}) == Approx(1e-3 * (1 + 2 * 6 + 7)).epsilon(1e-6));
  CHECK(seconds("recursive_doubling", 2, {.contribution = 2, .sum = 2}) == Approx(16e-3));
  CHECK(seconds("halving_doubling", 2, {.contribution = 2, .sum = 2}) == Approx(12e-3));
}
