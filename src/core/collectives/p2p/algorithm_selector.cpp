#include "collectives/p2p/algorithm_selector.hpp"

#include <algorithm>
#include <cmath>
#include <limits>

#include "base/bits.hpp"
#include "base/error.hpp"
#include "collectives/tuning_profile.hpp"
#include "simd/simd.hpp"
#include "transport/transport.hpp"

namespace tutti::collectives {

using schedule::Algorithm;

namespace {

/// With more ranks, algorithms in which each rank sends to all others are used only if the call names them.
/// Verifying such a schedule takes quadratic time, and it is rarely the fastest at that scale.
constexpr Rank direct_limit = 128;
constexpr std::string_view all_to_all_algorithms[] = {"direct", "one_shot", "reduce_scatter_gather"};

/// Limit on the bytes on the busiest link in a large call, relative to the bandwidth-optimal algorithm. The
/// guarantee is 1.25; the margin covers uneven blocks.
constexpr double max_link_excess = 1.2;
/// The limit for variable block sizes. It is tighter, because the per-rail minima already add up to more than
/// the minimum for the shared link.
constexpr double max_link_excess_with_counts = 1.05;

/// A message that takes this long on a link within a data center counts as large too. The true latency is
/// much shorter there, but its measurement on busy nodes can be several times too high.
constexpr double long_transfer_s = 250e-6;
constexpr double longest_local_latency_s = 2e-3;

/// The cost of messages between processes of one node if nothing was measured.
constexpr schedule::LinkCost default_link{
    .latency_s = 2e-6, .seconds_per_byte = 1.5e-10, .reduce_seconds_per_byte = 5e-11};

/// Segments inside a node. Long messages are most efficient there, but the buffers of a segment should fit
/// into a cache.
constexpr std::uint64_t local_segment_bytes = 4 << 20;
constexpr std::uint32_t local_segments = 2;
/// The rate in bytes per second that a long link is assumed to have if its measurement shows no limit.
constexpr double fast_link_rate = 10e9 / 8;

/// Calls visit(named) for each algorithm and radix of a collective. `named` is the call with this choice.
template <class Visit>
void each_algorithm(const Call& call, const Visit& visit) {
  Call named = call;
  for (const Algorithm& algorithm : schedule::algorithms()) {
    if (algorithm.collective != call.collective) continue;
    for (const std::uint32_t radix : algorithm.radices) {
      named.algorithm = {.backend = "p2p", .algorithm = &algorithm, .radix = radix};
      visit(named);
    }
  }
}

schedule::SizeFactors widths_of(const Call& call) {
  const DType sums =
      schedule::is_reduction(call.collective) ? simd::accumulator(call.type, call.op) : call.type;
  const double wide = static_cast<double>(size_of(sums)) / static_cast<double>(call.element_bytes());
  return {.contribution = call.partial_input || call.prescale != 1.0 ? wide : 1, .sum = wide};
}

}  // namespace

AlgorithmSelector::AlgorithmSelector(const Runtime& runtime, Rank ranks, std::optional<Rank> proved_ranks)
    : options_(runtime.options),
      ranks_(ranks),
      proved_ranks_(proved_ranks.value_or(ranks)),
      local_link_(runtime.profile ? runtime.profile->local.value_or(default_link) : default_link),
      remote_link_(runtime.link_between_nodes()) {}

bool AlgorithmSelector::is_canonical(const Algorithm& algorithm, Rank root, std::uint32_t radix) {
  const auto key = std::pair(&algorithm, std::pair(root, radix));
  const auto known = canonical_.find(key);
  if (known != canonical_.end()) return known->second;
  const auto prove = [&](Rank ranks) {
    const schedule::CheckResult verdict = schedule::check(algorithm, ranks, root % ranks, radix);
    if (!verdict.correct) {
      base::fail<Error>(
          "{} algorithm '{}' is wrong for {} ranks: {}; please report this bug and name another one",
          schedule::name_of(algorithm.collective), algorithm.name, ranks, verdict.first_error);
    }
    return verdict.canonical;
  };
  // Verifying a ring takes O(p²) time, so first rule out non-canonical algorithms on a small group.
  constexpr Rank trial_ranks = 12;
  const bool is_promising = proved_ranks_ <= direct_limit || prove(trial_ranks);
  return canonical_[key] = is_promising && prove(proved_ranks_);
}

bool AlgorithmSelector::keeps_order(const Call& call) {
  const AlgorithmChoice& choice = call.algorithm;
  return choice.algorithm == nullptr || call.order == Order::any ||
         any_order_gives_equal_bits(call, ranks_) || is_canonical(*choice.algorithm, call.root, choice.radix);
}

schedule::NetworkModel AlgorithmSelector::network_for(const Call& call) const {
  if (!remote_) return {.link = local_link_};
  return {remote_link_, local_link_, ranks_per_node_, call.link_use.rails};
}

schedule::Segments AlgorithmSelector::segments_of(const schedule::Schedule& schedule,
                                                  const Call& call) const {
  const std::uint64_t bytes = message_bytes(call, ranks_);
  // The model divides only an allreduce between nodes. Inside a node, the processors also copy the messages,
  // so segments overlap little.
  if (!remote_ || call.collective != schedule::Collective::allreduce) return {static_cast<double>(bytes)};
  const std::uint64_t count = std::max<std::uint64_t>(1, base::ceil_div(bytes, segment_for(schedule, call)));
  const auto window = static_cast<std::uint32_t>(std::min<std::uint64_t>(count, in_flight(call.algorithm)));
  return {.bytes = static_cast<double>(bytes) / static_cast<double>(count),
          .count = count * call.link_use.calls,
          .in_flight = window * std::min(call.link_use.calls, LinkUse::calls_in_flight)};
}

Seconds AlgorithmSelector::predict(const Call& call) {
  Call chosen = call;
  const AlgorithmChoice choice = chosen.algorithm = choose(call);
  const schedule::GeneratedSchedule schedule(*choice.algorithm, ranks_, call.root, choice.radix);
  return Seconds(
      schedule::predict(schedule, network_for(call), segments_of(schedule, chosen), widths_of(call)));
}

bool AlgorithmSelector::is_eligible(const Algorithm& algorithm) const {
  return ranks_ <= direct_limit || std::ranges::count(all_to_all_algorithms, algorithm.name) == 0;
}

double AlgorithmSelector::busiest_link(const Call& named) const {
  const schedule::GeneratedSchedule schedule(*named.algorithm.algorithm, ranks_, named.root,
                                             named.algorithm.radix);
  return schedule::busiest_link(schedule, ranks_per_node_, widths_of(named), named.counts);
}

/// The largest value of busiest_link() that an algorithm may have for this call.
double AlgorithmSelector::link_limit(const Call& call) {
  double least = std::numeric_limits<double>::infinity();
  const std::uint64_t size = message_bytes(call, ranks_);
  const bool fills_link = remote_link_.latency_s < longest_local_latency_s &&
                          static_cast<double>(size) * remote_link_.seconds_per_byte >= long_transfer_s;
  const bool is_large = call.link_use.is_of_large_call || size >= large_call_bytes || fills_link;
  // Bandwidth-optimal broadcast and reduce need O(p) messages at the root, so at large scale latency
  // dominates.
  const bool is_too_wide = ranks_ > direct_limit && schedule::properties_of(call.collective).rooted;
  if (!remote_ || !is_large || is_too_wide) return least;
  each_algorithm(call, [&](const Call& named) {
    if (!is_eligible(*named.algorithm.algorithm)) return;
    if (const double bytes = busiest_link(named); bytes < least && keeps_order(named)) least = bytes;
  });
  return (call.counts.empty() ? max_link_excess : max_link_excess_with_counts) * least;
}

AlgorithmChoice AlgorithmSelector::choose(const Call& call) {
  if (call.algorithm.algorithm != nullptr) return call.algorithm;
  // Times that differ only by rounding count as equal, so that the order of the table decides.
  constexpr double faster = 1 - 1e-9;
  AlgorithmChoice best;
  Seconds best_time{std::numeric_limits<double>::infinity()};
  const double limit = link_limit(call);
  each_algorithm(call, [&](const Call& named) {
    if (!is_eligible(*named.algorithm.algorithm)) return;
    if (std::isfinite(limit) && busiest_link(named) > limit) return;
    const Seconds predicted = predict(named);
    // The order is checked last, because that takes longest.
    if (predicted >= best_time * faster || !keeps_order(named)) return;
    best = named.algorithm;
    best_time = predicted;
  });
  // Above direct_limit, `direct` may be the only algorithm in canonical order.
  return best.automatic() ? parse_choice(call.collective, "direct") : best;
}

std::vector<AlgorithmChoice> AlgorithmSelector::choices(const Call& call) {
  std::vector<std::pair<Seconds, AlgorithmChoice>> all;
  each_algorithm(call, [&](const Call& named) {
    if (keeps_order(named)) all.emplace_back(predict(named), named.algorithm);
  });
  std::ranges::stable_sort(all, {}, &std::pair<Seconds, AlgorithmChoice>::first);
  std::vector<AlgorithmChoice> choices;
  for (const auto& [predicted, choice] : all) choices.push_back(choice);
  return choices;
}

std::string AlgorithmSelector::describe(const Call& call, Rank rank, std::string_view where) {
  Call chosen = call;
  const AlgorithmChoice choice = chosen.algorithm = choose(call);
  const schedule::GeneratedSchedule schedule(*choice.algorithm, ranks_, call.root, choice.radix);
  const std::uint64_t segment = segment_for(schedule, chosen);
  const std::uint64_t bytes = message_bytes(call, ranks_);
  std::uint64_t rounds = 0;
  for (std::uint32_t channel = 0; channel < schedule.channels(); ++channel)
    rounds = std::max<std::uint64_t>(rounds, schedule.rounds(rank, channel));
  return fmt::format(
      "{}{}: {} rounds per rank in {} channel{}, {} blocks; {} segment{} of up to {} bytes, {} in flight",
      text_of(choice), where, rounds, schedule.channels(), schedule.channels() == 1 ? "" : "s",
      schedule.blocks(), std::max<std::uint64_t>(1, (bytes + segment - 1) / segment),
      bytes <= segment ? "" : "s", segment, in_flight(choice));
}

// Between nodes, segments are so small that no message exceeds options_.message_bytes. MPI libraries send
// such messages eagerly. Longer ones use a rendezvous, and over TCP its request waits behind all bytes in
// the socket buffers.
std::uint64_t AlgorithmSelector::segment_for(const schedule::Schedule& schedule, const Call& call) const {
  if (call.algorithm.segment_bytes != 0) return call.algorithm.segment_bytes;
  if (options_.segment_bytes != 0) return options_.segment_bytes;
  if (!remote_) return local_segment_bytes;
  std::uint32_t longest = 1;
  bool adds_on_the_way = false;
  schedule::StepList step_list;
  // All ranks must get the same size, so all look at the same three ranks.
  for (const Rank rank : {Rank{0}, call.root, schedule.ranks() - 1}) {
    for (std::uint32_t channel = 0; channel < schedule.channels(); ++channel) {
      for (std::uint32_t round = 0; round < schedule.rounds(rank, channel); ++round) {
        schedule.emit(rank, channel, round, step_list);
        std::uint32_t blocks = 0;
        for (const schedule::Step& step : step_list.steps()) {
          blocks = step.blocks.size() + (step.joined ? blocks : 0);
          longest = std::max(longest, blocks);
          adds_on_the_way = adds_on_the_way || step.kind == schedule::StepKind::recv_reduce;
        }
      }
    }
  }
  // Partial sums have the accumulator type, which can be larger than the element type. Two ranks send none.
  const schedule::SizeFactors widths = widths_of(call);
  const bool sends_sums = call.partial_output || (adds_on_the_way && schedule.ranks() > 2);
  const std::uint64_t bytes =
      options_.message_bytes / static_cast<std::uint64_t>(sends_sums ? widths.sum : widths.contribution);
  // See Geometry: if each rank has a block, the size limits the part of one block.
  const std::uint32_t blocks = schedule::is_by_rank(call.collective) ? 1 : schedule.blocks();
  return std::max<std::uint64_t>(1, bytes * blocks / longest);
}

std::uint32_t AlgorithmSelector::in_flight(const AlgorithmChoice& choice) const {
  if (choice.in_flight != 0) return choice.in_flight;
  if (options_.segments_in_flight != 0) return options_.segments_in_flight;
  return remote_ ? segments_to_fill_link() : local_segments;
}

// Twice the bytes of a round trip, since a rank starts the next segment only when one has returned.
std::uint32_t AlgorithmSelector::segments_to_fill_link() const {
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

}  // namespace tutti::collectives
