// Tests that what a codec has not sent yet reaches the model after resume() in another job. The gradients are
// known and end before the checkpoint, so the model must finally have moved by exactly their sum.
#include <algorithm>
#include <chrono>
#include <limits>
#include <string>
#include <thread>
#include <vector>

#include "base/random.hpp"
#include "support/amount.hpp"
#include "support/catch.hpp"
#include "support/difference.hpp"
#include "support/folder.hpp"
#include "support/local.hpp"
#include "support/skip.hpp"
#include "synchronizer/replay.hpp"
#include "tutti/synchronizer.hpp"

namespace tutti {
namespace {

using Values = std::vector<float>;

constexpr std::size_t matrix_size = 384;
constexpr std::size_t bias_size = 21;
constexpr std::size_t model_size = 1000;
constexpr std::uint64_t steps_with_gradient = 10;
constexpr float rate = 0.1F;

float gradient_of(Rank rank, std::size_t element) {
  const std::uint64_t bits = base::mix(static_cast<std::uint64_t>(rank) * model_size + element);
  return -0.5F - static_cast<float>(bits % 1000) / 1000;
}

struct Job {
  std::string setting;
  std::vector<std::int32_t> nodes;  ///< of each rank
  std::uint64_t until = 0;
  Op op = Op::average;
  std::string plan = {};     ///< with which `auto` begins
  float fault = 0;           ///< added to the last replica after step 10
  std::string journal = {};  ///< to replay
};

std::vector<std::int32_t> one_node(std::size_t ranks) {
  return std::vector<std::int32_t>(ranks);
}

/// Runs the jobs one after another, each from the checkpoint of the previous one. Returns the final model.
Values train(const std::vector<Job>& jobs) {
  const Folder folder;
  Values result;
  for (const Job& job : jobs) {
    run_local(static_cast<Rank>(job.nodes.size()), {.nodes = job.nodes}, [&](Communicator& world) {
      Values w(model_size);
      Values g(model_size);
      const auto tensor = [&](const char* name, std::size_t first, std::size_t count) {
        return Synchronizer::Tensor{.name = name,
                                    .values = std::span(w).subspan(first, count),
                                    .gradient = std::span(g).subspan(first, count)};
      };
      std::vector tensors{tensor("matrix", 0, matrix_size), tensor("bias", matrix_size, bias_size),
                          tensor("tail", matrix_size + bias_size, model_size - matrix_size - bias_size)};
      tensors[0].rows = 16;
      tensors[1].compress = false;
      Synchronizer sync(
          world, tensors,
          {.method = job.setting, .reducer = {.op = job.op}, .research = {.replay = job.journal}});
      if (!job.plan.empty()) {
        State start = sync.save().common();
        start.set("method/plan", job.plan);
        sync.restore(start);
      }
      sync.resume(folder.path());
      const float share = job.op == Op::sum ? 1 / static_cast<float>(world.size()) : 1;
      while (const auto step = sync.begin(job.until)) {
        for (std::size_t i = 0; i < model_size; ++i)
          g[i] = step->step < steps_with_gradient ? share * gradient_of(world.rank(), i) : 0;
        if (step->step == steps_with_gradient && world.rank() == world.size() - 1) w[0] += job.fault;
        // With such slow steps, auto never chooses a plan with an outer momentum.
        if (job.setting == "auto" && job.journal.empty())
          std::this_thread::sleep_for(std::chrono::seconds(1));
        if (!sync.reduce()) continue;
        for (std::size_t i = 0; i < model_size; ++i) w[i] -= rate * g[i];
      }
      if (&job != &jobs.back()) sync.checkpoint(folder.path());
      sync.finish();
      if (world.rank() == 0) result = w;
    });
  }
  return result;
}

/// Returns where the gradients of so many ranks take the model. Each element is about 1.
Values whole_way(std::size_t ranks) {
  Values way(model_size);
  for (std::size_t i = 0; i < model_size; ++i) {
    for (std::size_t rank = 0; rank < ranks; ++rank)
      way[i] -=
          rate * steps_with_gradient * gradient_of(static_cast<Rank>(rank), i) / static_cast<float>(ranks);
  }
  return way;
}

void check_arrival(const std::vector<Job>& jobs, float tolerance = 2e-4F) {
  std::string description;
  for (const Job& job : jobs)
    description += job.setting + " on " + Catch::Detail::stringify(job.nodes) + " until " +
                   std::to_string(job.until) + "; ";
  INFO(description);
  CHECK(largest_difference(train(jobs), whole_way(jobs.front().nodes.size())) < tolerance);
}

const std::vector<std::string> codecs_with_feedback{"topk:density=0.1",
                                                    "int4",
                                                    "onebit",
                                                    "blocktopk:density=0.125",
                                                    "powersgd:warmup=0:rank=2",
                                                    "dgc:density=0.1:momentum=0",
                                                    "redsync:density=0.1:small=0",
                                                    "randomk:density=0.2"};

/// The nodes of the ranks that save, and of those that resume.
using Move = std::pair<std::vector<std::int32_t>, std::vector<std::int32_t>>;
const std::vector<Move> moves{{one_node(4), one_node(3)},
                              {one_node(1), one_node(2)},
                              {{0, 0, 1, 1}, {0, 0, 1}},
                              {one_node(2), {0, 0, 1, 1, 2}},
                              {{0, 0, 1, 1, 2, 2}, one_node(1)}};

constexpr std::uint64_t last_step = 300;
const std::string plain_local = "local:period=4:outer-momentum=0";
/// Each flushing step rounds twice to int8, and no gradient moves an element by more than 1.5 in all.
constexpr float flushing_error = 2 * 1.5F / 254;

/// Returns a job in which `auto` follows these plans, each for four steps.
Job with_plans(const std::vector<std::string>& plans, const std::vector<std::int32_t>& nodes) {
  std::string journal;
  run_local(static_cast<Rank>(nodes.size()), {.nodes = nodes}, [&](Communicator& world) {
    Values w(1);
    SyncOptions options{.method = "auto"};
    options.research.on_journal = [&](std::string_view line) {
      if (journal.empty()) journal = std::string(line) + "\n";
    };
    Synchronizer sync(world, {{.name = "w", .values = w}}, options);
    while (sync.next(1)) {
    }
    sync.finish();
  });
  for (std::size_t i = 0; i < plans.size(); ++i)
    journal += synchronizer::plan_journal_line(4 * i, plans[i]) + "\n";
  return {.setting = "auto", .nodes = nodes, .until = 24, .journal = journal};
}

}  // namespace

TEST_CASE("the residuals of every codec reach the model on other ranks and nodes") {
  const std::string method = GENERATE(std::string("bsp"), plain_local);
  for (std::size_t i = 0; i < codecs_with_feedback.size(); ++i) {
    const std::string setting = method + "+" + codecs_with_feedback[i];
    for (std::size_t k = 0; k < amount<std::size_t>(2, moves.size()); ++k) {
      const auto& [before, after] = moves[(i + 2 * k) % moves.size()];
      check_arrival({{setting, before, 11}, {setting, after, last_step}});
    }
  }
}

TEST_CASE("the residuals of bsp keep their weight when ranks run out of data") {
  const std::string codec =
      GENERATE("onebit", "topk:density=0.1", "randomk:density=0.25", "blocktopk:density=0.1",
               "dgc:density=0.1:momentum=0", "powersgd", "int4", "int8:feedback=on");
  const Op op = GENERATE(Op::average, Op::sum);
  CAPTURE(codec, op);
  // Rank 0 has the batches 0 to 3, and rank 1 those up to 7.
  const auto has_data = [](Rank rank, std::uint64_t step) {
    return rank == 2 || step / 4 <= static_cast<std::uint64_t>(rank);
  };
  Values expected(model_size);
  for (std::uint64_t step = 0; step < steps_with_gradient; ++step) {
    const Rank first = has_data(0, step) ? 0 : has_data(1, step) ? 1 : 2;
    for (Rank rank = first; rank < 3; ++rank) {
      for (std::size_t i = 0; i < model_size; ++i)
        expected[i] -= rate * gradient_of(rank, i) / static_cast<float>(3 - first);
    }
  }
  Values result;
  run_local(3, {.nodes = {0, 1, op == Op::sum ? 1 : 2}}, [&](Communicator& world) {
    Values w(model_size);
    Synchronizer sync(world, {{.name = "matrix", .values = w, .rows = 20}},
                      {.reducer = {.op = op, .codec = codec}});
    const float share = op == Op::sum ? 1.0F / 3 : 1;
    constexpr std::uint64_t steps = 200;
    bool is_dry = false;
    while (const auto request = is_dry ? sync.next_without_data(steps) : sync.next(steps)) {
      is_dry = is_dry || (request->wants_gradient && !has_data(world.rank(), request->step));
      const std::span<float> g = sync.gradients();
      for (std::size_t i = 0; i < model_size; ++i) {
        if (request->wants_gradient)
          g[i] = request->step < steps_with_gradient ? share * gradient_of(world.rank(), i) : 0;
        else
          w[i] -= rate * g[i];
      }
      if (request->wants_gradient && !is_dry && request->step % 2 == 0) sync.ready(0);
    }
    sync.finish();
    if (world.rank() == 0) result = w;
  });
  CHECK(largest_difference(result, expected) < 1e-3F);
}

TEST_CASE("the residuals reach the model if the ranks add up their gradients") {
  for (const std::string& setting : {std::string("bsp+int4"), plain_local + "+int4"})
    check_arrival({{setting, one_node(4), 11, Op::sum}, {setting, one_node(3), 60, Op::sum}});
}

TEST_CASE("the residuals reach the model with another codec or none, also through several resumes") {
  const std::string method = GENERATE(std::string("bsp"), plain_local);
  const std::string first = method + GENERATE("+topk:density=0.02", "+onebit");
  check_arrival({{first, one_node(3), 11}, {method, one_node(3), 60}});
  check_arrival({{first, {0, 0, 1}, 11}, {method + "+int8:feedback=on", one_node(2), 60}});
  // The jobs in the middle end while the old residuals are still waiting to be sent.
  check_arrival({{first, one_node(5), 10},
                 {method, one_node(2), 11},
                 {method + "+int4", {0, 1, 1}, 11},
                 {method + "+int4", one_node(4), 13},
                 {method, one_node(1), 60}});
}

TEST_CASE("an exchange in flight and the residuals of all fragments reach the model exactly once") {
  const std::string method = plain_local + ":fragments=2:delay=1";
  const std::string setting = method + GENERATE("", "+topk:density=0.1", "+onebit");
  // An exchange is in flight after each even step.
  for (const std::uint64_t step : {10U, 11U, 12U}) {
    check_arrival({{setting, one_node(4), step}, {setting, one_node(3), last_step}});
    check_arrival({{setting, {0, 0, 1, 1}, step}, {plain_local + ":fragments=3", one_node(4), 30}});
  }
  // That exchange has taken the unsent update of the first job.
  check_arrival({{setting, one_node(3), 11}, {method, one_node(2), 12}, {method, one_node(3), 30}});
}

TEST_CASE("an outer optimizer gets the residuals, and keeps its momentum") {
  // In the long run, these options move the model by the sum of the deltas.
  const std::string setting = "diloco:period=4:outer-lr=0.5:outer-momentum=0.5+onebit";
  check_arrival({{setting, one_node(4), 11}, {setting, one_node(3), last_step}});
}

TEST_CASE("the residuals of local SGD reach the model without another exchange of deltas") {
  skip_in_real_time();
  const Job first{plain_local + "+onebit", one_node(4), 11};
  for (const char* const method : {"bsp", "auto"}) check_arrival({first, {method, one_node(3), 12}});
  // finish() rounds to int8.
  check_arrival({first, {first.setting, one_node(3), 11}}, 5e-3F);
}

TEST_CASE("the residuals of a plan of auto reach the model") {
  skip_in_real_time();
  for (const std::string& plan : {std::string("bsp+onebit"), plain_local + "+onebit"})
    check_arrival({{.setting = "auto", .nodes = one_node(4), .until = 10, .plan = plan},
                   {"auto", one_node(3), last_step}});
}

TEST_CASE("the residuals of a warm-up reach the model, also through a checkpoint") {
  for (std::size_t i = 0; i < codecs_with_feedback.size(); ++i) {
    const std::string setting =
        plain_local + (i % 2 == 0 ? ":warmup=16+" : ":warmup=24+") + codecs_with_feedback[i];
    const auto& [before, after] = moves[i % moves.size()];
    const Op op = i % 3 == 2 ? Op::sum : Op::average;
    check_arrival({{setting, before, 30, op}}, flushing_error);
    check_arrival({{setting, before, 10, op}, {setting, after, 30, op}}, flushing_error);
  }
  const std::string setting = plain_local + ":warmup=7+onebit";
  const Values straight = train({{setting, {0, 0, 1}, 20}});
  for (const std::uint64_t step : {4U, 5U, 6U, 7U})
    CHECK(train({{setting, {0, 0, 1}, step}, {setting, {0, 0, 1}, 20}}) == straight);
}

TEST_CASE("the residuals of bsp reach the model if the run resumes with local SGD or auto") {
  skip_in_real_time();
  const std::string method =
      GENERATE(values({plain_local, plain_local + ":fragments=2:delay=1+int4", std::string("auto")}));
  const std::string first = GENERATE("bsp+topk:density=0.1", "bsp+onebit");
  check_arrival({{first, one_node(3), 10}, {method, one_node(3), 50}}, flushing_error);
  // The job in the middle takes no step.
  check_arrival({{first, {0, 0, 1, 1}, 10}, {method, one_node(2), 10}, {method, {0, 1, 1}, 50}},
                flushing_error);
}

TEST_CASE("the residuals of a sparse codec reach the model gradually before local SGD") {
  const Job first{"bsp+topk:density=0.01", one_node(2), 10};
  const Values before = train({first});
  CHECK(largest_difference(before, whole_way(2)) > 10 * rate);
  CHECK(largest_difference(before, train({first, {plain_local, one_node(2), 11}})) < rate);
  CHECK(train({first, {plain_local, one_node(2), 20}, {plain_local, one_node(2), 50}}) ==
        train({first, {plain_local, one_node(2), 50}}));
  const std::string warm_up = plain_local + ":warmup=60+topk:density=0.001";
  Values last = train({{warm_up, one_node(2), 30}});
  for (const std::uint64_t step : {31U, 32U}) {
    const Values next = train({{warm_up, one_node(2), step}});
    CHECK(largest_difference(std::exchange(last, next), next) < rate);
  }
}

TEST_CASE("the residuals reach the model whenever auto changes its plan") {
  const std::vector<std::string> plans{"bsp+topk:density=0.1",
                                       "bsp+onebit",
                                       "bsp",
                                       plain_local + "+topk:density=0.1",
                                       plain_local + ":fragments=2:delay=1+onebit",
                                       plain_local};
  const std::vector<std::int32_t> nodes{0, 0, 1};
  for (const std::string& first : plans) {
    for (const std::string& second : plans) {
      CAPTURE(first, second);
      check_arrival({with_plans({first, first, second, second, plain_local}, nodes)}, flushing_error);
    }
  }
}

TEST_CASE("the momentum of dgc moves to other ranks") {
  // With a density of 1, each step would clear the momentum. With this one, hardly any is cleared, so the
  // model moves 1 / (1 - momentum) times as far as without it.
  const std::string setting = "bsp+dgc:density=0.001:momentum=0.5";
  const Values model =
      train({{setting, one_node(3), 10}, {setting, one_node(2), 25}, {"bsp", one_node(2), 60}});
  Values ratios = whole_way(3);
  std::ranges::transform(model, ratios, ratios.begin(), std::divides());
  std::ranges::sort(ratios);
  CHECK(ratios[model_size / 2] == Approx(2).epsilon(1e-3));
}

TEST_CASE("dgc does not amplify the deltas of local SGD, unless it is given a momentum") {
  const std::string setting = plain_local + "+dgc:density=0.1";
  check_arrival({{setting, one_node(3), last_step}});
  check_arrival({{setting, one_node(3), 11}, {setting, one_node(2), last_step}});
  check_arrival({{"bsp+dgc:density=0.1", one_node(3), 0}, {setting, one_node(3), last_step}});
  const Values amplified = train({{setting + ":momentum=0.9", one_node(3), 60}});
  CHECK(largest_difference(amplified, whole_way(3)) > 1);
  // A resumed run keeps that momentum, although it is the default for gradients.
  CHECK(train({{setting + ":momentum=0.9", one_node(3), 11}, {setting, one_node(3), 60}}) == amplified);
}

TEST_CASE("a diverged replica stays out of the model of another job") {
  const float fault = GENERATE(1e8F, std::numeric_limits<float>::quiet_NaN());
  const std::string setting = plain_local + GENERATE("+int4", ":delay=2+int4");
  for (const std::uint64_t step : {11U, 12U}) {
    const Values model = train({{.setting = setting, .nodes = one_node(4), .until = step, .fault = fault},
                                {setting, one_node(3), 40}});
    CHECK(largest_difference(model, whole_way(4)) < 0.3F);  // it lacks the last steps of that replica
  }
}

}  // namespace tutti
