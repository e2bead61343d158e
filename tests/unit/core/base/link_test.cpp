#include "base/options.hpp"

#include "base/clock.hpp"
#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::base;

TEST_CASE("times are parsed with their units") {
  CHECK(parse_time("50us", "x").count() == Approx(50e-6));
  CHECK(parse_time("1.5ms", "x").count() == Approx(1.5e-3));
  CHECK(parse_time("0s", "x").count() == 0);
  for (const char* bad : {"", "1", "ms", "-1ms", "1m", "1ns", "61s", "1ms ", "inf", "nans"})
    CHECK_THROWS_WITH(parse_time(bad, "--x"), ContainsSubstring("--x='" + std::string(bad) + "'"));
}

TEST_CASE("a link has a rate, and optionally a delay, jitter, a burst and a seed") {
  const EmulatedLink plain = parse_link("100mbit", "--emulate-link");
  CHECK(plain.bytes_per_second == 12.5e6);
  CHECK(plain.delay.count() == 0);
  CHECK(plain.jitter.count() == 0);
  CHECK(plain.burst == 0);
  CHECK(plain.seed == 1);
  CHECK(plain.text == "100mbit");
  const EmulatedLink all = parse_link("2.5gbit,1ms,burst=128K,seed=9,jitter=20us", "--emulate-link");
  CHECK(all.bytes_per_second == 312.5e6);
  CHECK(all.delay.count() == Approx(1e-3));
  CHECK(all.jitter.count() == Approx(20e-6));
  CHECK(all.burst == 131072);
  CHECK(all.seed == 9);
  CHECK(parse_link("1gbit,jitter=1ms", "--emulate-link").delay.count() == 0);
  for (const char* bad : {"", ",1ms", "fast", "1gbit,", "1gbit,1ms,2ms", "1gbit,burst=1ms", "1gbit,delay=1ms",
                          "1gbit,jitter=1", "1gbit,seed=x", "1gbit,seed=", "1ms", "1gbit,,1ms"})
    CHECK_THROWS_WITH(parse_link(bad, "--emulate-link"), ContainsSubstring("--emulate-link="));
  CHECK_THROWS_WITH(parse_link("1gbit,1ms,2ms", "--emulate-link"),
                    ContainsSubstring("'2ms'") && ContainsSubstring("expected RATE[,DELAY]"));
}

TEST_CASE("a rate from two times stays finite if load has lengthened the shorter transfer") {
  CHECK(base::time_for_bytes(10, 1) == 9);
  CHECK(base::time_for_bytes(10, 9.99) == 9.99);
  CHECK(base::time_for_bytes(10, 50) == 10);
}
