#include "reducer/states.hpp"

#include <array>
#include <cmath>
#include <mutex>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "codecs/codec.hpp"
#include "support/amount.hpp"
#include "support/catch.hpp"
#include "support/codecs.hpp"
#include "support/difference.hpp"
#include "support/local.hpp"
#include "tutti/reducer.hpp"

using namespace tutti;

namespace {

const std::vector<Reducer::Parameter> model_parameters{{.name = "matrix", .count = 1200, .rows = 30},
                                                       {.name = "bias", .count = 37},
                                                       {.name = "tail/x", .count = 301}};

float gradient_element(std::size_t parameter, std::size_t element, Rank rank, std::uint64_t step) {
  const std::uint64_t bits =
      base::mix(base::mix(step * 64 + static_cast<std::uint64_t>(rank)) + parameter * 5000 + element);
  return static_cast<float>(static_cast<std::int64_t>(bits) >> 40) * 0x1p-23F;
}

/// Takes one step and calls `each` with every parameter, element and result.
template <class Each>
void take_step(Reducer& reducer, Rank rank, std::uint64_t step, const Each& each) {
  for (std::size_t i = model_parameters.size(); i-- > 0;) {
    const auto view = reducer.gradient(i);
    for (std::size_t k = 0; k < view.size(); ++k) view[k] = gradient_element(i, k, rank, step);
    reducer.ready(i);
  }
  reducer.finish();
  for (std::size_t i = 0; i < model_parameters.size(); ++i) {
    const auto view = reducer.gradient(i);
    for (std::size_t k = 0; k < view.size(); ++k) each(i, k, view[k]);
  }
}

using Table = std::vector<std::vector<double>>;

Table zeros() {
  Table table;
  for (const auto& parameter : model_parameters) table.emplace_back(parameter.count);
  return table;
}

/// Returns the gradients that are not yet applied, in units of the result.
Table unsent(const State& state, Op op) {
  Table table = zeros();
  for (const auto& [name, value] : state.entries()) {
    const bool owner = name.find("/owner/") != std::string::npos;
    const double factor =
        op == Op::average && !owner ? 1.0 / static_cast<double>(state.integer("ranks")) : 1.0;
    for (std::size_t i = 0; i < model_parameters.size(); ++i) {
      if (!name.ends_with("/residual/" + model_parameters[i].name)) continue;
      const auto values = state.array<float>(name);
      for (std::size_t k = 0; k < model_parameters[i].count; ++k)
        table[i][k] += factor * static_cast<double>(values[k]);
    }
  }
  return table;
}

struct Phase {
  Rank ranks = 0;
  std::uint64_t steps = 0;
  std::size_t bucket_bytes = 0;
  std::string codec = {};  ///< empty: the one that all phases have
};

/// Runs phases, each of which restores the state of the previous one. Returns the largest difference between
/// gradients and results plus residuals, relative to the gradients.
double lost(const std::string& codec, Op op, const std::vector<Phase>& phases) {
  Table put_in = zeros();
  Table came_out = zeros();
  State state;
  std::uint64_t first = 0;
  for (const Phase& phase : phases) {
    State next;
    run_local(phase.ranks, {}, [&](Communicator& world) {
      Reducer reducer(world, model_parameters,
                      {.bucket_bytes = phase.bucket_bytes,
                       .first_bucket_bytes = 100,
                       .op = op,
                       .codec = phase.codec.empty() ? codec : phase.codec});
      if (!state.empty()) reducer.restore(state);
      for (std::uint64_t step = first; step < first + phase.steps; ++step) {
        take_step(reducer, world.rank(), step, [&](std::size_t i, std::size_t k, float result) {
          if (world.rank() != 0) return;
          came_out[i][k] += static_cast<double>(result);
          double sum = 0;
          for (Rank r = 0; r < phase.ranks; ++r) sum += static_cast<double>(gradient_element(i, k, r, step));
          put_in[i][k] += op == Op::average ? sum / phase.ranks : sum;
        });
      }
      State saved = reducer.save();
      if (world.rank() == 0) next = std::move(saved);
    });
    state = std::move(next);
    first += phase.steps;
  }
  CHECK(state.integer("step") == first);
  const Table kept = unsent(state, op);
  double worst = 0;
  for (std::size_t i = 0; i < kept.size(); ++i) {
    for (std::size_t k = 0; k < kept[i].size(); ++k)
      worst = std::max(worst, absolute_difference(put_in[i][k] - came_out[i][k], kept[i][k]));
  }
  return worst;
}

/// Returns the results of several steps, with a restart after `before` of them.
std::vector<float> results(const std::string& codec, Rank ranks, std::uint64_t before) {
  std::vector<float> values;
  State state;
  const auto run = [&](std::uint64_t first, std::uint64_t last, std::size_t bucket_bytes) {
    State next;
    run_local(ranks, {}, [&](Communicator& world) {
      Reducer reducer(world, model_parameters, {.bucket_bytes = bucket_bytes, .codec = codec, .seed = 5});
      if (!state.empty()) reducer.restore(state);
      for (std::uint64_t step = first; step < last; ++step)
        take_step(reducer, world.rank(), step, [&](std::size_t, std::size_t, float result) {
          if (world.rank() == ranks - 1) values.push_back(result);
        });
      State saved = reducer.save();
      if (world.rank() == 0) next = std::move(saved);
    });
    state = std::move(next);
  };
  if (before > 0) run(0, before, 1 << 20);
  run(before, 9, 2000);
  return values;
}

}  // namespace

TEST_CASE("gradients are conserved over 1000 steps, through restarts and changes of buckets and rank count",
          "[slow]") {
  for (const std::string& codec : some_codec_specs(&Codec::has_feedback)) {
    for (const Op op : {Op::sum, Op::average}) {
      // Short tests use each operation with every other codec.
      if (!is_long_test() && op != (codec.size() % 2 == 0 ? Op::sum : Op::average)) continue;
      INFO(codec << " " << name_of(op));
      CHECK(lost(codec, op, {{3, 250, 1 << 20}, {3, 150, 0}, {4, 250, 2500}, {1, 50, 2500}, {2, 300, 4000}}) <
            2e-3);
    }
  }
}

TEST_CASE("gradients are conserved when the codec changes, with the residuals of all ranks and owners",
          "[slow]") {
  for (const std::string codec : {"int4", "blocktopk:density=0.02:block=64", "topk:density=0.02"}) {
    for (const Op op : {Op::sum, Op::average}) {
      INFO(codec << " " << name_of(op));
      const std::string next = codec == "int4" ? "blocktopk:density=0.1:block=64" : "int4";
      // Changes while residuals of an earlier codec are still being sent, and after that.
      CHECK(lost(codec, op, {{3, 10, 2500}, {3, 5, 2500, next}, {2, 150, 0, codec}, {3, 10, 2500, next}}) <
            2e-3);
    }
  }
}

TEST_CASE("a restart does not change the bits, with any codec") {
  // These warm-ups end near the restart.
  std::vector<std::string> texts{"dgc:density=0.03:warmup=6", "onebit:warmup=6", "powersgd:warmup=3"};
  for (const std::string& spec : all_codec_specs()) texts.push_back(spec);
  for (const std::string& codec : texts) {
    for (const Rank ranks : {1, 3}) {
      INFO(codec << " on " << ranks << " ranks");
      CHECK(results(codec, ranks, 4) == results(codec, ranks, 0));
    }
  }
}

TEST_CASE("a codec sends gradients uncompressed until its warm-up ends") {
  const auto exact = results("", 3, 0);
  CHECK(results("onebit:warmup=1000", 3, 0) == exact);
  CHECK(results("onebit:warmup=1000", 3, 4) == exact);
  for (const std::uint64_t restart : {0U, 2U, 5U, 8U}) {
    const auto warmed = results("onebit:warmup=5", 3, restart);
    const auto steps = static_cast<std::ptrdiff_t>(exact.size() / 9);
    CHECK(std::equal(exact.begin(), exact.begin() + 5 * steps, warmed.begin()));
    CHECK(!std::equal(exact.begin() + 5 * steps, exact.begin() + 6 * steps, warmed.begin() + 5 * steps));
    // After the warm-up the residual is empty, as in a first step. Step numbers differ, but this codec uses
    // no random numbers.
    CHECK(warmed == results("onebit:warmup=5", 3, 0));
  }
}

TEST_CASE("the residual of one codec is sent with the next gradients, after a change of the codec") {
  for (const std::string next : {"", "bf16", "int4", "topk:density=0.5"}) {
    State saved;
    Table expected = zeros();
    run_local(2, {}, [&](Communicator& world) {
      Reducer reducer(world, model_parameters, {.op = Op::sum, .codec = "int4:block=64"});
      for (std::uint64_t step = 0; step < 3; ++step)
        take_step(reducer, world.rank(), step, [](std::size_t, std::size_t, float) {});
      State state = reducer.save();
      if (world.rank() == 0) saved = std::move(state);
    });
    expected = unsent(saved, Op::sum);
    State half_way;
    run_local(2, {}, [&](Communicator& world) {
      Reducer reducer(world, model_parameters, {.op = Op::sum, .codec = next});
      reducer.restore(saved);
      Table result = zeros();
      Table put_in = zeros();
      constexpr std::uint64_t last = 3 + reducer::CodecStates::residual_release_steps;
      for (std::uint64_t step = 3; step < last; ++step) {
        take_step(reducer, world.rank(), step, [&](std::size_t i, std::size_t k, float x) {
          result[i][k] += static_cast<double>(x);
          const double sum = static_cast<double>(gradient_element(i, k, 0, step)) +
                             static_cast<double>(gradient_element(i, k, 1, step));
          put_in[i][k] += sum;
          // Each step sends only a part of the residual.
          const double burst = std::abs(static_cast<double>(x) - sum);
          base::require(!next.empty() || burst < std::abs(expected[i][k]) / 30 + 1e-5,
                        "step {}: the result contains {} of the residual", step, burst);
        });
        if (step + 1 < last && next.empty()) {
          State state = reducer.save();
          if (world.rank() == 0) half_way = std::move(state);
          world.barrier();
          reducer.restore(half_way);
          world.barrier();
        }
      }
      const State state = reducer.save();
      if (world.rank() != 0) return;
      const Table kept = unsent(state, Op::sum);
      const bool rounds = next == "bf16";
      for (std::size_t i = 0; i < model_parameters.size(); ++i) {
        for (std::size_t k = 0; k < model_parameters[i].count; ++k) {
          const double wanted = expected[i][k] + put_in[i][k];
          base::require(std::abs(result[i][k] + kept[i][k] - wanted) < (rounds ? 0.5 : 1e-3),
                        "'{}', element {} of {}: {} and {} kept, expected {}", next, k, i, result[i][k],
                        kept[i][k], wanted);
        }
      }
    });
  }
}

TEST_CASE("after a change of the codec, the residuals of ranks and owners have the weights of their units") {
  const auto first = codecs::make_codec("blocktopk");
  const auto second = codecs::make_codec("int8");
  for (const Op op : {Op::sum, Op::average}) {
    run_local(3, {}, [&](Communicator& world) {
      const std::array parameters{Reducer::Parameter{.name = "a", .count = 1}};
      reducer::CodecStates before(world, parameters, op);
      before.assign(0, *first, "blocktopk");
      before.all()[0]->local.array(residual_name, 1)[0] = 2;  // a part of this rank's gradient
      before.all()[0]->owner.array(residual_name, 1)[0] = 5;  // a part of the result
      reducer::CodecStates states(world, parameters, op);
      states.assign(0, *second, "int8");
      states.restore(before.save_local(1), {}, true);
      double sent = 0;
      while (states.has_residual(0)) sent += static_cast<double>(states.next_residual_part(0)[0]);
      CHECK(sent == Approx(2 + 5 * (op == Op::average ? 3 : 1)));
    });
  }
}

TEST_CASE("a parameter without a gradient is still reduced while it has a residual") {
  run_local(2, {}, [](Communicator& world) {
    Reducer reducer(world, {{"a", 1000}},
                    {.op = Op::sum, .missing_gradients = MissingGradient::skip, .codec = "topk:density=0.1"});
    double sum = 0;
    for (int step = 0; step < 12; ++step) {
      if (step == 0) {
        std::ranges::fill(reducer.gradient(0), 1.0F);
        reducer.ready(0);
      }
      reducer.finish();
      base::require(reducer.has_gradient(0), "step {}: the parameter was not reduced", step);
      for (const float x : reducer.gradient(0)) sum += static_cast<double>(x);
    }
    base::require(sum == 2000, "the results add up to {} instead of 2000", sum);
  });
}

TEST_CASE("the state of another Reducer is refused and changes nothing") {
  run_local(2, {}, [](Communicator& world) {
    Reducer reducer(world, model_parameters, {.codec = "int4"});
    take_step(reducer, world.rank(), 0, [](std::size_t, std::size_t, float) {});
    const State before = reducer.save();
    const auto refused = [&](std::string name, std::size_t count, Rank ranks, std::string_view why) {
      State state = before;
      state.set_integer("ranks", static_cast<std::uint64_t>(ranks));
      state.set("spec/bias", "int4");
      state.set_array(std::move(name), std::vector<float>(count));
      std::string said;
      try {
        reducer.restore(state);
      } catch (const InvalidArgument& error) {
        said = error.what();
      }
      base::require(said.find(why) != std::string::npos, "the error is '{}' instead of '{}'", said, why);
    };
    refused("rank/0/local/residual/other", 37, 2, "a parameter 'other'");
    refused("rank/0/local/residual/bias", 36, 2, "36 elements for parameter 'bias', but this Reducer has 37");
    refused("rank/0/local/residual/bias", 37, 0, "0 ranks");
    refused("rank/0/elsewhere/residual/bias", 37, 2, "not one of a Reducer");
    refused("rank/x/local/residual/bias", 37, 2, "not one of a Reducer");
    refused("bias", 37, 2, "not one of a Reducer");
    refused("step", 1, 2, "expected a number of type u64");
    base::require(reducer.save().encode() == before.encode(), "the state has changed");
    reducer.ready(0);
    std::string said;
    try {
      static_cast<void>(reducer.save());
    } catch (const InvalidArgument& error) {
      said = error.what();
    }
    base::require(said.find("in the middle of a step") != std::string::npos, "said '{}'", said);
    reducer.finish();
  });
}

TEST_CASE("each rank can restore what save() has returned to it") {
  for (const std::string codec : {"topk:density=0.03", "int4", "powersgd"}) {
    run_local(3, {}, [&](Communicator& world) {
      Reducer whole(world, model_parameters, {.codec = codec});
      Reducer resumed(world, model_parameters, {.codec = codec});
      take_step(whole, world.rank(), 0, [](std::size_t, std::size_t, float) {});
      resumed.restore(whole.save());
      take_step(whole, world.rank(), 1, [](std::size_t, std::size_t, float) {});
      take_step(resumed, world.rank(), 1, [&](std::size_t i, std::size_t k, float result) {
        base::require(result == whole.gradient(i)[k], "{}: element {} of parameter {} differs", codec, k, i);
      });
    });
  }
}

TEST_CASE(
    "a state that is incomplete or differs between ranks is refused on every rank, and changes nothing") {
  run_local(2, {}, [](Communicator& world) {
    Reducer reducer(world, model_parameters, {.codec = "topk:density=0.1"});
    take_step(reducer, world.rank(), 0, [](std::size_t, std::size_t, float) {});
    const State saved = reducer.save();
    take_step(reducer, world.rank(), 1, [](std::size_t, std::size_t, float) {});
    const auto refused = [&](Reducer& target, Rank rank, std::string_view why, const auto& damage) {
      const std::uint64_t before = target.save().integer("checksum");
      State state = saved;
      if (world.rank() == rank) damage(state);
      std::string said;
      try {
        target.restore(state);
      } catch (const InvalidArgument& error) {
        said = error.what();
      }
      base::require(said.find(why) != std::string::npos, "the error is '{}' instead of '{}'", said, why);
      base::require(target.save().integer("checksum") == before, "the state has changed after '{}'", said);
    };
    const std::string residual = "rank/1/local/residual/bias";
    const auto zero = [&](State& state) { state.set_array(residual, std::vector<float>(37)); };
    refused(reducer, 0, "checksum", [](State& state) { state = state.common(); });
    refused(reducer, 0, "checksum", [&](State& state) { state.erase(residual); });
    refused(reducer, 0, "checksum", zero);
    refused(reducer, 1, "rank 1 has another", [](State& state) { state.set_integer("step", 2); });
    refused(reducer, 1, "rank 1 has another", [&](State& state) {
      state.set("spec/bias", "int4");
      zero(state);
    });
    refused(reducer, 1, "invalid", [](State& state) {
      state.set("spec/bias", "int4");
      state.set_array("rank/0/owner/short/bias", std::vector<float>());
    });
    std::vector<Reducer::Parameter> more = model_parameters;
    more.push_back({.name = "added", .count = 5});
    Reducer larger(world, more, {.codec = "topk:density=0.1"});
    refused(larger, 0, "other parameters", [](State&) {});
  });
}

TEST_CASE("a state whose parameters cannot be told apart is refused") {
  for (const auto& [first, second] : {std::pair("w", "w"), std::pair("", ""), std::pair("a", "b\xff")}) {
    const auto errors = local_errors(2, {}, [first = first, second = second](Communicator& world) {
      Reducer(world, {{first, 8}, {second, 8}}, {.codec = "topk"}).save();
    });
    for (const std::string& error : errors) CHECK_THAT(error, ContainsSubstring("a name of its own"));
  }
}

TEST_CASE("a codec cannot keep state under a name that a checkpoint would lose") {
  CodecState state(4);
  state.array("scales");
  state.number("count");
  for (const char* name : {"", "a/b", "count"})
    CHECK_THROWS_WITH(state.array(name), ContainsSubstring("could not be saved"));
  for (const char* name : {"", "a/b", "scales", "residual"})
    CHECK_THROWS_WITH(state.number(name), ContainsSubstring("could not be saved"));
}
