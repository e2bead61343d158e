#include "unit/sync/synchronizer/random/oracle.hpp"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <set>

#include "base/error.hpp"
#include "simd/arithmetic/half.hpp"

namespace tutti::random_runs {
namespace {

double samples_of(const std::vector<Data>& ranks, std::uint64_t step) {
  double samples = 0;
  for (const Data& data : ranks) samples += step < data.end ? static_cast<double>(data.samples) : 0;
  return samples;
}

/// One process takes a step with all samples of these ranks.
void descend(const Trial& trial, Vector& weights, const std::vector<Data>& ranks, std::uint64_t step) {
  const double rate = trial.rate(step) / samples_of(ranks, step);
  for (std::size_t i = 0; i < trained_weights; ++i) {
    double sum = 0;
    for (const Data& data : ranks) {
      if (step < data.end)
        sum += static_cast<double>(data.samples) * trial.gradient(data, step, i, weights[i]);
    }
    weights[i] -= rate * sum;
  }
}

/// Returns the model after the steps of bsp. If a step was repeated, the later generation counts.
Vector replay_bsp(const Trial& trial, const History& history) {
  Vector weights(trained_weights);
  for (std::uint64_t step = 0; step < trial.warmup; ++step) {
    std::vector<Data> ranks;
    for (const auto& [number, generation] : history) {
      if (std::ranges::none_of(generation,
                               [&](const auto& each) { return each.second.steps.contains(step); }))
        continue;
      ranks.clear();
      for (const auto& [id, stint] : generation)
        ranks.insert(ranks.end(), stint.ranks.begin(), stint.ranks.end());
    }
    base::require(!ranks.empty(), "no rank has taken step {}", step);
    descend(trial, weights, ranks, step);
  }
  return weights;
}

/// Local SGD with fragments, delay, paces and outer momentum, as policy.hpp and weights.hpp describe it.
class LocalSgd {
 public:
  /// The velocity of the automatic momentum is stored in bf16. Close to a tie, the errors of fp32 decide
  /// which way it is rounded, and the difference then moves the weight in later exchanges. `error_of_mean`
  /// imitates such an error, in this rounding only.
  LocalSgd(const Trial& trial, const Vector& start, double error_of_mean = 0)
      : trial_(trial),
        error_of_mean_(error_of_mean),
        fresh_{.weights = start,
               .global_model = start,
               .sent_at = std::vector(trial.fragments, trial.warmup),
               .step = trial.warmup,
               .merged = trial.warmup} {}

  void replay(const Generation& generation) {
    std::uint64_t step = 0;
    std::uint64_t started = 0;
    std::uint64_t completed = 0;  // an exchange that nobody has merged has no effect
    for (const auto& [id, stint] : generation)
      step = std::max(step, replicas_.try_emplace(id, fresh_).first->second.step);
    for (const auto& [id, stint] : generation) started = std::max(started, replicas_[id].merged);
    for (const auto& [id, stint] : generation) {
      Replica& replica = replicas_[id];
      // A replica that has missed the last merge, and has not received another one, merges late.
      if (replica.merged + 1 == started && !stint.source) merge(replica);
      replica.sent.clear();
    }
    for (const auto& [id, stint] : generation) {
      Replica& replica = replicas_[id];
      if (stint.source) replica = replicas_.at(*stint.source);
      if (stint.begins_at_global_model) {
        replica.weights = replica.global_model;
        replica.present.clear();
      }
      completed = std::max(completed, stint.exchanges);
    }
    for (; step <= trial_.steps; ++step) {
      for (; started < std::min(completed, trial_.exchanges_until(step)); ++started)
        start(generation, (started - trial_.warmup) % trial_.fragments, step);
      for (const auto& [id, stint] : generation) {
        Replica& replica = replicas_[id];
        if (step < stint.last_step) replica.present.insert(step);
        if (!stint.steps.contains(step)) continue;
        if (replica.merged < stint.steps.at(step)) merge(replica);
        descend(trial_, replica.weights, stint.ranks, step);
      }
    }
    for (const auto& [id, stint] : generation) {
      Replica& replica = replicas_[id];
      if (replica.merged < stint.exchanges) merge(replica);
      replica.step = std::max(replica.step, stint.last_step);
    }
  }

  Vector finish(const Generation& last) {
    // A member that was killed inside finish() has not reported its last merge.
    for (const auto& [id, stint] : last) merge(replicas_[id]);
    Vector model = replicas_[last.begin()->first].global_model;
    for (std::size_t fragment = 0; fragment < trial_.fragments; ++fragment) {
      start(last, fragment, trial_.steps);
      for (std::size_t i = 0; i < trained_weights; ++i) model[i] += is_in_flight(i) ? mean_[i] : 0;
      for (auto& [id, replica] : replicas_) replica.sent.clear();
    }
    return model;
  }

  /// How often the only replicas with some step have left before its exchange, added up over the fragments.
  std::uint64_t lost_steps = 0;
  bool has_absences = false;

 private:
  struct Replica {
    Vector weights;
    Vector global_model;
    Vector velocity = Vector(trained_weights);
    Vector sent = {};  ///< empty unless an exchange awaits its merge
    std::vector<std::uint64_t> sent_at;
    std::set<std::uint64_t> present = {};
    std::uint64_t step = 0;
    std::uint64_t merged = 0;
  };

  bool is_in_flight(std::size_t index) const {
    return index * trial_.fragments / trained_weights == fragment_;
  }

  /// The replicas that were present for a step share it by their samples.
  void start(const Generation& generation, std::size_t fragment, std::uint64_t now) {
    for (const auto& [id, stint] : generation) merge(replicas_[id]);
    fragment_ = fragment;
    started_at_ = now;
    const std::uint64_t since = replicas_[generation.begin()->first].sent_at[fragment];
    std::map<std::size_t, Vector> shares;  // of each replica, for each of its steps
    double steps = 0;
    double fastest = 0;
    for (std::uint64_t step = since; step < now; ++step) {
      double samples = 0;
      for (const auto& [id, stint] : generation)
        samples += replicas_[id].present.contains(step) ? samples_of(stint.ranks, since) : 0;
      for (const auto& [id, stint] : generation) {
        has_absences = has_absences || !replicas_[id].present.contains(step);
        if (!replicas_[id].present.contains(step) || samples_of(stint.ranks, since) == 0) continue;
        shares[id].push_back(samples_of(stint.ranks, since) / samples);
        fastest = std::max(fastest, stint.pace);
      }
      steps += samples > 0 ? 1 : 0;
      lost_steps += samples == 0 ? 1 : 0;
    }
    std::map<std::size_t, double> squares;  // of the norms of the changes
    double largest_square = 1e-300;
    double most_steps = 0;
    for (const auto& [id, stint] : generation) {
      Replica& replica = replicas_[id];
      for (std::size_t i = 0; i < trained_weights; ++i) {
        replica.sent.push_back(replica.weights[i] - replica.global_model[i]);
        squares[id] += is_in_flight(i) ? replica.sent[i] * replica.sent[i] : 0;
      }
      if (!shares.contains(id)) continue;
      largest_square = std::max(largest_square, squares[id]);
      most_steps = std::max(most_steps, static_cast<double>(shares[id].size()) / steps * stint.pace);
    }
    double divisor = 0;
    effective_replicas_ = 0;
    mean_.assign(trained_weights, 0);
    for (const auto& [id, own] : shares) {
      const auto present = static_cast<double>(own.size());
      const double pace = generation.at(id).pace;
      const double factor = std::accumulate(own.begin(), own.end(), 0.0) / present * pace * pace;
      divisor += factor * std::clamp(squares[id] / largest_square * most_steps / pace, present / steps, 1.0);
      effective_replicas_ += present / steps * pace / fastest;
      for (std::size_t i = 0; i < trained_weights; ++i) mean_[i] += factor * replicas_[id].sent[i];
    }
    for (double& value : mean_) value /= divisor > 0 ? divisor : 1;
  }

  /// Returns how far the outer optimizer moves a weight of the global model.
  double outer_step(double weight, double mean, double& velocity) const {
    if (trial_.outer == Trial::Outer::none) return mean;
    if (trial_.outer == Trial::Outer::nesterov) {
      velocity = 0.3 * velocity + mean;
      return 0.7 * (0.3 * velocity + mean);
    }
    const double n = std::max(1.0, effective_replicas_);
    const double h = static_cast<double>(trial_.period) / static_cast<double>(trial_.period + 16);
    const double added = h * (1 - 1 / n) * std::min(1.0, static_cast<double>(started_at_) / 100);
    const double spent = h / std::sqrt(n);
    const double bound = 1.5 * std::sqrt(n) * (1 - 1 / n);
    const double size = std::abs(weight + mean);
    const double extra =
        std::clamp(velocity, std::clamp(bound * mean, -size, 0.0), std::clamp(bound * mean, 0.0, size));
    const double limit = std::abs(velocity) + added * size / 8;
    const double exact = velocity + std::clamp(added * mean, -limit, limit) - spent * extra;
    const double disturbed = exact + (added + spent * bound) * error_of_mean_;
    velocity = static_cast<double>(simd::from_bfloat16(simd::to_bfloat16(static_cast<float>(disturbed))));
    return mean + extra;
  }

  void merge(Replica& replica) const {
    if (replica.sent.empty()) return;
    for (std::size_t i = 0; i < trained_weights; ++i) {
      if (!is_in_flight(i)) continue;
      const double move = outer_step(replica.global_model[i], mean_[i], replica.velocity[i]);
      replica.global_model[i] += move;
      replica.weights[i] += move - replica.sent[i];
    }
    replica.sent.clear();
    replica.sent_at[fragment_] = started_at_;
    ++replica.merged;
  }

  const Trial& trial_;
  const double error_of_mean_;
  const Replica fresh_;
  std::map<std::size_t, Replica> replicas_;
  // The latest exchange.
  std::size_t fragment_ = 0;
  std::uint64_t started_at_ = 0;
  double effective_replicas_ = 0;
  Vector mean_;
};

/// The sum of the rates of the first steps.
double path_until(const Trial& trial, std::uint64_t steps) {
  double path = 0;
  for (std::uint64_t step = 0; step < steps; ++step) path += trial.rate(step);
  return path;
}

/// How far a model has moved along the constant gradient, as a fraction of the sum of the rates.
double distance_of(const Trial& trial, const Vector& model) {
  double along = 0;
  double length = 0;
  for (std::size_t i = 0; i < trained_weights; ++i) {
    along += model[i] * Trial::target(i);
    length += Trial::target(i) * Trial::target(i);
  }
  return along / length / path_until(trial, trial.steps);
}

/// Returns the final model of a replay.
Vector replayed(const Trial& trial, const History& history, double error_of_mean = 0) {
  LocalSgd reference(trial, replay_bsp(trial, history), error_of_mean);
  for (const auto& [number, generation] : history) reference.replay(generation);
  return reference.finish(history.rbegin()->second);
}

/// Returns the distance of the same run without an outer optimizer.
double plain_distance(Trial trial, const History& history) {
  trial.outer = Trial::Outer::none;
  return distance_of(trial, replayed(trial, history));
}

/// Returns how much of the distance a run may lose with the residuals of its codec, in the cases in which
/// those are large; see docs/reference/elastic.md.
double lost_residuals(const Trial& trial, const History& history) {
  double lost = 0;
  const Generation* previous = nullptr;
  for (const auto& [number, generation] : history) {
    std::uint64_t first = trial.steps;
    double samples = 0;
    double samples_at_global_model = 0;
    for (const auto& [id, stint] : generation) {
      if (!stint.steps.empty()) first = std::min(first, stint.steps.begin()->first);
      samples += samples_of(stint.ranks, 0);
      samples_at_global_model += stint.begins_at_global_model ? samples_of(stint.ranks, 0) : 0;
    }
    // With bsp, a failed step or a resume loses the residuals. At a density of 0.15, a value is sent in every
    // seventh step, so they hold three steps on average.
    if (trial.method == "bsp" && trial.codec.starts_with("blocktopk"))
      lost += path_until(trial, first) - path_until(trial, first - std::min<std::uint64_t>(first, 3));
    // A sparse codec sends a value in one of 1 / density exchanges. A lost member takes its share of what is
    // unsent with it, and a newcomer that begins at the global model lacks its share. Of the losses, only a
    // burst of crashes is large enough to exceed the slack of is_near().
    const std::size_t density = trial.codec.find("density=");
    if (trial.has("local") && density != std::string::npos && previous != nullptr) {
      const double unsent_periods =
          (1 / std::stod(trial.codec.substr(trial.codec.find('=', density) + 1)) - 1) / 2;
      const auto unsent = static_cast<std::uint64_t>(unsent_periods * static_cast<double>(trial.period));
      const Generation& present = generation;
      const auto gone =
          std::ranges::count_if(*previous, [&](const auto& each) { return !present.contains(each.first); });
      const double lost_share = trial.crashes_at_any_instant
                                    ? static_cast<double>(gone) / static_cast<double>(previous->size())
                                    : 0;
      lost += (path_until(trial, first) - path_until(trial, first - std::min(first, unsent))) *
              (lost_share + samples_at_global_model / samples);
    }
    previous = &generation;
    // With onebit, such a newcomer lacks nearly all, since the gradient of the large model is mostly 0.
    if (trial.codec.starts_with("onebit"))
      lost += (path_until(trial, first) - lost) * samples_at_global_model / samples;
  }
  return lost / path_until(trial, trial.steps);
}

/// Whether a distance is right. A codec has not sent everything when the run ends, or when a member leaves.
bool is_near(const Trial& trial, const History& history, double distance, double expected, double lost = 0) {
  const double slack = trial.codec.empty() ? 1e-4 : 0.05;
  return expected - slack - lost - lost_residuals(trial, history) < distance && distance < expected + slack;
}

}  // namespace

void Stint::record(const std::optional<Synchronizer::Request>& request, std::uint64_t step,
                   const SyncStatistics& now) {
  last_step = step;
  exchanges = now.exchanges;
  if (request) pace = now.pace;
  if (request && !request->wants_gradient) steps[request->step] = now.exchanges;
}

void check_exchanges(const Trial& trial, std::uint64_t step, const SyncStatistics& now) {
  if (!trial.has_schedule()) return;
  const std::uint64_t delay =
      (trial.is_elastic ? 2 : 1) * trial.delay;  // a repeated exchange is delayed again
  const std::uint64_t due = trial.exchanges_until(step);
  const std::uint64_t fewest = trial.exchanges_until(step - std::min(step, delay));
  const std::uint64_t made = now.exchanges + (trial.bad_step < step ? now.exchanges_dropped : 0);
  base::require(fewest <= made && made <= due, "{} exchanges before step {}; expected {} to {}", made, step,
                fewest, due);
  const bool may_repeat_step = trial.is_elastic && step < trial.warmup;
  base::require(now.exchanges_due == due || (may_repeat_step && now.exchanges_due == due + 1),
                "{} exchanges count as due before step {}; expected {}", now.exchanges_due, step, due);
}

void check_statistics(const Trial& trial, const SyncStatistics& last) {
  const bool has_bad_step = trial.bad_step < trial.steps;
  base::require(has_bad_step || last.drops == 0, "a healthy replica was dropped");
  base::require(has_bad_step || trial.is_elastic || last.exchanges_dropped == 0, "an exchange was dropped");
  base::require(last.exchanges + (has_bad_step ? last.exchanges_dropped : 0) == last.exchanges_due,
                "{} exchanges were due, and {} made", last.exchanges_due, last.exchanges);
}

void check_progress(const Trial& trial, const Vector& model, bool has_all_steps, const History& history,
                    std::uint64_t lost_steps) {
  if (trial.task != Trial::Task::constant) {
    double error = 0;
    double at_start = 0;
    for (std::size_t i = 0; i < trained_weights; i += 2) {
      error = std::hypot(error, model[i] - Trial::target(i));
      at_start = std::hypot(at_start, Trial::target(i));
    }
    return base::require(error < 0.25 * at_start, "the model has {:.3f} of its first error",
                         error / at_start);
  }
  // Outer optimizers, paces and stale gradients change the distance on purpose.
  const bool is_plain =
      has_all_steps && trial.has_schedule() && trial.outer == Trial::Outer::none && !trial.has("pace");
  // With background rounds, a rank may take the steps of all five ranks before it hears that they are taken.
  const bool has_budget = trial.has("shadow") || trial.method == "gossip";
  const double longest = (has_budget ? 5 : 3) * (trial.has("bmuf") ? 2 : 1);  // bmuf has a momentum of 0.5
  const double distance = distance_of(trial, model);
  const double lost = static_cast<double>(lost_steps) / static_cast<double>(trial.steps);
  base::require(is_plain ? is_near(trial, history, distance, 1, lost) : distance > 0.2 && distance < longest,
                "a constant gradient has moved the model by {:.5f} of its steps", distance);
}

void check_against_replay(const Trial& trial, const Vector& model, const History& history,
                          std::uint64_t lost_steps) {
  if (!trial.has_schedule() || trial.has("auto") || trial.task == Trial::Task::adam || trial.is_bf16 ||
      trial.bad_step < trial.steps)
    return check_progress(trial, model, false);
  LocalSgd reference(trial, replay_bsp(trial, history));
  for (const auto& [number, generation] : history) reference.replay(generation);
  const Generation& last = history.rbegin()->second;
  const Vector expected = reference.finish(last);

  // Weights count steps, so they are exact only if the steps of a period are equally long.
  const bool has_uneven_steps = reference.has_absences && trial.rates != Trial::Rates::flat;
  const bool runs_out = trial.method != "bsp" && std::ranges::any_of(last, [&](const auto& each) {
                          return samples_of(each.second.ranks, trial.steps) == 0;
                        });
  base::require(!trial.is_elastic || reference.lost_steps <= lost_steps * trial.fragments,
                "the replay has lost {} steps of fragments; expected at most {} of each",
                reference.lost_steps, lost_steps);
  check_progress(trial, model, reference.lost_steps == 0 && !has_uneven_steps && !runs_out, history);
  // The automatic momentum waits while a codec sends nothing of a weight, or the wrong sign. The replay has
  // no codec.
  const bool is_coarse =
      trial.codec.contains("density=") || trial.codec == "ternary" || trial.codec.starts_with("onebit");
  const bool may_lack_gain = trial.outer == Trial::Outer::automatic && is_coarse;
  const double gain =
      may_lack_gain ? std::max(0.0, distance_of(trial, expected) - plain_distance(trial, history)) : 0;
  if (trial.task == Trial::Task::constant)
    base::require(is_near(trial, history, distance_of(trial, model), distance_of(trial, expected), gain),
                  "the model has moved by {:.5f} of its steps, and the replay by {:.5f}",
                  distance_of(trial, model), distance_of(trial, expected));
  if (!trial.codec.empty()) return;
  const Vector rounded_up = replayed(trial, history, 2e-6);
  const Vector rounded_down = replayed(trial, history, -2e-6);
  for (std::size_t i = 0; i < trained_weights; ++i) {
    const double of_ties = std::abs(rounded_up[i] - expected[i]) + std::abs(rounded_down[i] - expected[i]);
    base::require(std::abs(model[i] - expected[i]) < 2e-5 + of_ties,
                  "weight {} is {:.6f}, and {:.6f} in the replay", i, model[i], expected[i]);
  }
}

}  // namespace tutti::random_runs
