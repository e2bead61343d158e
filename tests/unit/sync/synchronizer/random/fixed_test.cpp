// A fixed job trains four times: straight, with evaluations and resumes, with the plain loop and its
// checkpoints, and from a checkpoint in another shape.
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "support/shapes.hpp"
#include "unit/sync/synchronizer/random/oracle.hpp"
#include "unit/sync/synchronizer/random/trainee.hpp"

namespace tutti::random_runs {
namespace {

/// One rank of a job.
struct JobRank {
  void start() {
    sync.reset();
    sync.emplace(world, trainee.tensors(), trainee.options());
    if (!trial.has_unequal_batches) return;
    std::uint64_t global = data.samples;
    world.allreduce(global, Op::sum);
    sync->set_batch_size(data.samples, global);
  }

  void train(std::uint64_t until, Stint* stint = nullptr) {
    while (const auto request = trainee.next(*sync, until)) {
      if (stint != nullptr) stint->record(request, sync->step(), sync->statistics());
      if (stint != nullptr && request->wants_gradient)
        check_exchanges(trial, request->step, sync->statistics());
      trainee.answer(*sync, *request, world.size());
    }
  }

  /// Returns the model, which must be the same on all ranks.
  Vector agreed_model() {
    Vector first = trainee.model();
    world.broadcast(first, 0);
    base::require(first == trainee.model(), "the models of the ranks differ at step {}", sync->step());
    return first;
  }

  const Trial& trial;
  Communicator& world;
  Data data;
  Trainee trainee;
  std::optional<Synchronizer> sync = {};
};

struct FixedJob {
  FixedJob(Trial& of, Dice& dice, bool may_run_out)
      : trial(of),
        hosts(dice.any_of({"a1:2", "a1 a2", "a1:3", "a1 a2 a3", "a1:2 a2", "a1 a2 a1 a2", "a1:2 a2 b1",
                           "a1 a2 b1 b2", "a1:2 a2:3"})) {
    for (Rank rank = 0; rank < Shape(hosts).ranks(); ++rank)
      data.push_back({.id = data.size(), .samples = trial.has_unequal_batches ? 1 + dice.below(12) : 1});
    of.notes += fmt::format(", on {}", hosts);
    if (!may_run_out || !dice.one_in(3)) return;
    Data& shortest = data[dice.below(data.size())];
    // A rank with a pace of 1/2 or 1/4 finds out at a step that it takes.
    shortest.end = dice.below(trial.steps) | (trial.has("pace") ? 3U : 0U);
    of.notes += fmt::format(", rank {} has {} batches", shortest.id, shortest.end);
  }

  /// Calls `body` on each rank, completes the run, and returns the final model.
  Vector run(const std::function<void(JobRank&)>& body, bool has_plain_loop = false) const {
    const Shape shape(hosts);
    const fakes::Setup gpus(shape.ranks(), trial.steps % 2 == 0, trial.steps, {}, {.open = true});
    LocalOptions options = shape.options();
    options.background_thread = true;
    options.core.log_level = "error";
    if (trial.is_on_gpu) options.devices = gpus.options.devices;
    Vector model;
    run_local(shape.ranks(), options, [&](Communicator& world) {
      const Data& own = data[static_cast<std::size_t>(world.rank())];
      JobRank rank{trial, world, own, Trainee(trial, own, gpus.devices[own.id], has_plain_loop)};
      rank.start();
      body(rank);
      rank.train(trial.steps);
      rank.sync->finish();
      check_statistics(trial, rank.sync->statistics());
      if (const Vector last = rank.agreed_model(); world.rank() == 0) model = last;
    });
    return model;
  }

  const Trial& trial;
  const char* hosts;
  std::vector<Data> data;
};

void run_fixed_trial(Trial& trial, Dice& dice) {
  const FixedJob job(trial, dice, true);
  // The reference has neither paces by node nor the weights of a node whose ranks run out of data one by one.
  // And a diverged replica needs a healthy one.
  const Shape shape(job.hosts);
  const bool has_nodes =
      trial.has("local") && !trial.has("pace=1") && !trial.has("pace=0") && trial.steps % 3 != 1 &&
      std::ranges::min(job.data, {}, &Data::end).end >= trial.steps && shape.nodes.back() != 0;
  const std::string method = trial.method;
  if (has_nodes) trial.method += ":replica=node";
  if (has_nodes) trial.notes += ", a replica for each node";
  Generation stints;
  for (const Data& data : job.data)
    stints[has_nodes ? static_cast<std::size_t>(shape.nodes[data.id]) : data.id].ranks.push_back(data);
  const Vector straight = job.run([&](JobRank& rank) {
    if (!stints.contains(rank.data.id)) return;
    Stint& stint = stints.at(rank.data.id);
    rank.train(trial.steps, &stint);
    stint.pace = rank.sync->statistics().pace;
    stint.last_step = trial.steps;
    stint.exchanges = Synchronizer::forever;  // finish() merges what is in flight
  });
  check_against_replay(trial, straight, {{1, stints}});

  const std::uint64_t interval = 3 + dice.below(20);
  const std::uint64_t first_pause = dice.below(interval);
  const std::uint64_t last_portable = interval + dice.below(60);
  trial.notes += fmt::format(", pauses at {} + {} n", first_pause, interval);
  Trainee::Checkpoint portable;
  bool repeats = false;
  const Vector paused = job.run([&](JobRank& rank) {
    for (std::uint64_t until = first_pause; until < trial.steps; until += interval) {
      rank.train(until);
      const bool is_portable = until <= last_portable;
      const State state = rank.sync->save(is_portable);
      rank.sync->use_averaged_model();
      rank.agreed_model();
      if (rank.world.rank() == 0 && is_portable) portable = rank.trainee.checkpoint(state.common());
      rank.sync->use_own_model();
      if (until / interval % 3 != 1) continue;
      const Trainee::Checkpoint saved = rank.trainee.checkpoint(state);
      rank.start();
      rank.trainee.resume(*rank.sync, saved);
    }
    if (rank.world.rank() == 0) repeats = !rank.sync->depends_on_time();
  });
  base::require(paused == straight || !repeats, "evaluations or resumes have changed the run");
  check_progress(trial, paused, false);

  const Folder folder;
  const auto stop_and_resume = [&](JobRank& rank) {
    rank.train(last_portable);
    rank.sync->checkpoint(folder.path());
    rank.trainee.forget();
    rank.start();
    rank.sync->resume(folder.path());
  };
  const Vector plain = job.run(stop_and_resume, /*has_plain_loop=*/true);
  base::require(plain == straight || !repeats, "the plain loop or its checkpoint has changed the run");
  check_progress(trial, plain, false);

  // A resumed run keeps the options that it omits, and the new shape may have a single node.
  trial.method = has_nodes ? method + ":replica=rank" : method;
  const Vector reshaped =
      FixedJob(trial, dice, false).run([&](JobRank& rank) { rank.trainee.resume(*rank.sync, portable); });
  check_progress(trial, reshaped,
                 trial.method == "bsp" || std::ranges::min(job.data, {}, &Data::end).end > last_portable);
}

}  // namespace

TEST_CASE("random fixed jobs learn what their method says", "[seeds=48/1000]") {
  run_trial(false, run_fixed_trial);
}

}  // namespace tutti::random_runs
