#include "unit/core/conformance/mismatch.hpp"

#include <string>

#include "support/catch.hpp"
#include "tutti/session.hpp"

using namespace tutti;
using namespace tutti::conformance;

TEST_CASE("different operations are an error on every rank, and no memory is overwritten") {
  Session session;
  Communicator& world = session.world();
  if (world.size() == 1) return;
  for (std::size_t number = 0; number < mismatches(); ++number) {
    // With UCX, MPICH 4.0 loses later messages after the receive of a long message was cancelled. The error
    // itself is reported there as well, but the next tests of this job would fail.
    const bool fragile = session.info().mpi_library.find("MPICH") != std::string::npos;
    if (fragile && mismatch_bytes(number) > 4096) continue;
    const Rank odd = static_cast<Rank>(number) % world.size();
    Communicator part = world.split(0, world.rank());
    const std::string problem = run_mismatch(part, number, odd);
    INFO(problem);
    CHECK(problem.empty());
    world.barrier();
  }
}
