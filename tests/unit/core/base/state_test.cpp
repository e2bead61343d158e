#include "base/state.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <limits>
#include <numeric>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/folder.hpp"
#include "support/state_file.hpp"
#include "tutti/error.hpp"

using namespace tutti;

namespace {

State example_state() {
  State state;
  state.set_integer("step", std::numeric_limits<std::uint64_t>::max() - 1);
  state.set_real("loss", 0.1);
  state.set("note", std::string("two\nlines, \"größer\" and ") + '\0');
  state.set_array("rank/1/values", std::vector{1.5F, -0.0F, 3e-40F});
  state.set_array("rank/10/nothing", std::vector<float>());
  return state;
}

}  // namespace

TEST_CASE("a state is read with the same types, shapes and bits, and its arrays are aligned") {
  State state = example_state();
  std::vector<std::uint64_t> memory(15);
  std::iota(memory.begin(), memory.end(), 0x0102030405060708U);
  for (std::size_t i = 0; i < dtype_count; ++i) {
    const auto type = static_cast<DType>(i);
    state.set(std::string(name_of(type)),
              State::Array{type, {3, 1, 5}, {std::shared_ptr<void>(), memory.data()}});
  }
  const Folder folder;
  state.save(folder.path("state"));
  for (const State& back : {State::decode(state.encode()), State::load(folder.path("state"))}) {
    CHECK(back.integer("step") == std::numeric_limits<std::uint64_t>::max() - 1);
    CHECK(back.real("loss") == 0.1);
    CHECK(back.text("note") == state.text("note"));
    CHECK(std::signbit(back.array<float>("rank/1/values")[1]));
    REQUIRE(back.entries().size() == state.entries().size());
    for (const auto& [name, value] : state.entries()) {
      const auto* const array = std::get_if<State::Array>(&value);
      if (array == nullptr) continue;
      const auto& found = std::get<State::Array>(back.entries().at(name));
      CHECK((found.type == array->type && found.shape == array->shape));
      CHECK(std::ranges::equal(found.bytes(), array->bytes()));
      CHECK(reinterpret_cast<std::uintptr_t>(found.data.get()) % size_of(found.type) == 0);
    }
    CHECK(base::hash_of(back) == base::hash_of(state));
  }
  const auto integers = base::peek_integers(folder.path("state"));
  CHECK(integers.value().entries().size() == 1);
  CHECK(integers.value().integer("step") == state.integer("step"));
  CHECK(State::decode(State().encode()).empty());
}

TEST_CASE("parts of a state share its arrays, and ranks see their own entries") {
  State state = example_state();
  state.set_integer("rank/1/step", 7);
  for (const char* name : {"rank/01/x", "rank/-1/x", "rank/x", "rank/2", "steps"}) state.set_integer(name, 0);
  CHECK(state.owners() == std::vector<Rank>{1, 10});
  CHECK(state.common().entries().size() == 8);
  CHECK(state.for_rank(1).integer("step") == 7);
  CHECK(state.for_rank(10).integer("step") == state.integer("step"));
  CHECK_FALSE(state.for_rank(10).contains("values"));
  CHECK(state.for_rank(1).array<float>("values").data() == state.array<float>("rank/1/values").data());
  State outer;
  outer.add("inner/", state);
  CHECK(outer.owners().empty());
  CHECK(base::hash_of(outer.part("inner/")) == base::hash_of(state));
  state.erase("rank/1/");
  state.erase("step");
  CHECK(state.owners() == std::vector<Rank>{10});
  CHECK((state.contains("steps") && !state.contains("step")));
}

TEST_CASE("streamed arrays replace those of a state") {
  State state = example_state();
  state.set_array("a byte", std::vector<std::uint8_t>{9});
  const std::vector<float> values{4, 5, 6};
  const base::StateEncoder encoder(
      state, {{{"rank/1/values", 2}, {"more", 1}},
              [&](const base::ByteWriter& write) { write(std::as_bytes(std::span(values))); }});
  CHECK(encoder.text().size() == encoder.size());
  const State back = State::decode(encoder.text());
  CHECK(std::ranges::equal(back.array<float>("rank/1/values"), std::vector<float>{4, 5}));
  CHECK(back.array<float>("more")[0] == 6);
  CHECK(back.array<std::uint8_t>("a byte")[0] == 9);
}

TEST_CASE("a wrong entry is named with its file") {
  State state = State::decode(example_state().encode(), "'x'");
  CHECK_THROWS_WITH(state.integer("epoch"), "'x' is incomplete: it has no entry 'epoch'");
  CHECK_FALSE(state.find_integer("epoch"));
  CHECK_THROWS_WITH(state.find_integer("loss"),
                    "the entry 'loss' of 'x' is a number of type f64; expected a number of type u64");
  CHECK_THROWS_WITH(state.array<float>("note"), ContainsSubstring("is a string"));
  CHECK_THROWS_WITH(state.part("rank/1/").text("values"),
                    ContainsSubstring("'values' of 'rank/1/' in 'x' is an array of type f32 and shape [3]"));
  for (const char* name : {"__metadata__", "tutti.xxh3", "tutti.format", "gr\xF6\xDF"})
    CHECK_THROWS_WITH(state.set_integer(name, 1), ContainsSubstring("cannot have an entry"));
  CHECK_NOTHROW(state.set_integer("größer", 1));
  CHECK_THROWS_WITH(state.set("a", State::Array{DType::f32, {1}, nullptr}), ContainsSubstring("no data"));
}

TEST_CASE("every truncation and every flipped bit of a state is detected") {
  const std::string bytes = example_state().encode();
  for (std::size_t length = 0; length < bytes.size(); ++length)
    CHECK_THROWS_WITH(State::decode(bytes.substr(0, length), "'x'"), ContainsSubstring("'x' is cut short"));
  for (std::size_t bit = 0; bit < 8 * bytes.size(); ++bit) {
    std::string flipped = bytes;
    flipped[bit / 8] = static_cast<char>(flipped[bit / 8] ^ 1 << bit % 8);
    CHECK_THROWS_AS(State::decode(flipped), InvalidArgument);
  }
  CHECK_THROWS_AS(State::decode(bytes + '\0'), InvalidArgument);
  CHECK_THROWS_WITH(State::decode("hello, world, hello"),
                    ContainsSubstring("was not written by this version of tutti"));
  const Folder folder;
  for (const std::string& path :
       {folder.path("missing"), folder.path(), folder.write("short", bytes.substr(0, 60)),
        folder.write("huge", std::string(8, '\x70') + bytes.substr(8))}) {
    CHECK_THROWS_AS(State::load(path), InvalidArgument);
    CHECK_FALSE(base::peek_integers(path));
  }
}

TEST_CASE("a header with the right checksum cannot point outside of its file") {
  const auto decode = [](const std::string& entry) {
    return State::decode(state_file(R"("tutti.format":"1"},"a":)" + entry + "}", std::string(8, '\0')),
                         "'x'");
  };
  const auto entry = [](const char* type, const char* shape, const char* offsets) {
    return fmt::format(R"({{"dtype":"{}","shape":[{}],"data_offsets":[{}]}})", type, shape, offsets);
  };
  const std::string good = entry("F32", "2", "0,8");
  CHECK(decode(good).array<float>("a").size() == 2);
  for (const auto& [wrong, message] : std::vector<std::pair<std::string, std::string>>{
           {entry("F32", "1000000000000", "0,4000000000000"), "'a' ends at byte 4000000000000 of 8"},
           {entry("F32", "4611686018427387906", "0,8"), "'a' has more elements than any memory"},
           {entry("F32", "3", "0,8"), "'a' has offsets that do not fit"},
           {entry("F32", "2", "18446744073709551608,0"), "'a' has offsets that do not fit"},
           {entry("F32", "2", "8"), "'a' has offsets that do not fit"},
           {entry("F32", "-2", "0,8"), "'a' needs lists of sizes"},
           {entry("F32", "1", "2,6"), "'a' is not aligned"},
           {entry("F32", "1", "4,8"), "'a' begins at byte 4, expected 0"},
           {entry("F32", "1", "0,4"), "4 bytes follow"},
           {entry("BOOL", "8", "0,8"), "'a' has an unknown type"},
           {good + R"(,"b":)" + entry("U8", "1", "7,8"), "'b' begins at byte 7, expected 8"},
           {std::string(100'000, '[') + std::string(100'000, ']'), "'a' has no type"},
           {"{", "not JSON"}})
    CHECK_THROWS_WITH(decode(wrong), ContainsSubstring("'x' is") && ContainsSubstring(message));
  CHECK_THROWS_WITH(State::decode(state_file(R"("tutti.format":"1","a":1}})", "")),
                    ContainsSubstring("'a' is not"));
  CHECK_THROWS_WITH(State::decode(state_file(R"("tutti.format":"9"}})", "")),
                    ContainsSubstring("a newer release of tutti: it has version 9 of the format 'State'"));
}
