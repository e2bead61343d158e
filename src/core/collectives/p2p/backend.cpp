#include "collectives/p2p/backend.hpp"

#include <algorithm>
#include <limits>

#include "base/error.hpp"
#include "collectives/agreement.hpp"
#include "collectives/communicator_state.hpp"
#include "collectives/tuning_profile.hpp"
#include "schedule/cost.hpp"
#include "simd/simd.hpp"

namespace tutti::collectives {

using schedule::Algorithm;
using schedule::Collective;

namespace {

/// With more ranks, algorithms in which each rank sends to all others are used only if the call names them.
/// Checking one takes time that grows with the square of the rank count, and they would hardly be fastest.
constexpr Rank direct_limit = 128;

/// The cost of messages between processes of one node if nothing was measured.
constexpr schedule::LinkCost default_link{
    .latency_s = 2e-6, .seconds_per_byte = 1.5e-10, .reduce_seconds_per_byte = 5e-11};

/// Segments inside a node. Long messages are most efficient there, but the buffers of a segment should fit
/// into a cache.
constexpr std::uint64_t local_segment_bytes = 4 << 20;
constexpr std::uint32_t local_segments = 2;
/// The rate in bytes per second that a long link is assumed to have if its measurement shows no limit.
constexpr double fast_link_rate = 10e9 / 8;

}  // namespace

ScheduleBackend::ScheduleBackend(CommunicatorState& communicator)
    : transport_(communicator.transport()),
      options_(communicator.runtime().options),
      detector_(communicator.detector()),
      local_link_(default_link),
      remote_link_(default_remote_link) {
  if (options_.link) {
    remote_link_.latency_s += options_.link->delay.count();
    remote_link_.seconds_per_byte = 1 / options_.link->bytes_per_second;
  }
  const Runtime& runtime = communicator.runtime();
  remote_link_ = runtime.remote_link.value_or(remote_link_);
  if (!runtime.profile) return;
  local_link_ = runtime.profile->local.value_or(local_link_);
  remote_link_ = runtime.profile->remote.value_or(remote_link_);
}

bool ScheduleBackend::is_canonical(const Algorithm& algorithm, Rank root, std::uint32_t radix) {
  const auto key = std::pair(&algorithm, std::pair(root, radix));
  const auto known = canonical_.find(key);
  if (known != canonical_.end()) return known->second;
  const schedule::CheckResult verdict = schedule::check(algorithm, transport_.size(), root, radix);
  if (!verdict.correct) {
    base::fail<Error>(
        "{} algorithm '{}' is wrong for {} ranks: {}; please report this bug and name another one",
        schedule::name_of(algorithm.collective), algorithm.name, transport_.size(), verdict.first_error);
  }
  return canonical_[key] = verdict.canonical;
}

/// Predicts the duration of a call with the algorithm that it names, or with the fastest one.
Seconds ScheduleBackend::predict(const Call& call) {
  const AlgorithmChoice choice = choose(call);
  const schedule::GeneratedSchedule schedule(*choice.algorithm, transport_.size(), call.root, choice.radix);
  const std::uint64_t bytes = message_bytes(call, transport_.size());
  const DType sums =
      schedule::is_reduction(call.collective) ? simd::accumulator(call.type, call.op) : call.type;
  const double wide = static_cast<double>(size_of(sums)) / static_cast<double>(call.element_bytes());
  const schedule::SizeFactors widths{.contribution = call.partial_input || call.prescale != 1.0 ? wide : 1,
                                     .sum = wide};
  // The prediction must be equal on every rank, so all use the times of the same three ranks.
  double slowest = 0;
  for (const Rank rank : {call.root, Rank{0}, transport_.size() - 1}) {
    slowest = std::max(slowest, schedule::predict(schedule, rank, bytes, link(), widths));
  }
  return Seconds(slowest);
}

std::string ScheduleBackend::unsupported(const Call& call) const {
  return call.partial_output ? "messages cannot leave sums as they are" : "";
}

bool ScheduleBackend::keeps_canonical_order(const Call& call) {
  const AlgorithmChoice& choice = call.algorithm;
  return choice.algorithm == nullptr || call.any_order ||
         any_order_gives_equal_bits(call, transport_.size()) ||
         is_canonical(*choice.algorithm, call.root, choice.radix);
}

namespace {

/// Calls visit(named) for each algorithm and radix that the backend supports for a call. `named` is the call
/// with this choice.
template <class Visit>
void each_supported(const ScheduleBackend& backend, const Call& call, const Visit& visit) {
  Call named = call;
  for (const Algorithm& algorithm : schedule::algorithms()) {
    if (algorithm.collective != call.collective) continue;
    for (const std::uint32_t radix : algorithm.radices) {
      named.algorithm = {.backend = backend.name(), .algorithm = &algorithm, .radix = radix};
      if (backend.unsupported(named).empty()) visit(named);
    }
  }
}

}  // namespace

AlgorithmChoice ScheduleBackend::choose(const Call& call) {
  if (call.algorithm.algorithm != nullptr) return call.algorithm;
  AlgorithmChoice best;
  Seconds least{std::numeric_limits<double>::infinity()};
  each_supported(*this, call, [&](const Call& named) {
    const std::string_view algorithm = named.algorithm.algorithm->name;
    if (transport_.size() > direct_limit && (algorithm == "direct" || algorithm == "one_shot")) return;
    const Seconds predicted = predict(named);
    // The order is checked last, because that takes longest.
    if (predicted >= least || !keeps_canonical_order(named)) return;
    best = named.algorithm;
    least = predicted;
  });
  // Above direct_limit, `direct` may be the only algorithm in canonical order.
  return best.automatic() ? parse_choice(call.collective, "direct") : best;
}

std::vector<AlgorithmChoice> ScheduleBackend::choices(const Call& call) {
  std::vector<std::pair<Seconds, AlgorithmChoice>> all;
  each_supported(*this, call, [&](const Call& named) {
    if (keeps_canonical_order(named)) all.emplace_back(predict(named), named.algorithm);
  });
  std::ranges::stable_sort(all, {}, &std::pair<Seconds, AlgorithmChoice>::first);
  std::vector<AlgorithmChoice> choices;
  for (const auto& [predicted, choice] : all) choices.push_back(choice);
  return choices;
}

std::string ScheduleBackend::connection() const {
  if (transport_.size() == 1) return "none needed";
  return options_.link ? fmt::format("point-to-point messages, each rank behind an emulated link of {}",
                                     options_.link->text)
                       : fmt::format("point-to-point messages over {}", transport_.name());
}

/// Describes the algorithm, and its rounds, blocks and segments on this rank.
std::string ScheduleBackend::describe_schedule(const Call& call, std::string_view where) {
  Call chosen = call;
  const AlgorithmChoice choice = chosen.algorithm = choose(call);
  const schedule::GeneratedSchedule schedule(*choice.algorithm, transport_.size(), call.root, choice.radix);
  const std::uint64_t segment = segment_for(schedule, chosen);
  const std::uint64_t bytes = message_bytes(call, transport_.size());
  std::uint64_t rounds = 0;
  for (std::uint32_t channel = 0; channel < schedule.channels(); ++channel)
    rounds = std::max<std::uint64_t>(rounds, schedule.rounds(transport_.rank(), channel));
  return fmt::format(
      "{}{}: {} rounds in {} channel{}, {} blocks; {} segment{} of up to {} bytes, {} in flight",
      text_of(choice), where, rounds, schedule.channels(), schedule.channels() == 1 ? "" : "s",
      schedule.blocks(), std::max<std::uint64_t>(1, (bytes + segment - 1) / segment),
      bytes <= segment ? "" : "s", segment, in_flight(choice));
}

/// The size of segments in bytes, as Geometry expects it, for a call that names its algorithm.
///
/// Between nodes, segments are so small that no message exceeds options_.message_bytes. MPI libraries send
/// such messages eagerly. Longer ones use a rendezvous, and over TCP its request waits behind all bytes in
/// the socket buffers.
std::uint64_t ScheduleBackend::segment_for(const schedule::Schedule& schedule, const Call& call) const {
  if (call.algorithm.segment_bytes != 0) return call.algorithm.segment_bytes;
  if (options_.segment_bytes != 0) return options_.segment_bytes;
  if (!remote_) return local_segment_bytes;
  std::uint32_t longest = 1;
  schedule::StepList sink;
  // All ranks must get the same size, so all look at the same three ranks.
  for (const Rank rank : {Rank{0}, call.root, schedule.ranks() - 1}) {
    for (std::uint32_t channel = 0; channel < schedule.channels(); ++channel) {
      for (std::uint32_t round = 0; round < schedule.rounds(rank, channel); ++round) {
        schedule.emit(rank, channel, round, sink);
        std::uint32_t blocks = 0;
        for (const schedule::Step& step : sink.steps()) {
          blocks = step.blocks.size() + (step.joined ? blocks : 0);
          longest = std::max(longest, blocks);
        }
      }
    }
  }
  // Messages with partial sums have the accumulator type, which can be larger than the element type.
  const bool sums = schedule::is_reduction(call.collective);
  const std::size_t wide = sums ? size_of(simd::accumulator(call.type, call.op)) : size_of(call.type);
  const std::uint64_t bytes = options_.message_bytes * size_of(call.type) / wide;
  // See Geometry: if each rank has a block, the size limits the part of one block.
  const std::uint32_t blocks = schedule::is_by_rank(call.collective) ? 1 : schedule.blocks();
  return std::max<std::uint64_t>(1, bytes * blocks / longest);
}

/// The number of segments in flight.
std::uint32_t ScheduleBackend::in_flight(const AlgorithmChoice& choice) const {
  if (choice.in_flight != 0) return choice.in_flight;
  if (options_.segments_in_flight != 0) return options_.segments_in_flight;
  return remote_ ? segments_to_fill_link() : local_segments;
}

// Twice the bytes of a round trip, since a rank starts the next segment only when one has returned.
std::uint32_t ScheduleBackend::segments_to_fill_link() const {
  const double round_trip = 2 * remote_link_.latency_s;
  const auto message = static_cast<double>(options_.message_bytes);
  // The measurement is short. If it has ended within some round trips, it shows the slow start of TCP, and
  // not the rate of the link. An emulated link has no slow start.
  constexpr double slow_start_bytes_per_round_trip = 32 << 10;
  const double measured = 1 / remote_link_.seconds_per_byte;
  const bool is_lower_bound = !options_.link && measured * round_trip > slow_start_bytes_per_round_trip;
  const double rate = is_lower_bound ? std::max(measured, fast_link_rate) : measured;
  return static_cast<std::uint32_t>(
      std::clamp<double>(2 * rate * round_trip / message, min_remote_segments, transport::segment_window));
}

std::shared_ptr<Plan> ScheduleBackend::plan_for(const Call& call) {
  const bool in_place = call.in_place(transport_.rank());
  if (auto known = plans_.find(call, in_place)) return known;
  Call chosen = call;
  const AlgorithmChoice choice = chosen.algorithm = choose(call);
  const schedule::GeneratedSchedule schedule(*choice.algorithm, transport_.size(), call.root, choice.radix);
  auto plan = std::make_shared<Plan>(schedule, call, transport_.rank(), segment_for(schedule, chosen),
                                     in_flight(choice));
  plans_.insert(call, in_place, plan);
  return plan;
}

std::unique_ptr<Operation> ScheduleBackend::start(const NumberedCall& numbered) {
  const auto& [call, sequence, signature, blocking] = numbered;
  std::unique_ptr<Task> task = make_schedule_task(plan_for(call), call, detector_, sequence);
  if (schedule::properties_of(call.collective).rooted)
    task = with_agreement(std::move(task), detector_, sequence);
  return std::make_unique<TaskOperation>(call, sequence, detector_, std::move(task));
}

}  // namespace tutti::collectives
