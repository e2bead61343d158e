#include "reducer/saved_format.hpp"

#include <string>
#include <vector>

#include "base/state.hpp"
#include "base/stored_format.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "tutti/reducer.hpp"

namespace tutti {
namespace {

const std::vector<Reducer::Parameter> two_parameters{{.name = "a", .count = 600, .rows = 20}, {"b", 300}};

std::vector<float> result_of_step(Reducer& reducer, Rank rank) {
  for (int i = 0; float& value : reducer.buffer()) value = static_cast<float>((++i * (rank + 7)) % 101) / 37;
  reducer.ready(1);
  reducer.ready(0);
  reducer.finish();
  return {reducer.buffer().begin(), reducer.buffer().end()};
}

/// Returns what tutti 0.5 would have saved instead of `saved`. Collective.
State as_version_1(Communicator& world, State saved, const std::string& spelling) {
  saved.erase("format/");
  for (const char* const name : {"spec/a", "spec/b"}) {
    if (saved.contains(name)) saved.set(name, spelling);
  }
  if (!saved.contains("checksum")) return saved;
  saved.set("checksum", "a 600 20\nb 300 0\n");
  std::uint64_t checksum = base::hash_of(saved);
  world.broadcast(checksum, 0);
  saved.set_integer("checksum", checksum);
  return saved;
}

}  // namespace

TEST_CASE("a state of any version continues bit for bit, however its codec is spelled") {
  const auto spellings =
      GENERATE(std::pair("topk", "topk:density=0.010"), std::pair("int4:feedback=on", "int4"));
  const bool is_local = GENERATE(false, true);
  const bool is_old = GENERATE(false, true);
  run_local(3, {}, [&](Communicator& world) {
    Reducer first(world, two_parameters, {.codec = spellings.first});
    Reducer second(world, two_parameters, {.codec = spellings.second});
    result_of_step(first, world.rank());
    State saved = is_local ? first.save_local() : first.save();
    CHECK(saved.text("format/kind") == "reducer state");
    if (is_old) saved = as_version_1(world, saved, spellings.first);
    is_local ? second.restore_local(saved) : second.restore(saved);
    CHECK(result_of_step(second, world.rank()) == result_of_step(first, world.rank()));
    CHECK(second.save().encode() == first.save().encode());
  });
}

TEST_CASE("an upgrade does not hide that an old state was changed") {
  run_local(2, {}, [](Communicator& world) {
    Reducer reducer(world, two_parameters, {.codec = "topk"});
    result_of_step(reducer, world.rank());
    State old = as_version_1(world, reducer.save(), "topk");
    old.erase("rank/1/local/residual/b");
    CHECK_THROWS_WITH(reducer.restore(old), ContainsSubstring("does not match its checksum"));
  });
}

TEST_CASE("the residuals of a codec that this program lacks are still released") {
  run_local(1, {}, [](Communicator& world) {
    State old;
    old.set_integer("step", 1);
    old.set_integer("ranks", 1);
    old.set("spec/b", "of-another-program:level=3");
    old.set_array("rank/0/local/residual/b", std::vector<float>(300, 64));
    for (const State& saved : {old, reducer::merge_local_states(std::vector{old})}) {
      Reducer reducer(world, two_parameters, {});
      reducer.restore(saved);
      reducer.finish();
      CHECK(reducer.gradient(1)[0] == 2);
    }
  });
}

TEST_CASE("a state of a newer release is refused as such, whatever entries it has") {
  run_local(2, {}, [](Communicator& world) {
    Reducer reducer(world, two_parameters, {.codec = "int4"});
    State saved = reducer.save();
    saved.set_integer("format/version", saved.integer("format/version") + 1);
    saved.set_integer("something new", 1);
    CHECK_THROWS_AS(reducer.restore(saved), base::NewerFormat);
    CHECK_THROWS_AS(reducer.restore_local(saved), base::NewerFormat);
  });
}

}  // namespace tutti
