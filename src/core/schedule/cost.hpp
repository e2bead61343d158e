#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "schedule/schedule.hpp"

namespace tutti::schedule {

/// The cost of messages and reductions: the constants of the alpha-beta-gamma model.
struct LinkCost {
  double latency_s = 0;                ///< alpha: seconds for a message of zero bytes
  double seconds_per_byte = 0;         ///< beta: seconds for each further byte of a message
  double reduce_seconds_per_byte = 0;  ///< gamma: seconds to reduce one byte
  /// Time of each further message that a rank sends in the same round, as a part of `latency_s`. It is
  /// processor time only, since these messages overlap on the network.
  double further_message = 0.3;
};

/// Bytes sent for each byte of the buffer. Above 1 where values are sent in the accumulator type: partial
/// sums of half types are sent as fp32.
struct SizeFactors {
  double contribution = 1;  ///< for contributions to which nothing was added yet
  double sum = 1;           ///< for partial sums
};

/// The links between the ranks of a schedule. Consecutive ranks form a node, and share its link to the other
/// nodes. That link carries bytes in both directions at once; the switch behind it is no limit.
struct NetworkModel {
  LinkCost link;        ///< between nodes; its gamma holds for all reductions
  LinkCost local = {};  ///< between the ranks of a node
  Rank ranks_per_node = 1;
  /// For predict(): the number of identical schedules that share each link, on processors of their own.
  std::uint32_t rails = 1;

  Rank node_of(Rank rank) const { return rank / ranks_per_node; }
};

/// A buffer in equal segments. The schedule is executed once for each of them.
struct Segments {
  double bytes = 0;  ///< of one segment
  std::uint64_t count = 1;
  std::uint32_t in_flight = 1;  ///< max segments that a rank executes at the same time
};

/// What one segment costs if no other is in flight.
struct SegmentCost {
  double seconds = 0;  ///< until all ranks have finished it
  double busy = 0;     ///< seconds for which it occupies the busiest link or processor

  /// The seconds of all segments. Either their number in flight is the limit, or that link or processor.
  double pipelined(const Segments& segments) const;
};

/// Predicts the seconds of a schedule by a formula. Each round costs a latency, the larger of sent and
/// received bytes, and the reduced bytes. Further messages of a round cost a part of a latency. It reads only
/// the steps of a few nodes, and takes the slowest of them in each round. So it is fast at any rank count,
/// and all ranks get the same result. Simulator executes the same model message by message.
double predict(const GeneratedSchedule& schedule, const NetworkModel& network, const Segments& segments,
               const SizeFactors& widths = {});

/// Returns the bytes that the busiest link between nodes carries in its busier direction, as a multiple of
/// the buffer. `counts` has the size of each rank's block if they differ. Like predict(), it reads only the
/// steps of a few nodes.
double busiest_link(const GeneratedSchedule& schedule, Rank ranks_per_node, const SizeFactors& widths = {},
                    std::span<const std::size_t> counts = {});

}  // namespace tutti::schedule
