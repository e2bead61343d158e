#include "methods/policies/plan.hpp"

#include "support/catch.hpp"

using namespace tutti;
using namespace tutti::methods;

TEST_CASE("a plan has no fragments that leave too few rails for the work of the codec") {
  // With int4, the model has 512 KiB, which take a quarter of a step on the link. A period of four steps has
  // 0.4 s for the codec, so at least four rails must share its 1.5 s.
  constexpr double parameters = 1 << 20;
  Job job{.parameters = parameters,
          .senders = 4,
          .step_seconds = {1},
          .seconds_per_byte = 0.5 / parameters,
          .int4 = {.bytes = 0.5, .seconds = 1.5 / parameters},
          .rails = 4,
          .may_use_bsp = false,
          .may_be_sparse = false};
  const auto plan_with = [&](double kibibytes_per_rail) {
    job.bytes_per_rail = 1024 * kibibytes_per_rail;
    return plan_for(job, {.overhead = 0.1});
  };
  CHECK(plan_with(32) == "local:period=4:fragments=4:delay=1:outer-momentum=auto+int4");
  CHECK(plan_with(64) == "local:period=4:fragments=2:delay=1:outer-momentum=auto+int4");
  CHECK(plan_with(128) == "local:period=4:fragments=1:delay=1:outer-momentum=auto+int4");
  job.rails = 2;
  CHECK(plan_with(1) == "local:period=8:fragments=8:delay=1:outer-momentum=auto+int4");
}
