#include "synchronizer/hand_over.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cstdint>
#include <string>
#include <string_view>
#include <utility>
#include <variant>

#include "base/error.hpp"
#include "codecs/codec.hpp"
#include "collectives/communicator/broadcast_state.hpp"
#include "collectives/communicator/common_errors.hpp"
#include "reducer/saved_format.hpp"
#include "synchronizer/lockstep/delta_exchange.hpp"
#include "synchronizer/lockstep/lockstep.hpp"
#include "synchronizer/saved_state.hpp"

namespace tutti::synchronizer {
namespace {

/// The entries of an unsent update, which no file contains. "update" covers all parameters. "in_flight"
/// covers the fragment "fragment" of "fragments".
constexpr std::string_view unsent_prefix = "unsent/";

/// A difference that is this small, relative to the values, comes from rounding to fp32.
constexpr double rounding_noise = 1e-6;

State fragment_in(const State& method, std::size_t fragment) {
  return method.part(fmt::format("{}{}/", fragments_prefix, fragment));
}

/// Returns the weight of each replica in their mean; see weights.hpp. The result is empty if the states do
/// not determine the weights, because some ranks have a fixed pace or have run out of data.
std::vector<float> weights_in(const SavedJob& job) {
  std::vector<float> weights;
  float sum = 0;
  for (const State& rank : job.ranks) {
    const auto is_like_first = [&](const std::string& name) {
      return rank.find_integer(name) == job.ranks.front().find_integer(name);
    };
    const auto of_method = [](std::string_view name) { return fmt::format("{}{}", method_prefix, name); };
    const std::optional<double> pace = rank.find_real(of_method(pace_name));
    if (!is_like_first(of_method(last_own_step_name)) || (!pace && !is_like_first("updates"))) return {};
    const double batch = job.op == Op::sum ? 0 : rank.find_real(of_method("relative_batch")).value_or(0);
    sum += weights.emplace_back((batch > 0 ? batch : 1) * pace.value_or(1) * pace.value_or(1));
  }
  for (float& weight : weights) weight /= sum;
  return weights;
}

/// Returns the mean of the replicas minus the averaged model. Without `weights`, the replicas count equally.
std::vector<float> error_of_average(const SavedJob& job, std::span<const float> averaged,
                                    std::span<const float> weights) {
  std::vector<float> error(averaged.size());
  for (std::size_t rank = 0; rank < job.ranks.size(); ++rank) {
    std::vector<float> replica = job.read_model(static_cast<Rank>(rank));
    base::require(replica.size() == averaged.size(),
                  "the saved replica of rank {} has {} values; expected {}", rank, replica.size(),
                  averaged.size());
    workspace::host().add(replica, averaged, -1);
    workspace::host().add(error, replica,
                          weights.empty() ? 1 / static_cast<float>(job.ranks.size()) : weights[rank]);
  }
  return error;
}

/// Returns what the sum of an exchange in flight has beyond the deltas that the ranks have sent, or nothing
/// if that is only noise. `flights` has each rank's entries of that fragment.
std::vector<float> surplus_in_flight(std::span<const State> flights) {
  std::vector<float> surplus(flights.front().array<float>("sum_of_deltas").size());
  for (const State& flight : flights) {
    // A rank has the whole sum, or its share and zeros elsewhere.
    const std::span<const float> sum = array_of_size<float>(flight, "sum_of_deltas", surplus.size());
    std::ranges::transform(surplus, sum, surplus.begin(), [](float a, float b) { return a != 0 ? a : b; });
  }
  double magnitude = 0;
  for (const State& flight : flights) {
    const std::span<const float> sent = array_of_size<float>(flight, "sent", surplus.size());
    workspace::host().add(surplus, sent, -1);
    magnitude += workspace::host().norm(sent);
  }
  return workspace::host().norm(surplus) > rounding_noise * magnitude ? surplus : std::vector<float>();
}

/// `methods` has the entries of the method on each rank.
State unsent_update_of(const SavedJob& job, std::span<const State> methods) {
  Workspace& host = workspace::host();
  const std::vector<float> averaged = job.read_model(std::nullopt);
  const std::vector<float> weights = weights_in(job);
  std::vector<float> update = error_of_average(job, averaged, weights);
  const double error = host.norm(update);
  std::vector<float> progress = averaged;
  host.add(progress, array_of_size<float>(methods.front(), methods::global_model_name, averaged.size()), -1);
  // The error of the compressed allreduce is a small part of the progress. A larger difference means that the
  // averaged model has left out a diverged replica, which must stay out.
  const bool has_all_replicas = error <= 0.5 * host.norm(progress);
  if (weights.empty() || !has_all_replicas || error <= rounding_noise * host.norm(averaged))
    host.zero(std::span(update));

  State unsent;
  std::size_t fragments = 0;
  for (; !fragment_in(methods.front(), fragments).empty(); ++fragments) {
    if (!fragment_in(methods.front(), fragments).contains("due")) continue;
    // A diverged replica may have spoiled the sum, and with it the residuals. Its own run would drop both.
    if (const bool is_sound = error <= 4 * host.norm(progress); !is_sound) return {};
    unsent.set_integer("fragment", fragments);
  }
  const auto factor = static_cast<float>(1 / fragment_in(methods.front(), 0).real("divisor"));
  for (const State& method : methods)
    FragmentSum::add_residuals(method.part(method_codecs_prefix), factor, update);
  if (const std::optional<std::uint64_t> fragment = unsent.find_integer("fragment")) {
    std::vector<State> flights;
    for (const State& method : methods) flights.push_back(fragment_in(method, *fragment));
    std::vector<float> surplus = surplus_in_flight(flights);
    host.scale(surplus, factor);
    unsent.set_integer("fragments", fragments);
    if (!surplus.empty()) unsent.set_array("in_flight", std::move(surplus));
  }
  if (!unsent.contains("in_flight") && host.norm(update) == 0) return {};
  unsent.set_array("update", std::move(update));
  return unsent;
}

bool exchanges_deltas(const Run& run, const methods::Phase& phase, const State& method) {
  if (!methods::has<methods::PlanningPolicy>(phase)) return phase.sends_deltas(!run.codec.empty());
  return method.contains(plan_name) && method.contains(methods::global_model_name);
}

constexpr std::string_view replica_name = "replica";

std::span<const float> replica_in(const State& rank, const Run& run) {
  return array_of_size<float>(rank, replica_name, run.parameters.size());
}

/// Writes the mean of the saved replicas to the parameters, unless a replica has diverged. The parameters
/// then stay as the program has loaded them. Returns their values.
std::vector<float> write_mean_replica(const Run& run, std::span<const State> ranks) {
  Workspace& host = workspace::host();
  std::vector<float> loaded(run.parameters.size());
  run.parameters.read(0, loaded);
  std::vector<float> mean(loaded.size());
  for (const State& rank : ranks) host.add(mean, replica_in(rank, run), 1 / static_cast<float>(ranks.size()));
  const State method = ranks.front().part(method_prefix);
  const auto progress_of = [&](std::vector<float> model) {
    host.add(model, array_of_size<float>(method, methods::global_model_name, model.size()), -1);
    return host.norm(model);
  };
  constexpr double max_progress_ratio = 8;
  if (const bool is_sound = progress_of(mean) <= max_progress_ratio * progress_of(loaded); !is_sound)
    return loaded;
  run.parameters.write(0, mean);
  return mean;
}

/// Calls hand_over() for the entries of hand_over_together(). `method` has the common entries of the method.
State hand_over_parts(const Run& run, const State& parts, const State& method) {
  const auto count = static_cast<Rank>(parts.integer("ranks"));
  SavedJob job;
  job.op = run.options.reducer.op;
  bool has_replicas = method.contains(methods::global_model_name);
  std::uint64_t step = 0;
  for (Rank rank = 0; rank < count; ++rank) {
    State& saved = job.ranks.emplace_back(parts.part(fmt::format("{}/", rank)).for_rank(rank));
    has_replicas = has_replicas && saved.contains(replica_name);
    step = saved.part(codec_prefix).find_integer("step").value_or(step);
  }
  for (State& saved : job.ranks) {
    // A missing rank counts as one without residuals, so that those of the others keep their weight.
    if (saved.part(codec_prefix).empty()) saved.add(codec_prefix, reducer::empty_state(step, count));
    if (has_replicas) saved.add(method_prefix, global_model_in(method));
  }
  const std::vector<float> averaged =
      has_replicas ? write_mean_replica(run, job.ranks) : std::vector<float>();
  job.read_model = [&](std::optional<Rank> rank) {
    const std::span<const float> values =
        rank ? replica_in(job.ranks[static_cast<std::size_t>(*rank)], run) : averaged;
    return std::vector<float>(values.begin(), values.end());
  };
  return hand_over(job);
}

}  // namespace

State hand_over_together(const Run& run, const State& state) {
  State parts = state.part(other_job_prefix);
  if (parts.empty()) return {};
  base::require(!run.elastic && run.options.hooks.defers_broadcast,
                "the states of another job need SyncHooks::defers_broadcast, and a run that is not elastic");
  const bool is_first = run.world.rank() == 0;
  for (Rank rank = 1; rank < run.world.size(); ++rank)
    parts.add("", collectives::broadcast_state(run.world, parts, rank, is_first));
  State common;
  collectives::agreed(run.world, [&] {
    if (is_first) common = hand_over_parts(run, parts, state.part(method_prefix));
  });
  return collectives::broadcast_state(run.world, common, 0);
}

State hand_over(const SavedJob& job) {
  std::vector<State> codecs;
  std::vector<State> methods;
  for (const State& rank : job.ranks) {
    codecs.push_back(rank.part(codec_prefix));
    methods.push_back(rank.part(method_prefix));
  }
  State common;
  if (std::ranges::any_of(codecs, reducer::has_codec_entries))
    common.add(gathered_codec_prefix, reducer::merge_local_states(codecs));
  // An elastic run saves neither the residuals nor the replicas of its other workers.
  const auto has_deltas = [&](const State& method) {
    return method.contains(methods::global_model_name) && !fragment_in(method, 0).empty() &&
           method.find_real("ranks") == static_cast<double>(methods.size());
  };
  if (!methods.empty() && std::ranges::all_of(methods, has_deltas))
    common.add(unsent_prefix, unsent_update_of(job, methods));
  return common;
}

State take_over(Run& run, const methods::Phase& phase, const State& state) {
  State method = state.part(method_prefix);
  const State unsent = state.part(unsent_prefix);
  if (unsent.empty()) return method;
  const std::span<const float> saved = array_of_size<float>(unsent, "update", run.parameters.size());
  std::vector<float> update(saved.begin(), saved.end());
  if (unsent.contains("in_flight")) {
    const base::Range range =
        range_of_fragment(run.parameters, unsent.integer("fragment"), unsent.integer("fragments"));
    // The sizes differ only if the program has assigned its tensors to other fragments.
    if (const std::span<const float> surplus = unsent.array<float>("in_flight");
        surplus.size() == range.size())
      workspace::host().add(std::span(update).subspan(range.first), surplus);
  }
  // The common entries of a single rank may still describe its exchanges, which the update replaces.
  for (const std::string_view name : {fragments_prefix, method_codecs_prefix, std::string_view("ranks")})
    method.erase(name);
  if (exchanges_deltas(run, phase, method)) {
    // All ranks send the same update, so it is also their mean.
    method.add(method_codecs_prefix, FragmentSum::as_leftover(std::move(update)));
    // finish() would otherwise find nothing to send.
    if (run.world.size() > 1) run.replicas = Replicas::parameters_differ;
    return method;
  }
  run.parameters.update(run.parameters.all(), [&](std::size_t first, std::span<float> values) {
    workspace::host().add(values, std::span(update).subspan(first, values.size()));
  });
  return method;
}

bool cannot_send_residuals(const methods::Phase& phase, const State& method) {
  if (methods::has<methods::PlanningPolicy>(phase)) return !method.contains(plan_name);
  const auto* const lockstep = std::get_if<methods::LockstepPolicy>(&phase.policy);
  return lockstep != nullptr && lockstep->payload == methods::Payload::parameters &&
         !method.contains(methods::global_model_name);
}

bool has_residuals_on_any_rank(const Run& run, const State& codec) {
  return collectives::on_any_rank(run.world, reducer::has_codec_entries(codec));
}

std::unique_ptr<Stepper> make_flushing_stepper(Run& run, methods::LockstepPolicy& bsp, const State& residuals,
                                               std::uint64_t steps) {
  // The link is slow, or the run would have no codec. So round to int8, as the last exchange of deltas does.
  std::unique_ptr<Stepper> stepper =
      make_gradient_stepper(run, bsp, run.world.size() > 1 ? "int8:feedback=off" : "");
  if (residuals.empty()) return stepper;
  Reducer& flushing = *stepper->gradient_reducer();
  flushing.restore_local(residuals);  // those of another codec become pending
  flushing.restore_local(reducer::released_within(flushing.save_local(), steps));
  return stepper;
}

}  // namespace tutti::synchronizer
