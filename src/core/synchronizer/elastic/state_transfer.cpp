#include "synchronizer/elastic/state_transfer.hpp"

#include <algorithm>
#include <cmath>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "base/random.hpp"
#include "base/state.hpp"
#include "collectives/communicator/broadcast_state.hpp"
#include "collectives/communicator/common_errors.hpp"
#include "collectives/communicator/state.hpp"
#include "membership/download.hpp"
#include "synchronizer/lockstep/catch_up.hpp"
#include "synchronizer/lockstep/delta_exchange.hpp"
#include "synchronizer/saved_state.hpp"

namespace tutti::synchronizer {
namespace {

/// What a rank tells the others about its state.
struct Summary {
  std::uint64_t version = 0;
  std::uint64_t version_of_record = Synchronizer::forever;  ///< to which its last record applies
  std::uint64_t pending_version = Synchronizer::forever;    ///< PendingMerge::to_version
  std::uint64_t step = 0;
  std::uint64_t updates = 0;
  std::uint64_t ranks_differ = 0;
  std::uint64_t fingerprint = 0;   ///< equal on ranks that can go on together with their own replicas
  double distance = 0;             ///< of its replica from its global model, if it has one
  std::uint64_t counters = 0;      ///< hash of counters_of()
  std::uint64_t global_model = 0;  ///< hash of its global model and outer momentum; 0 without a global model
  std::uint64_t downloaded = 0;    ///< the same for those that it has downloaded
  std::uint64_t samples = 1;
  double pace = 0;             ///< 0 unless the pace follows the speed
  std::uint64_t absences = 0;  ///< how many it has from earlier generations
  ExchangeCounts exchanges = {};
  std::uint64_t has_data = 0;
  std::uint64_t is_assumed = 0;  ///< whether the arrays are still unread; see summary_of()
  std::uint32_t is_ending = 0;
  std::uint32_t may_use_gpu = 0;
};

/// Returns the distance of the replica from the global model in the state of a method.
double distance_from_global_model(const Run& run, const State& method) {
  constexpr std::size_t chunk = std::size_t{1} << 22U;  // bounds the scratch space on a GPU
  const std::span<const float> values = method.array<float>(methods::global_model_name);
  Array<float> scratch(home_of(method, methods::global_model_name, run.gpu.get()));
  double total = 0;
  for (std::size_t at = 0; at < values.size(); at += chunk)
    total = std::hypot(total, distance(run.parameters, at,
                                       values.subspan(at, std::min(chunk, values.size() - at)), scratch));
  return total;
}

/// Returns the integers in the state of a method that all ranks must agree on.
State counters_of(const State& method) {
  State counters;
  for (const auto& [name, value] : method.entries()) {
    if (base::is_number(value, DType::u64) && name != last_own_step_name) counters.set(name, value);
  }
  return counters;
}

/// With `may_assume`, a large global model is not read. Its generation stands in for its hash, or else a
/// number that no other rank has.
Summary summary_of(const Run& run, const State& state, bool may_assume) {
  const State method = state.part(method_prefix);
  Summary summary{.version = method.find_integer(version_name).value_or(0),
                  .step = state.integer("step"),
                  .updates = state.integer("updates"),
                  .ranks_differ = state.integer("ranks_differ")};
  summary.pace = method.find_real(pace_name).value_or(0);
  if (const State arrays = global_model_in(method); !arrays.empty()) {
    if (may_assume && is_worth_downloading(run)) {
      summary.is_assumed = 1;
      summary.global_model = base::mix(base::mix(
          state.find_integer(generation_name).value_or(~static_cast<std::uint64_t>(run.world.rank()))));
    } else {
      summary.global_model = hash_of_global_model(arrays, run.gpu.get());
      summary.distance = distance_from_global_model(run, method);
    }
  }
  std::uint64_t hash = base::mix(summary.version) ^ summary.global_model;
  if (method.contains(plan_name)) hash = base::hash_string(method.text(plan_name), hash);
  // Around a global model, replicas may differ whatever a checkpoint says, since each member saves its own.
  if (summary.ranks_differ == 0 && summary.global_model == 0) {
    hash = base::mix(hash + summary.step);
    for (const std::uint64_t tensor : run.parameters.hashes()) hash = base::mix(hash ^ tensor);
  }
  summary.fingerprint = hash;
  return summary;
}

/// Chooses the rank whose state the others copy. Among those with the newest version, it prefers replicas
/// near the global model: if a diverged replica were copied, the ranks would agree, and none would be seen as
/// an outlier.
const Summary& choose_source(std::span<const Summary> all) {
  const auto is_near = [&](const Summary& own) {
    constexpr double max_distance_ratio = 8;
    return std::isfinite(own.distance) && std::ranges::none_of(all, [&](const Summary& other) {
             return other.version == own.version && other.distance > 0 &&
                    own.distance > max_distance_ratio * other.distance;
           });
  };
  return *std::ranges::max_element(all, {}, [&](const Summary& each) {
    return std::tuple(each.version, each.step > 0, is_near(each), each.step);
  });
}

/// Returns the counts of the rank that has seen most of the run. The source may have come from a checkpoint.
ExchangeCounts exchanges_of(std::span<const Summary> all) {
  const auto progress = [](const Summary& each) { return each.exchanges.made + each.exchanges.spoiled; };
  const Summary newest = std::ranges::max(
      all, {}, [&](const Summary& each) { return std::pair(progress(each), each.exchanges.due); });
  ExchangeCounts counts = newest.exchanges;
  for (const Summary& each : all) {
    if (progress(each) == progress(newest))
      counts.interrupted = std::max(counts.interrupted, each.exchanges.interrupted);
  }
  return counts;
}

/// Returns the attendance of all ranks if they keep their replicas, and continue at `step`. Collective.
std::vector<Attendance> gather_attendance(Communicator& world, std::span<const Summary> all,
                                          std::vector<base::Range> own_absences, std::uint64_t step) {
  own_absences.resize(std::ranges::max(all, {}, &Summary::absences).absences);
  std::vector<base::Range> gathered(own_absences.size() * all.size());
  if (!gathered.empty()) world.allgather(own_absences, gathered, {.name = "state: absences"});
  std::vector<Attendance> attendance;
  for (std::size_t rank = 0; rank < all.size(); ++rank) {
    const auto earlier = std::span(gathered).subspan(rank * own_absences.size(), all[rank].absences);
    attendance.push_back({all[rank].samples, {earlier.begin(), earlier.end()}});
    if (all[rank].step < step) attendance.back().absences.push_back({all[rank].step, step});
  }
  return attendance;
}

/// Returns the state of the method that another rank can take over.
State transferable_method(State state) {
  erase_codecs(state);
  State method = state.part(method_prefix);
  for (const char* const name : {drops_name, pace_name}) method.erase(name);
  return method;
}

/// Makes the pace in a rank's state relative to the fastest rank that still trains. If a faster one has left,
/// all ranks would otherwise skip most steps of the run.
void rescale_pace(State& own, double highest_pace) {
  const auto rescale = [&](const char* name, double limit) {
    const std::string key = std::string(method_prefix) + name;
    if (const std::optional<double> value = own.find_real(key))
      own.set_real(key, std::min(*value / highest_pace, limit));
  };
  rescale(pace_name, 1);  // a rank without data may be faster still
  rescale(fastest_seconds_name, HUGE_VAL);
}

/// Completes a delayed exchange that has failed on this rank: the replica moves with the global model, and
/// loses the delta that this rank has sent. If the codec had not yet returned its residual, that is lost too.
class LateMerge {
 public:
  /// `method` must still have this rank's own global model.
  LateMerge(const Run& run, const PendingMerge& pending, const State& method) : run_(run) {
    const std::span lent_delta(static_cast<const float*>(pending.sent.data.get()), pending.sent.count());
    const std::vector<float> sent = home_of(pending.sent, run.gpu.get()).download(lent_delta);
    range_ = {pending.first, pending.first + sent.size()};
    replica_at_start_ = fragment_of(method);
    if (pending.factor > 0) workspace::host().add(replica_at_start_, sent, 1 / pending.factor);
  }

  /// `method` has the global model of the source.
  void move_replica(const State& method) const {
    std::vector<float> move = fragment_of(method);
    workspace::host().add(move, replica_at_start_, -1);
    run_.parameters.update(range_, [&](std::size_t first, std::span<float> replica) {
      workspace::host().add(replica, std::span(move).subspan(first - range_.first, replica.size()));
    });
  }

 private:
  std::vector<float> fragment_of(const State& method) const {
    return home_of(method, methods::global_model_name, run_.gpu.get())
        .download(method.array<float>(methods::global_model_name).subspan(range_.first, range_.size()));
  }

  const Run& run_;
  base::Range range_;
  std::vector<float> replica_at_start_;
};

/// The state of the source, on a rank that has received it.
struct Received {
  std::vector<TensorValues> tensors;
  State state;  ///< that of the method, and the bytes of SyncHooks::pack_state
};

constexpr const char* packed_name = "program";

/// Sends the state of rank 0 of `group`, of which `method` is a part. Only tensors that differ are sent.
Received send_state(Communicator& group, const Run& run, const State& method, bool with_replica) {
  const auto& pack_state = run.options.hooks.pack_state;
  Received received;
  for (const Tensors* const part : {&run.parameters, &run.buffers, &run.optimizer}) {
    const bool is_sent = part == &run.buffers || (with_replica && (part == &run.parameters || !pack_state));
    if (is_sent && part->size() > 0)
      broadcast_to_copies(group, *part, differing_ranges(group, *part), received.tensors);
  }
  State state;
  if (group.rank() == 0) state.add(method_prefix, method);
  const std::string packed = pack_state && group.rank() == 0 ? pack_state(with_replica) : "";
  state.borrow_array(packed_name,
                     std::span(reinterpret_cast<const std::uint8_t*>(packed.data()), packed.size()));
  received.state = lend_all(
      collectives::broadcast_state(group, state, 0, group.rank() != 0, reader_of_lent(run.gpu.get())));
  return received;
}

/// Gives the program the tensors of the source. Unless `method` is empty, the replica begins at its global
/// model.
void write_received(const Run& run, const Received& received, const State& method) {
  if (!method.empty())
    run.parameters.write(0, method.array<float>(methods::global_model_name),
                         home_of(method, methods::global_model_name, run.gpu.get()));
  for (const TensorValues& chunk : received.tensors) chunk.write();
  const std::span<const std::uint8_t> packed = received.state.array<std::uint8_t>(packed_name);
  if (run.options.hooks.unpack_state)
    run.options.hooks.unpack_state({reinterpret_cast<const char*>(packed.data()), packed.size()});
}

}  // namespace

Transfer transfer_state(const Run& run, State& own, const Arrival& arrival) {
  Communicator& world = run.world;
  State method = transferable_method(own);
  const State own_counters = counters_of(method);
  const State downloaded = arrival.downloaded != nullptr ? arrival.downloaded->global_model() : State();
  const auto summarize = [&](bool may_assume) {
    Summary summary = arrival.counts ? summary_of(run, own, may_assume) : Summary{};
    summary.counters = base::hash_of(own_counters);
    if (!may_assume)
      summary.downloaded = hash_of_global_model(downloaded, nullptr);
    else if (!downloaded.empty())
      summary.is_assumed = 1;
    summary.samples = arrival.samples;
    summary.absences = absences_in(method).size();
    summary.exchanges = arrival.exchanges;
    summary.has_data = arrival.has_data ? 1 : 0;
    summary.is_ending = arrival.is_ending ? 1 : 0;
    summary.may_use_gpu = run.workspace().stream() ? 1 : 0;
    if (!arrival.last_merge.sum.empty()) summary.version_of_record = arrival.last_merge.from_version;
    summary.pending_version = arrival.pending_merge.to_version;
    return summary;
  };
  Summary own_summary = summarize(true);
  std::vector<Summary> all = world.allgather_value(own_summary, {.name = "state: summary"});
  // Ranks that have merged the same exchanges in the same generation have the same global model. That is the
  // usual case after a failure, and only otherwise are the arrays worth reading. All ranks then read theirs
  // at the same time.
  const auto is_like_own = [&](const Summary& each) {
    return each.step > 0 && each.fingerprint == own_summary.fingerprint;
  };
  if (std::ranges::any_of(all, &Summary::is_assumed) && !std::ranges::all_of(all, is_like_own)) {
    if (own_summary.is_assumed != 0) own_summary = summarize(false);
    all = world.allgather_value(own_summary, {.name = "state: summary"});
  }
  const auto source = static_cast<Rank>(&choose_source(all) - all.data());
  const Summary newest = all[static_cast<std::size_t>(source)];
  const State own_global_model = global_model_in(method);

  // An exchange may have completed on the source and failed elsewhere. Its record is much smaller than the
  // global model.
  std::optional<MissedMerge> missed;
  const auto lacks_last_merge = [&](const Summary& each) {
    return each.global_model != 0 && each.version == newest.version_of_record;
  };
  if (std::ranges::any_of(all, lacks_last_merge)) {
    std::string record = collectives::broadcast_string(
        world, world.rank() == source ? record_of_sum(arrival.last_merge.sum, run.gpu.get()) : "", source);
    if (lacks_last_merge(own_summary)) {
      missed.emplace(run, std::move(record), own_global_model);
      own_summary.downloaded = own_summary.global_model + missed->change_of_hash();
    } else if (!downloaded.empty()) {  // some parts may be from a rank that lacks the exchange
      arrival.downloaded->receive(std::move(record));
      own_summary.downloaded = hash_of_global_model(downloaded, nullptr);
    }
    all = world.allgather_value(own_summary, {.name = "state: summary"});
  }

  const auto needs_state = [&](const Summary& each) {
    return &each != &all[static_cast<std::size_t>(source)] &&
           (each.step == 0 || each.fingerprint != newest.fingerprint);
  };
  const auto merges_late = [&](const Summary& each) {
    return each.pending_version == newest.version && newest.global_model != 0 && each.step > newest.step;
  };
  const auto any = [&](const auto& condition) { return std::ranges::any_of(all, condition); };
  const bool receives = needs_state(all[static_cast<std::size_t>(world.rank())]);
  const bool with_replica = newest.global_model == 0 || !is_worth_downloading(run);
  const bool with_global_model = with_replica || any([&](const Summary& each) {
                                   return needs_state(each) && each.downloaded != newest.global_model &&
                                          each.global_model != newest.global_model;
                                 });

  // The counters of the method decide which collectives a rank makes, so all ranks need those of the source.
  const bool counters_differ =
      any([&](const Summary& each) { return !needs_state(each) && each.counters != newest.counters; });
  const State counters =
      counters_differ ? collectives::broadcast_state(world, own_counters, source) : own_counters;

  const std::uint64_t step = std::ranges::max(all, {}, &Summary::step).step;
  Transfer transfer{.is_ending = any([](const Summary& each) { return each.is_ending != 0; }),
                    .all_may_use_gpu = std::ranges::all_of(all, &Summary::may_use_gpu),
                    .attendance = gather_attendance(world, all, absences_in(method), step),
                    .exchanges = exchanges_of(all)};
  const std::vector<base::Range> absences_of_receivers =
      with_replica ? transfer.attendance[static_cast<std::size_t>(source)].absences
                   : std::vector{base::Range{0, step}};
  double highest_pace = 0;
  for (std::size_t rank = 0; rank < all.size(); ++rank) {
    if (!needs_state(all[rank]) && all[rank].has_data != 0)
      highest_pace = std::max(highest_pace, all[rank].pace);
    if (needs_state(all[rank]) && !merges_late(all[rank])) {
      transfer.attendance[rank].absences = absences_of_receivers;
    } else if (all[rank].has_data != 0 && step - all[rank].step > transfer.lag) {
      transfer.straggler = static_cast<Rank>(rank);
      transfer.lag = step - all[rank].step;
    }
  }
  Received received;
  if (any(needs_state)) {
    for (const auto& [name, value] : own_global_model.entries()) {
      if (!with_global_model) method.erase(name);
    }
    const bool takes_part = receives || world.rank() == source;
    if (source == 0 && std::ranges::count_if(all, needs_state) == world.size() - 1) {
      received = send_state(world, run, method, with_replica);
    } else {
      // The link to a rank may be slow, so those that need nothing get nothing.
      Communicator group = collectives::split_internally(world, takes_part ? 0 : 1, source);
      if (takes_part) received = send_state(group, run, method, with_replica);
      transfer.sent_bytes = group.traffic().bytes;
      world.barrier();
    }
  }

  std::optional<LateMerge> late_merge;
  if (merges_late(own_summary)) late_merge.emplace(run, arrival.pending_merge, own_global_model);
  if (receives) {
    State next;
    next.set_integer("updates", with_replica && !late_merge ? newest.updates : own.integer("updates"));
    next.add(method_prefix, received.state.part(method_prefix));
    if (late_merge) {  // these two entries describe the replica
      next.erase(std::string(method_prefix) + absences_name);
      next.set_integer(std::string(method_prefix) + last_own_step_name, method.integer(last_own_step_name));
    }
    if (!with_global_model) {
      const bool has_caught_up = own_summary.downloaded == newest.global_model;
      if (has_caught_up && missed) missed->commit();
      next.add(method_prefix, has_caught_up && !missed ? downloaded : own_global_model);
    }
    own = std::move(next);
  } else {
    for (const auto& [name, value] : own_counters.entries()) own.erase(std::string(method_prefix) + name);
    own.add(method_prefix, counters);
  }
  for (const char* const name : {"step", "batch"}) own.set_integer(name, step);
  own.set_integer("ranks_differ", newest.global_model != 0 && world.size() > 1 ? 1 : newest.ranks_differ);
  if (highest_pace > 0) rescale_pace(own, highest_pace);
  State absences;
  save_absences(absences, transfer.attendance[static_cast<std::size_t>(world.rank())].absences);
  own.add(method_prefix, absences);
  if (!receives) return transfer;

  if (run.uploads() != nullptr) run.uploads()->invalidate();  // no record leads to this global model
  // If a callback of the program throws, the tensors fit no state, and this rank is a newcomer again.
  State complete = std::exchange(own, {});
  for (const char* const name : {"step", "updates", "ranks_differ"}) own.set_integer(name, 0);
  if (late_merge)
    late_merge->move_replica(complete.part(method_prefix));
  else
    write_received(run, received, with_replica ? State() : complete.part(method_prefix));
  own = std::move(complete);
  return transfer;
}

void transfer_final_state(const Run& run) {
  if (!run.options.hooks.pack_state) return;
  const bool is_source = run.world.rank() == 0;
  const std::string packed =
      collectives::broadcast_string(run.world, is_source ? run.options.hooks.pack_state(false) : "");
  if (!is_source) run.options.hooks.unpack_state(packed);
}

}  // namespace tutti::synchronizer
