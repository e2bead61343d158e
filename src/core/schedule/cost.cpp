#include "schedule/cost.hpp"

#include <algorithm>
#include <numeric>
#include <set>
#include <vector>

#include "base/bits.hpp"

namespace tutti::schedule {
namespace {

bool receives_contribution(const Step& step) {
  return step.kind == StepKind::recv_reduce || step.kind == StepKind::recv_apart;
}

/// Messages and bytes over one kind of link.
struct Traffic {
  double sent = 0;
  double received = 0;
  int sends = 0;
  int receives = 0;

  void add(const Step& step, double bytes) {
    (step.kind == StepKind::send ? sent : received) += bytes;
    (step.kind == StepKind::send ? sends : receives) += step.joined ? 0 : 1;
  }

  void add_bytes(const Traffic& other) {
    sent += other.sent;
    received += other.received;
  }

  int messages() const { return std::max(sends, receives); }

  double transfer_seconds(const LinkCost& link) const {
    return std::max(sent, received) * link.seconds_per_byte;
  }

  double processor_seconds(const LinkCost& link) const {
    return messages() * link.further_message * link.latency_s;
  }
};

/// What one rank does in one round.
struct RoundWork {
  Traffic remote;
  Traffic local;
  double reduced = 0;          ///< bytes
  double reduced_at_once = 0;  ///< the part of them that StepKind::reduce_apart adds

  double processor_seconds(const NetworkModel& network) const {
    return remote.processor_seconds(network.link) + local.processor_seconds(network.local) +
           local.transfer_seconds(network.local) + reduced * network.link.reduce_seconds_per_byte;
  }

  /// The time of the round if the rank has the link of its node to itself.
  double seconds(const NetworkModel& network) const {
    if (remote.messages() + local.messages() == 0) return processor_seconds(network);
    const LinkCost& link = remote.messages() > 0 ? network.link : network.local;
    // Sending and receiving overlap, also if one is inside the node and the other is not.
    const double local_rate = network.local.seconds_per_byte;
    const double remote_rate = network.link.seconds_per_byte;
    const double transfer = std::max(local.sent * local_rate + remote.sent * remote_rate,
                                     local.received * local_rate + remote.received * remote_rate);
    return processor_seconds(network) - local.transfer_seconds(network.local) + transfer +
           link.latency_s * (1 - link.further_message);
  }
};

/// The last round in which a rank reduces something. Later messages carry final values.
std::uint32_t last_addition(const Schedule& schedule, Rank rank, std::uint32_t channel, StepList& step_list) {
  for (std::uint32_t round = schedule.rounds(rank, channel); round-- > 0;) {
    schedule.emit(rank, channel, round, step_list);
    if (std::ranges::any_of(step_list.steps(), receives_contribution)) return round;
  }
  return schedule.rounds(rank, channel);
}

/// Whether a schedule is a reduce along a tree, in which only the root ever has final values.
bool reduces_along_tree(const Schedule& schedule, std::uint32_t channel, StepList& step_list) {
  if (schedule.collective() != Collective::reduce || schedule.ranks() <= 2) return false;
  for (std::uint32_t round = 0; round < schedule.rounds(schedule.root(), channel); ++round) {
    schedule.emit(schedule.root(), channel, round, step_list);
    if (std::ranges::count(step_list.steps(), StepKind::recv_reduce, &Step::kind) > 0) return true;
  }
  return false;
}

/// Adds up the cost of one segment from the steps of some nodes.
class SegmentFormula {
 public:
  /// With `counts`, block i has counts[i] times `block_bytes`.
  SegmentFormula(const Schedule& schedule, const NetworkModel& network, double block_bytes,
                 const SizeFactors& widths, std::span<const std::size_t> counts = {})
      : schedule_(schedule),
        network_(network),
        block_bytes_(block_bytes),
        widths_(widths),
        counts_(counts),
        rounds_(schedule.channels()) {}

  void add_node(Rank node_index) {
    const Rank first = node_index * network_.ranks_per_node;
    const Rank last = std::min(first + network_.ranks_per_node, schedule_.ranks());
    std::vector<double> processors(static_cast<std::size_t>(last - first));
    Traffic of_segment;
    double reduced_at_once = 0;
    for (std::uint32_t channel = 0; channel < schedule_.channels(); ++channel) {
      std::vector<SegmentCost>& costs = rounds_[channel];
      std::vector<Traffic> of_round;
      for (Rank rank = first; rank < last; ++rank) {
        of_round.resize(std::max<std::size_t>(of_round.size(), schedule_.rounds(rank, channel)));
        costs.resize(std::max(costs.size(), of_round.size()));
        each_round(rank, channel, [&](std::uint32_t round, const RoundWork& work) {
          processors[static_cast<std::size_t>(rank - first)] += work.processor_seconds(network_);
          of_segment.add_bytes(work.remote);
          reduced_at_once = std::max(reduced_at_once, work.reduced_at_once);
          of_round[round].add_bytes(work.remote);
          const double transfer = link_seconds(of_round[round]);
          const double on_link = work.remote.messages() > 0 ? network_.link.latency_s + transfer : 0;
          SegmentCost& cost = costs[round];
          cost.seconds = std::max({cost.seconds, work.seconds(network_), on_link});
          cost.busy = std::max({cost.busy, work.processor_seconds(network_), transfer});
        });
      }
    }
    // The segments in flight reach such an addition together, so a link of a single rank is idle meanwhile.
    const double idle =
        network_.rails * (last - first) == 1 ? reduced_at_once * network_.link.reduce_seconds_per_byte : 0;
    busy_ = std::max({busy_, link_seconds(of_segment) + idle, std::ranges::max(processors)});
  }

  /// See SegmentCost::busy.
  double busy() const { return busy_; }

  /// The time for a group of segments that start together, and so pass through each round together.
  double seconds(std::uint32_t segments) const {
    double slowest = 0;
    for (const std::vector<SegmentCost>& channel : rounds_) {
      double sum = 0;
      for (const SegmentCost& round : channel) sum += round.pipelined({0, segments, segments});
      slowest = std::max(slowest, sum);
    }
    return slowest;
  }

 private:
  double link_seconds(const Traffic& of_node) const {
    return network_.rails * of_node.transfer_seconds(network_.link);
  }

  /// Calls visit(round, work) for each round of a rank.
  template <class Visit>
  void each_round(Rank rank, std::uint32_t channel, const Visit& visit) {
    double width = widths_.contribution;
    const bool has_only_sums = widths_.sum != 1 && reduces_along_tree(schedule_, channel, step_list_);
    const std::uint32_t last = widths_.sum == 1 ? 0 : last_addition(schedule_, rank, channel, step_list_);
    for (std::uint32_t round = 0; round < schedule_.rounds(rank, channel); ++round) {
      schedule_.emit(rank, channel, round, step_list_);
      // In each round, a rank sends and receives the same kind of values: first contributions, then partial
      // sums, then results.
      const auto steps = step_list_.steps();
      const bool gets =
          std::ranges::any_of(steps, [](const Step& step) { return step.kind == StepKind::recv; });
      if (gets || round > last) width = 1;
      visit(round, work_of(rank, steps, block_bytes_ * (has_only_sums ? widths_.sum : width)));
      if (std::ranges::any_of(steps, receives_contribution)) width = widths_.sum;
    }
  }

  double units_in(Block blocks) const {
    if (counts_.empty()) return blocks.size();
    return static_cast<double>(
        std::accumulate(counts_.begin() + blocks.first, counts_.begin() + blocks.last, std::size_t{0}));
  }

  RoundWork work_of(Rank rank, std::span<const Step> steps, double block_bytes) const {
    RoundWork work;
    for (const Step& step : steps) {
      const double bytes = block_bytes * units_in(step.blocks);
      if (step.kind == StepKind::reduce_apart) {
        work.reduced += bytes * (schedule_.ranks() - 1);
        work.reduced_at_once += bytes * (schedule_.ranks() - 1);
        continue;
      }
      (network_.node_of(step.peer) == network_.node_of(rank) ? work.local : work.remote).add(step, bytes);
      if (step.kind == StepKind::recv_reduce) work.reduced += bytes;
    }
    return work;
  }

  const Schedule& schedule_;
  const NetworkModel& network_;
  double block_bytes_;
  SizeFactors widths_;
  std::span<const std::size_t> counts_;
  StepList step_list_;
  std::vector<std::vector<SegmentCost>> rounds_;  ///< for each channel and round, the largest of all nodes
  double busy_ = 0;
};

/// The nodes of ranks with the roles that the algorithms know: the root, one of a folded pair, an inner
/// vertex of a tree, and one that is not folded.
std::set<Rank> typical_nodes(const Schedule& schedule, const NetworkModel& network) {
  const Rank last = schedule.ranks() - 1;
  std::set<Rank> nodes;
  for (const Rank rank : {schedule.root(), Rank{0}, std::min(Rank{2}, last), last})
    nodes.insert(network.node_of(rank));
  return nodes;
}

}  // namespace

double SegmentCost::pipelined(const Segments& segments) const {
  const auto turns = static_cast<double>(base::ceil_div(segments.count, std::uint64_t{segments.in_flight}));
  return std::max(turns * seconds, static_cast<double>(segments.count) * busy);
}

double predict(const GeneratedSchedule& schedule, const NetworkModel& network, const Segments& segments,
               const SizeFactors& widths) {
  const double block_bytes = segments.bytes / schedule.blocks();
  SegmentFormula formula(schedule, network, block_bytes, widths);
  for (const Rank node_index : typical_nodes(schedule, network)) formula.add_node(node_index);
  // At each level of a binary tree, the blocks of two children pass one link, and they are added on the way
  // up.
  const LinkCost& link = network.link;
  const double level =
      link.latency_s * (1 + link.further_message / 2) +
      block_bytes * (2 * network.rails * link.seconds_per_byte + link.reduce_seconds_per_byte);
  const SegmentCost cost{std::max(formula.seconds(1), schedule.depth() * level), formula.busy()};
  // If the busiest node is not the same in all rounds, the first segments take longer than later ones, which
  // have spread over the rounds.
  const auto first = static_cast<std::uint32_t>(std::min<std::uint64_t>(segments.count, segments.in_flight));
  const double later = static_cast<double>(segments.count - first) * cost.busy;
  return std::max(cost.pipelined(segments), formula.seconds(first) + later);
}

double busiest_link(const GeneratedSchedule& schedule, Rank ranks_per_node, const SizeFactors& widths,
                    std::span<const std::size_t> counts) {
  // In this model, only bytes between nodes take time, and a whole buffer takes one second.
  const NetworkModel network{.link = {.seconds_per_byte = 1}, .ranks_per_node = ranks_per_node};
  std::set<Rank> nodes = typical_nodes(schedule, network);
  std::size_t units = schedule.blocks();
  if (!counts.empty()) {
    units = std::max<std::size_t>(1, std::accumulate(counts.begin(), counts.end(), std::size_t{0}));
    for (const auto block : {std::ranges::min_element(counts), std::ranges::max_element(counts)})
      nodes.insert(network.node_of(static_cast<Rank>(block - counts.begin())));
  }
  SegmentFormula formula(schedule, network, 1 / static_cast<double>(units), widths, counts);
  for (const Rank node_index : nodes) formula.add_node(node_index);
  return formula.busy();
}

}  // namespace tutti::schedule
