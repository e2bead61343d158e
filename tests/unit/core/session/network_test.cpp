// Tests the choice between MPI and tutti's own connections.
#include "bootstrap/network.hpp"

#include <cstddef>
#include <vector>

#include "support/catch.hpp"

using namespace tutti;
using bootstrap::NetworkCost;

namespace {

constexpr NetworkCost by_mpi{.latency = Seconds(2e-5), .seconds_per_byte = 1e-9};
constexpr NetworkCost fast{.latency = Seconds(1e-5), .seconds_per_byte = 1e-9};
constexpr NetworkCost late{.latency = Seconds(1e-4), .seconds_per_byte = 1e-9};
constexpr NetworkCost thin{.latency = Seconds(1e-5), .seconds_per_byte = 1e-8};

/// Compares with these measurements, all of which must be taken.
bootstrap::Comparison compared(const std::vector<NetworkCost>& measurements) {
  std::size_t taken = 0;
  const bootstrap::Comparison result = bootstrap::compare_with_mpi(
      by_mpi, [&] { return bootstrap::NetworkCosts{.between_nodes = measurements.at(taken++)}; });
  CHECK(taken == measurements.size());
  return result;
}

}  // namespace

TEST_CASE("a disturbed measurement does not make a job use MPI instead of TCP") {
  CHECK_FALSE(compared({fast}).is_slower);
  const bootstrap::Comparison result = compared({late, thin, fast});
  CHECK_FALSE(result.is_slower);
  CHECK(result.costs.slowest().value_or(thin).seconds_per_byte == fast.seconds_per_byte);
}

TEST_CASE("a job uses MPI if TCP stays slower") {
  CHECK(compared({late, late, late}).is_slower);
  CHECK(compared({thin, thin, thin}).is_slower);
}
