#include "methods/policies/resolved_method.hpp"

#include <fmt/format.h>

#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "codecs/resolved_codec.hpp"
#include "support/catch.hpp"
#include "support/specs.hpp"
#include "tutti/error.hpp"

namespace tutti::methods {
namespace {

/// Returns the defaults, the neutral options and the variants, and each value of each choice.
std::vector<std::string> specs_to_resolve(const Method& method, Rank ranks) {
  std::vector<std::string> specs{std::string(method.name), neutral_spec(method, ranks)};
  for (const std::string_view variant : method.variants)
    specs.push_back(fmt::format("{}:{}", method.name, variant));
  for (const OptionParser::Option& option : base::default_options(options_reader(method, ranks))) {
    for (const std::string& value : option.alternatives)
      specs.push_back(fmt::format("{}:{}={}", method.name, option.name, value));
  }
  return specs;
}

base::ReadOptions reader_with_steps(const Method& method, Rank ranks, std::uint64_t steps) {
  return [&method, ranks, steps](OptionParser& options) {
    Setup setup{.options = options, .rank = 0, .ranks = ranks, .steps = steps, .seed = 0};
    method.make(setup);
  };
}

}  // namespace

TEST_CASE("the resolved spec of every method parses, resolves to itself and means the same") {
  const Rank ranks = GENERATE(1, 2, 7);
  for (const Method& method : all_methods()) {
    for (const std::string& spec : specs_to_resolve(method, ranks)) {
      const std::string resolved = resolved_method(spec, ranks);
      INFO(spec << " is " << resolved << " on " << ranks << " ranks");
      // It also means the same in a larger and longer run.
      for (const auto& read : {reader_with_steps(method, ranks, 10), reader_with_steps(method, 12, 5000)})
        CHECK(values_read_from(resolved, read) == values_read_from(spec, read));
      CHECK(resolved_method(resolved, ranks) == resolved);
      CHECK(is_same_method(resolved, spec, ranks));
      CHECK(resolved_method(shortest_method(resolved, ranks), ranks) == resolved);
      CHECK(resolved_method(continued_method(resolved, method.name, ranks), ranks) == resolved);
      CHECK(continued_method(resolved, spec, ranks) == spec);
    }
  }
}

TEST_CASE("methods are compared by what they do") {
  using Pairs = std::vector<std::pair<std::string, std::string>>;
  for (const auto& [one, other] :
       Pairs{{"local", "local:period=8"},
             {"local", "local:outer-momentum=auto:pace=1.0,1"},
             {"local:outer-lr=1", "local:outer-momentum=0.0"},
             {"local:period=4:outer-momentum=0.50", "local:outer-momentum=.5:period=04"},
             {"diloco", "local:outer-lr=0.7:outer-momentum=0.9:nesterov=on"},
             {"registry", "registry:staleness=polynomial:0.50"},
             {"async", "async:quorum=2"}})
    CHECK(is_same_method(one, other, 4));
  for (const auto& [one, other] : Pairs{{"local", "local:outer-momentum=0"},
                                        {"local", "local:outer-lr=1"},
                                        {"local", "diloco"},
                                        {"local:pace=1,0.5", "local:pace=0.5,1"},
                                        {"registry:address=a:1:secret=07", "registry:address=a:1:secret=7"},
                                        {"async", "async:quorum=5"}})
    CHECK_FALSE(is_same_method(one, other, 4));
}

TEST_CASE("a resumed method keeps the options that the user omits, as far as they fit") {
  const auto continued = [](const char* stored, const char* given, Rank ranks = 4) {
    return continued_method(resolved_method(stored, 4), given, ranks);
  };
  CHECK(continued("local:outer-momentum=0:period=4", "local:period=2") == "local:period=2:outer-momentum=0");
  CHECK(continued("local:period=16:fragments=2:delay=8", "local:period=4") == "local:period=4:fragments=2");
  CHECK(continued("local", "local:outer-lr=0.7") == "local:outer-lr=0.7");
  CHECK(continued("local:period=4", "diloco") == "diloco");
  CHECK(continued("async", "async", 8) == "async");
  CHECK(continued("async:quorum=2", "async", 8) == "async:quorum=2");
  CHECK(continued("async:quorum=3", "async", 2) == "async");
  CHECK(continued("registry:address=a:1:secret=file:period=3", "registry") == "registry:period=3");
  CHECK(continued("registry:address=a:1:secret=file", "registry:address=b:2") == "registry:address=b:2");
  const PhaseCheck has_two_ranks = [](auto phases) { require_pace_of_known_ranks(phases, 2); };
  CHECK(continued_method("local:pace=1,1,0.5:period=4", "local", 2, has_two_ranks) == "local:period=4");
  CHECK_THROWS_AS(continued("local", "local:perod=4"), InvalidArgument);
}

// Files of version 1 have the user's spelling, and their upgrade completes it with today's defaults. Before
// you change one of these, make the upgrade functions write out the old value. The exception is scale-rate,
// whose old default changed the program's learning rate; see synchronizer/state_format.hpp.
TEST_CASE("the defaults are those that files of version 1 rely on") {
  for (const char* const spec :
       {"async:merge=sum:quorum=2",
        "auto:back-to-bsp=auto:overhead=0.1:pace=default:replica=site:scale-rate=off",
        "backup:backup=1:deadline=0:late=drop", "bsp:payload=gradient",
        "codistill:alpha=1:decay=keep:groups=2:lag=10:loss=kl:period=100",
        "cutoff:deviations=3:late=drop:predictor=deadline:window=20",
        "diloco:nesterov=on:outer-lr=0.7:outer-momentum=0.9:period=8",
        "easgd:alpha=0.5:beta=0.9:optimizer-state=keep:period=4",
        "gossip:graph=pairs:max-staleness=4:wait=off",
        "local:nesterov=off:outer-lr=1:outer-momentum=auto:period=8:scale-rate=off:warmup=0",
        "local:delay=0:fragments=1:optimizer-state=keep:pace=1:replica=rank:second-moment=0",
        "param-exchange:quorum=3",
        "registry:alpha=0.6:buffer=1:client=rank:period=20:proximal=0:staleness=polynomial:0.5",
        "selsync:delta=0.1:max-interval=16:optimizer-state=keep:payload=parameters:smoothing=0.1:window=25",
        "shadow:alpha=0.5:max-staleness=16:merge=average",
        "smooth-switch:every=0:initial-quorum=1:merge=sum:reverse=off",
        "subnet:by=neuron:coverage=0.5:masking=forward",
        "sync-switch:optimizer-state=keep:policy=none:reverse=off:switch-at=0.25"}) {
    INFO(spec);
    CHECK(is_same_method(spec, base::split_spec(spec).first, 4));
  }
  for (const char* const spec :
       {"blocktopk:block=8192:decay=1:density=0.01:sum=owners:values=fp32",
        "dgc:clip=0:density=0.01:momentum=0.9:warmup=0", "fp8:block=256:feedback=off:rounding=nearest",
        "int4:block=64:feedback=on:rounding=nearest", "int8:block=256:feedback=off:rounding=nearest",
        "onebit:block=64:feedback=on:warmup=0", "powersgd:rank=4:warmup=0", "qsgd:bits=8:block=512",
        "randomk:density=0.1:feedback=on", "redsync:density=0.001:large=4096:quantized=on:reuse=5:small=128",
        "ternary:block=256:feedback=on:rounding=nearest", "topk:density=0.01:reuse=0:values=fp32"})
    CHECK(codecs::resolved_codec(spec) == codecs::resolved_codec(base::split_spec(spec).first));
}

}  // namespace tutti::methods
