// Tests codecs in levels: that top-level groups behave as ranks do, and that their state moves between
// placements.
#include <fmt/format.h>

#include <cmath>
#include <memory>
#include <optional>
#include <stdexcept>

#include "base/error.hpp"
#include "base/random.hpp"
#include "support/catch.hpp"
#include "support/codecs.hpp"
#include "support/difference.hpp"
#include "support/shapes.hpp"
#include "tutti/reducer.hpp"

using namespace tutti;

namespace {

using Values = std::vector<float>;

/// The first two are long enough for a rail of their own; see rails_of().
const std::vector<Reducer::Parameter> model{{.name = "large", .count = 512 * 520, .rows = 512},
                                            {.name = "second", .count = 300 * 900, .rows = 300},
                                            {.name = "empty"},
                                            {.name = "bias", .count = 7},
                                            {.name = "small", .count = 20 * 31, .rows = 20}};
const std::vector<Reducer::Parameter> small_model(model.begin() + 2, model.end());
/// With owners, a chunk must be long to take several rails; see Chunker. This one fills two with int4.
const std::vector<Reducer::Parameter> for_two_rails{{.name = "w", .count = 125'001}, model.back()};

/// Multiples of 2^-10 in [-1, 1], so that sums over a few ranks are exact in any order.
float gradient_of(Rank rank, std::uint64_t step, std::size_t element) {
  const std::uint64_t bits = base::mix(base::mix(step * 1024 + static_cast<std::uint64_t>(rank)) + element);
  return static_cast<float>(bits % 2049) * 0x1p-10F - 1;
}

struct Training {
  std::string codec;
  std::vector<Reducer::Parameter> parameters = small_model;
  Op op = Op::sum;
  std::uint64_t steps = 2;
  bool shuffles = false;  ///< whether gradients become ready in another order than that of the buckets
  std::optional<Order> order = {};
  State state = {};                ///< from save(), to begin with
  std::vector<State> locals = {};  ///< from save_local(), to begin with
  /// If given, rank r stands for all ranks of top-level group r of this shape, and has the sum of their
  /// gradients.
  std::optional<Shape> stands_for = {};
};

struct Outcome {
  std::vector<Values> results;  ///< of each step, one parameter after the other
  State state;
  std::vector<State> locals;
};

/// The ranks whose gradients a rank adds up.
std::vector<Rank> sources_of(Rank rank, const std::optional<Shape>& shape) {
  if (!shape) return {rank};
  std::vector<std::int32_t> top_groups;
  std::vector<Rank> sources;
  for (Rank each = 0; each < shape->ranks(); ++each) {
    const std::int32_t top_group = shape->top_groups()[static_cast<std::size_t>(each)];
    if (std::ranges::count(top_groups, top_group) == 0) top_groups.push_back(top_group);
    if (std::ranges::find(top_groups, top_group) - top_groups.begin() == rank) sources.push_back(each);
  }
  return sources;
}

Values step_of(Reducer& reducer, const Training& training, const std::vector<Rank>& sources,
               std::uint64_t step) {
  const std::size_t count = training.parameters.size();
  std::size_t element = 0;
  for (std::size_t i = 0; i < count; ++i) {
    for (float& value : reducer.gradient(i)) {
      value = 0;
      for (const Rank source : sources) value += gradient_of(source, step, element);
      ++element;
    }
  }
  for (std::size_t i = 0; i < count; ++i) reducer.ready(training.shuffles ? (i + 2) % count : count - 1 - i);
  reducer.finish();
  Values result;
  for (std::size_t i = 0; i < count; ++i)
    result.insert(result.end(), reducer.gradient(i).begin(), reducer.gradient(i).end());
  return result;
}

/// Fails unless all ranks get the same results.
Outcome train(const Shape& shape, const Training& training) {
  std::vector<Outcome> all(shape.nodes.size());
  run_on(shape, [&](Communicator& world) {
    const auto rank = static_cast<std::size_t>(world.rank());
    Reducer reducer(world, training.parameters,
                    {.first_bucket_bytes = 1000,
                     .op = training.op,
                     .order = training.order,
                     .codec = training.codec,
                     .seed = 3});
    if (!training.state.empty()) reducer.restore(training.state);
    if (!training.locals.empty()) reducer.restore_local(training.locals[rank]);
    const std::uint64_t first = reducer.save_local().integer("step");
    for (std::uint64_t step = first; step < first + training.steps; ++step)
      all[rank].results.push_back(
          step_of(reducer, training, sources_of(world.rank(), training.stands_for), step));
    all[rank].locals.push_back(reducer.save_local());
    all[rank].state = reducer.save();
  });
  for (std::size_t rank = 1; rank < all.size(); ++rank) {
    REQUIRE((all[rank].results == all[0].results));
    all[0].locals.push_back(all[rank].locals.front());
  }
  return all[0];
}

/// Returns the largest difference between all gradients so far, and the results plus the residuals. `ranks`
/// has the rank count of each step.
double largest_loss(const Training& training, const std::vector<Rank>& ranks,
                    const std::vector<Values>& results, const State& state) {
  const bool averages = training.op == Op::average;
  std::vector<double> lost(results.front().size());
  for (std::size_t step = 0; step < results.size(); ++step) {
    for (std::size_t i = 0; i < lost.size(); ++i) {
      for (Rank rank = 0; rank < ranks[step]; ++rank)
        lost[i] += static_cast<double>(gradient_of(rank, step, i)) / (averages ? ranks[step] : 1);
      lost[i] -= static_cast<double>(results[step][i]);
    }
  }
  std::size_t first = 0;
  for (const Reducer::Parameter& parameter : training.parameters) {
    for (const auto& [name, value] : state.entries()) {
      if (!name.ends_with(fmt::format("/residual/{}", parameter.name))) continue;
      const bool is_of_gradients = averages && name.find("/owner/") == std::string::npos;
      const auto residual = state.array<float>(name);
      for (std::size_t i = 0; i < residual.size(); ++i)
        lost[first + i] -= static_cast<double>(residual[i]) / (is_of_gradients ? ranks.back() : 1);
    }
    first += parameter.count;
  }
  return largest_magnitude(lost);
}

Shape one_rank_for_each_top_group(const Shape& shape) {
  return Shape(fmt::format("a1:{}", shape.top_group_sizes().size()));
}

/// A codec of a user whose encodings depend on every kind of state: with a value for each element, for each
/// block, and for the parameter.
class Remembering final : public Codec {
 public:
  explicit Remembering(bool counts_calls) : counts_calls_(counts_calls) {}

  Aggregation aggregation() const override { return Aggregation::by_owner; }

  bool has_feedback() const override { return false; }

  std::size_t block() const override { return 16; }

  std::size_t max_bytes(std::size_t count) const override { return count * sizeof(float); }

  std::size_t encode(const TensorSlice& slice, std::span<const float> in, CodecState& state,
                     std::span<std::byte> out) override {
    Values values(in.begin(), in.end());
    for (std::size_t i = 0; i < values.size() && slice.rank != slice.ranks; ++i) {
      values[i] += state.array("elements")[slice.offset + i] += in[i];
      values[i] +=
          state.array("blocks", (slice.size + block() - 1) / block())[(slice.offset + i) / block()] += in[i];
      if (counts_calls_)
        values[i] += static_cast<float>(++state.number("calls")) + (state.array("sums", 2)[i % 2] += in[i]);
    }
    std::ranges::copy(std::as_bytes(std::span(values)), out.begin());
    return max_bytes(values.size());
  }

 protected:
  void read(const TensorSlice& /*slice*/, std::span<const std::byte> in, std::span<float> values,
            bool add) const override {
    Values decoded(values.size());
    std::ranges::copy(in, std::as_writable_bytes(std::span(decoded)).begin());
    for (std::size_t i = 0; i < values.size(); ++i) values[i] = add ? values[i] + decoded[i] : decoded[i];
  }

 private:
  bool counts_calls_;
};

}  // namespace

TEST_CASE(
    "the top-level groups of a job in levels compute what as many ranks compute from their sums, to the bit",
    "[slow]") {
  std::size_t turn = 0;
  for (const std::string& spec : some_codec_specs()) {
    const std::string codec = spec.substr(0, spec.find(":clip="));  // it applies to means; see the next test
    for (std::size_t i = 0; i < amount<std::size_t>(2, 5); ++i) {
      const std::string_view text = small_shapes[turn++ % std::size(small_shapes)];
      INFO(codec << " on " << text);
      const Shape shape(text);
      Training training{.codec = codec,
                        .parameters = i == 0 && turn % 3 == 0 ? model : small_model,
                        .steps = 3,
                        .shuffles = i % 2 == 0};
      const Outcome in_levels = train(shape, training);
      training.stands_for = shape;
      CHECK((in_levels.results == train(one_rank_for_each_top_group(shape), training).results));
    }
  }
}

TEST_CASE(
    "with equal gradients, no codec has a result that depends on the number of ranks in a top-level group") {
  const auto average = [](const Shape& shape, const std::string& codec) {
    Values result;
    run_on(shape, [&](Communicator& world) {
      Reducer reducer(world, small_model, {.codec = codec});
      Values own = step_of(reducer, {}, {0}, 0);
      if (world.rank() == 0) result = std::move(own);
    });
    return result;
  };
  // Sums of 2^k equal values are exact, so the bits are equal. Some codecs have options with a unit, such as
  // the clip of dgc.
  for (const std::string& codec : all_codec_specs()) {
    INFO(codec);
    CHECK((average(Shape("a1:4 a2:2 a3:2 b1:8"), codec) == average(Shape("a1 a2"), codec)));
  }
}

TEST_CASE("in canonical order, codecs have the same bits on any nodes") {
  for (const std::string codec : {"int4", "topk:density=0.1", "powersgd:rank=1"}) {
    const Training training{.codec = codec, .order = Order::canonical};
    CHECK((train(Shape("a1:2 a2 b1:2"), training).results == train(Shape("a1:5"), training).results));
  }
}

TEST_CASE("with the same top-level groups, a run in levels continues to the bit", "[slow]") {
  std::size_t turn = 0;
  for (const std::string& codec : some_codec_specs()) {
    const std::string_view text = small_shapes[turn++ % std::size(small_shapes)];
    INFO(codec << " on " << text);
    const Shape shape(text);
    const bool has_owners = codecs::make_codec(codec)->aggregation() == Aggregation::by_owner;
    Training training{
        .codec = codec, .parameters = has_owners ? for_two_rails : model, .steps = 4, .shuffles = true};
    const std::vector<Values> whole = train(shape, training).results;
    training.steps = 2;
    const Outcome first = train(shape, training);
    const std::vector<Values> rest(whole.begin() + 2, whole.end());
    training.state = first.state;
    CHECK((train(shape, training).results == rest));
    // Without owners, the rail of a parameter does not depend on its bucket.
    if (has_owners) continue;
    training.state = {};
    training.locals = first.locals;
    CHECK((train(shape, training).results == rest));
  }
}

TEST_CASE(
    "the state of a user's codec is saved whole, although several ranks of a top-level group have parts of "
    "it",
    "[slow]") {
  register_codec({.name = "remembering", .make = [](OptionParser& options) -> std::unique_ptr<Codec> {
                    return std::make_unique<Remembering>(options.flag("counts", false));
                  }});
  for (const std::string_view text : {"a1:3 a2:4", "a1:2 a2:2 b1:2 b2:2"}) {
    for (const bool counts : {false, true}) {
      INFO(text << (counts ? ", with state for the parameter" : ""));
      // Only state for elements and blocks can follow them to other buckets.
      Training training{.codec = counts ? "remembering:counts=on" : "remembering",
                        .parameters = for_two_rails,
                        .steps = 4,
                        .shuffles = !counts};
      const std::vector<Values> whole = train(Shape(text), training).results;
      training.steps = 2;
      training.state = train(Shape(text), training).state;
      CHECK((train(Shape(text), training).results == std::vector(whole.begin() + 2, whole.end())));
    }
  }
  // On other ranks, each top-level group continues the state of one saved top-level group.
  for (const auto& [from, to] : {std::pair("a1:4 a2:4", "a1:2 a2:2"), std::pair("a1:2 a2:3", "a1:3 a2:2")}) {
    INFO(from << " to " << to);
    Training training{.codec = "remembering:counts=on"};
    training.state = train(Shape(from), training).state;
    training.steps = 0;
    const State moved = train(Shape(to), training).state;
    const auto of_second_top_group = [](const State& state, const Shape& shape) {
      return state.array<float>(
          fmt::format("rank/{}/local/elements/small", shape.top_group_sizes().begin()->second));
    };
    CHECK(std::ranges::equal(of_second_top_group(moved, Shape(to)),
                             of_second_top_group(training.state, Shape(from))));
  }
}

TEST_CASE("a saved state fits other owners of the same top-level groups", "[slow]") {
  for (const std::string codec : {"int4", "dgc:density=0.1", "topk:density=0.1:reuse=3", "powersgd:rank=1"}) {
    INFO(codec);
    // These gradients add up exactly, so the order within a site does not matter.
    Training training{.codec = codec, .parameters = model, .steps = 4};
    const std::vector<Values> whole = train(Shape("a1:3 b1:3"), training).results;
    training.steps = 2;
    training.state = train(Shape("a1:3 b1:3"), training).state;
    CHECK(training.state.owners() == std::vector<Rank>{0, 3});
    CHECK(
        (train(Shape("a1:2 a2 b1 b2 b3"), training).results == std::vector(whole.begin() + 2, whole.end())));
  }
}

TEST_CASE("no gradient is lost when a run moves from placement to placement", "[slow]") {
  for (const std::string codec : {"int4", "topk:density=0.1", "randomk", "powersgd:rank=1"}) {
    for (const bool is_local : {false, true}) {
      Training training{.codec = codec, .op = Op::average, .shuffles = true};
      if (codec == "int4") training.parameters = for_two_rails;
      std::vector<Values> results;
      std::vector<Rank> ranks;
      std::vector<std::string_view> moves{"a1:4 a2:4", "a1:3 a2:3 a3:2", "a1 a2:7", "a1:8",
                                          "a1:2 b1:2 a2:2 b2:2"};
      if (!is_local) moves.insert(moves.end(), {"a1:2 a2:2", "a1:3 b1:2 b2:2 c1:3", "a1:3"});
      for (const std::string_view text : moves) {
        INFO(codec << (is_local ? ", local states, on " : " on ") << text);
        const Outcome outcome = train(Shape(text), training);
        results.insert(results.end(), outcome.results.begin(), outcome.results.end());
        ranks.resize(results.size(), Shape(text).ranks());
        CHECK(largest_loss(training, ranks, results, outcome.state) <= 1e-5);
        if (is_local)
          training.locals = outcome.locals;
        else
          training.state = outcome.state;
      }
    }
  }
}

TEST_CASE(
    "the sum of a top-level group does not overflow fp16, and all ranks learn of a gradient that does") {
  for (const std::string_view text : {"a1:3 a2:3", "a1:3 a2:2 b1:2"}) {
    run_on(Shape(text), [](Communicator& world) {
      Reducer reducer(world, {{.name = "w", .count = 1000}}, {.codec = "fp16"});
      const auto step = [&](float last) {
        std::ranges::fill(reducer.gradient(0), 56000.0F);
        reducer.gradient(0).back() = last;
        reducer.ready(0);
        reducer.finish();
      };
      step(56000);
      base::require(std::abs(reducer.gradient(0).back() - 56000) <= 32, "the average is {}",
                    reducer.gradient(0).back());
      try {
        step(world.rank() == 1 ? 1e7F : 1.0F);
        throw std::logic_error("no overflow was reported");
      } catch (const DivergenceError& error) {
        base::require(std::string_view(error.what()).find("too large for codec") != std::string_view::npos,
                      "{}", error.what());
      }
      step(56000);
    });
  }
}

TEST_CASE("a rank that makes another call leaves the gradients of all ranks unchanged") {
  const Shape shape("a1:2 a2:2");
  const auto errors = local_errors(4, shape.options(), [](Communicator& world) {
    Reducer reducer(world, {{.name = "w", .count = 50'000}}, {.codec = "int8"});
    std::ranges::fill(reducer.gradient(0), 1.0F);
    reducer.ready(0);
    try {
      world.rank() == 3 ? world.barrier() : reducer.finish();
    } catch (const Error&) {
      base::require(std::ranges::count(reducer.gradient(0), 1.0F) == 50'000, "the gradient has changed");
      return;
    }
    throw std::logic_error("no error");
  });
  CHECK(errors == std::vector<std::string>(4));
}
