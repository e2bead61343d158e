#include "base/options.hpp"

#include <cstdlib>

#include "base/spelling.hpp"
#include "support/catch.hpp"
#include "support/variable.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::base;

TEST_CASE("byte sizes accept the usual units") {
  CHECK(parse_bytes("0", "x") == 0);
  CHECK(parse_bytes("65536", "x") == 65536);
  CHECK(parse_bytes("64K", "x") == 65536);
  CHECK(parse_bytes("64kB", "x") == 65536);
  CHECK(parse_bytes("4M", "x") == 4U << 20U);
  CHECK(parse_bytes("1GiB", "x") == 1ULL << 30U);
  CHECK(parse_bytes("2t", "x") == 2ULL << 40U);
  for (const char* bad : {"", "k", "-1", "4X", "4Mx", "1.5M", "99999999999T"}) {
    CHECK_THROWS_AS(parse_bytes(bad, "size"), InvalidArgument);
  }
  CHECK_THROWS_WITH(parse_bytes("4X", "TUTTI_SHM_LIMIT"), ContainsSubstring("TUTTI_SHM_LIMIT='4X'"));
}

TEST_CASE("core options are read from the environment, and errors name the variable") {
  {
    const Variable order("TUTTI_ORDER", "any");
    const Variable tune("TUTTI_TUNE", "segment=64K:in-flight=3:message=1M:chunk=8K");
    const Variable timeout("TUTTI_TIMEOUT", "2.5");
    const auto options = CoreOptions::from_environment();
    CHECK(options.order == Order::any);
    CHECK(options.segment_bytes == 65536);
    CHECK(options.segments_in_flight == 3);
    CHECK(options.message_bytes == 1 << 20);
    CHECK(options.shm_chunk_bytes == 8192);
    CHECK(options.timeout.count() == 2.5);
    CHECK(options.cuda_aware == false);  // whatever the MPI library claims
  }
  const auto rejects = [](const char* name, const char* value) {
    const Variable variable(name, value);
    CHECK_THROWS_WITH(CoreOptions::from_environment(),
                      ContainsSubstring(std::string(name) + "='" + value + "'"));
    CHECK(misspelled_variable().empty());
  };
  rejects("TUTTI_ORDER", "random");
  for (const char* value :
       {"segment=some", "message=0", "in-flight=65", "in-flight=many", "chunk=100", "segments=4K", "64K"})
    rejects("TUTTI_TUNE", value);
  rejects("TUTTI_SHM", "yes");
  rejects("TUTTI_TCP", "yes");
  rejects("TUTTI_MPI", "no");
  rejects("TUTTI_ALONE", "yes");
  rejects("TUTTI_CUDA_AWARE", "yes");
  rejects("TUTTI_NCCL", "no");
  rejects("TUTTI_SHM_LIMIT", "much");
  rejects("TUTTI_TIMEOUT", "-1");
  rejects("TUTTI_TIMEOUT", "soon");
  rejects("TUTTI_EMULATE_LINK", "fast");
  rejects("TUTTI_LOG_LEVEL", "loud");
}
