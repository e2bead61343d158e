#include "train/checkpoints/checkpoint.hpp"

#include <algorithm>
#include <cmath>
#include <vector>

#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::train;

namespace {

const std::vector<float> example_values{1.5F, -0.0F, 3e-40F};

Checkpoint example() {
  Checkpoint checkpoint{.step = 42, .test_loss = 0.5, .best_test_loss = 0.25};
  checkpoint.identity = {{"model", "64-128-10 relu"}, {"seed", "1"}};
  checkpoint.options = {{"--lr", "0.1"}};
  checkpoint.arrays = {{"parameters", example_values}, {"velocity", {}}};
  checkpoint.codec_state = {.step = 7, .ranks = 2, .arrays = {{"a", {}}, {"b", {1e-30F, 2}}}};
  return checkpoint;
}

std::string encode(const Checkpoint& checkpoint) {
  return EncodedCheckpoint(checkpoint).text();
}

}  // namespace

TEST_CASE("a checkpoint is read with the same bits") {
  const Checkpoint back = decode(encode(example()), "c");
  CHECK(back.step == 42);
  CHECK(back.identity == example().identity);
  CHECK(back.options == example().options);
  CHECK(back.test_loss == 0.5);
  CHECK(back.best_test_loss == 0.25);
  REQUIRE(back.arrays.size() == 2);
  CHECK(std::ranges::equal(back.arrays[0].second, example_values));
  CHECK(std::signbit(back.arrays[0].second[1]));
  CHECK(back.codec_state.step == 7);
  CHECK(back.codec_state.ranks == 2);
  REQUIRE(back.codec_state.arrays.size() == 2);
  CHECK(back.codec_state.arrays[0].values.empty());
  CHECK(back.codec_state.arrays[1].name == "b");
  CHECK(back.codec_state.arrays[1].values == std::vector<float>{1e-30F, 2});
}

TEST_CASE("truncated checkpoints and flipped bits are detected") {
  const std::string bytes = encode(example());
  for (std::size_t length = 0; length < bytes.size(); ++length)
    CHECK_THROWS_AS(decode(bytes.substr(0, length), "c"), InvalidArgument);
  for (std::size_t at = 0; at < bytes.size(); ++at) {
    std::string flipped = bytes;
    flipped[at] = static_cast<char>(flipped[at] ^ 4);
    CHECK_THROWS_AS(decode(flipped, "c"), InvalidArgument);
  }
  CHECK_THROWS_WITH(decode(bytes.substr(0, bytes.size() - 3), "x.tutti"),
                    ContainsSubstring("'x.tutti' is cut short or damaged"));
  CHECK_THROWS_WITH(decode("hello, world, hello", "x"), ContainsSubstring("is not a tutti checkpoint"));
  std::string newer = bytes;
  newer[8] = 9;
  CHECK_THROWS_WITH(decode(newer, "x"), ContainsSubstring("format 9; this version of tutti reads format 4"));
}

TEST_CASE("the checkpoint of another run is refused with the difference") {
  Checkpoint other = example();
  other.identity[0].second = "64-256-10 relu";
  CHECK_NOTHROW(require_same_identity(example(), example(), "c"));
  CHECK_THROWS_WITH(require_same_identity(other, example(), "c"),
                    ContainsSubstring("its model is 64-256-10 relu, this run's is 64-128-10 relu"));
  other.identity.clear();
  CHECK_THROWS_WITH(require_same_identity(other, example(), "c"),
                    ContainsSubstring("does not say which model it belongs to"));
}
