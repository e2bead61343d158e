#include "unit/core/schedule/executor.hpp"

#include <fmt/format.h>

#include <cmath>
#include <cstring>
#include <limits>
#include <map>
#include <utility>

#include "base/random.hpp"

namespace tutti::schedule {
namespace {

struct Number {
  double exact = std::numeric_limits<double>::quiet_NaN();
  float inexact = std::numeric_limits<float>::quiet_NaN();
};

Number contribution_of(Rank rank, std::uint32_t block) {
  base::Random random(static_cast<std::uint64_t>(rank) + 17, block);
  return {std::ldexp(1.0, 5 * rank), static_cast<float>(random.normal())};
}

Number sum(const Number& a, const Number& b) {
  return {a.exact + b.exact, a.inexact + b.inexact};
}

struct Message {
  Rank rank;
  Step step;
  std::vector<Number> payload;  ///< data of a send
  bool done = false;
};

struct ChannelState {
  std::size_t round = 0;
  bool posted = false;
  std::vector<Step> steps;
  std::vector<Message> messages;
};

class Machine {
 public:
  explicit Machine(const Schedule& schedule)
      : schedule_(schedule), states_(static_cast<std::size_t>(schedule.ranks()) * schedule.channels()) {
    for (Rank rank = 0; rank < schedule.ranks(); ++rank) {
      memory_.emplace_back(schedule.blocks());
      for (std::uint32_t block = 0; block < schedule.blocks(); ++block) {
        if (has_at_start(rank, block)) memory_.back()[block] = contribution_of(rank, block);
      }
    }
    input_ = memory_;
  }

  Outcome run() {
    Outcome outcome;
    while (outcome.failure.empty()) {
      bool moved = false;
      bool busy = false;
      for (std::size_t index = 0; index < states_.size(); ++index) moved = step(index, busy) || moved;
      if (!busy) break;
      if (!failure_.empty()) outcome.failure = failure_;
      if (!moved) outcome.failure = "deadlock";
    }
    if (outcome.failure.empty()) judge(outcome);
    return outcome;
  }

 private:
  bool has_at_start(Rank rank, std::uint32_t block) const {
    if (schedule_.collective() == Collective::broadcast) return rank == schedule_.root();
    return schedule_.collective() != Collective::allgather || std::cmp_equal(block, rank);
  }

  /// The rank whose block for `rank` ends as this block of an alltoall.
  Rank sender(Rank rank, std::uint32_t block) const {
    const Rank sender = rank - static_cast<Rank>(block);
    return sender < 0 ? sender + schedule_.ranks() : sender;
  }

  bool must_hold(Rank rank, std::uint32_t block) const {
    if (schedule_.collective() == Collective::reduce) return rank == schedule_.root();
    return schedule_.collective() != Collective::reduce_scatter || std::cmp_equal(block, rank);
  }

  /// Advances one channel: posts messages, matches them, or ends the round. Returns whether
  /// anything happened.
  bool step(std::size_t index, bool& busy) {
    ChannelState& state = states_[index];
    const auto rank = static_cast<Rank>(index / schedule_.channels());
    const auto channel = static_cast<std::uint32_t>(index % schedule_.channels());
    if (state.round >= schedule_.rounds(rank, channel)) return false;
    busy = true;
    if (!state.posted) {
      post(state, rank, channel);
      return true;
    }
    bool moved = false;
    bool open = false;
    for (Message& message : state.messages) {
      if (!message.done && message.step.kind != StepKind::send) moved = pair(message, channel) || moved;
      open = open || !message.done;
    }
    if (open) return moved;
    finish(state, rank);
    return true;
  }

  void post(ChannelState& state, Rank rank, std::uint32_t channel) {
    StepList step_list;
    schedule_.emit(rank, channel, static_cast<std::uint32_t>(state.round), step_list);
    state.steps.assign(step_list.steps().begin(), step_list.steps().end());
    state.messages.clear();
    for (const Step& step : state.steps) {
      if (step.kind == StepKind::reduce_apart) continue;
      Message message{rank, step, {}, false};
      if (step.kind == StepKind::send) {
        const auto& mine = memory_[static_cast<std::size_t>(rank)];
        for (std::uint32_t b = step.blocks.first; b < step.blocks.last; ++b)
          message.payload.push_back(mine.at(b));
      }
      state.messages.push_back(std::move(message));
    }
    state.posted = true;
  }

  /// Matches a receive with the first open send of the same pair of ranks. Only the first open
  /// receive may take it.
  bool pair(Message& receive, std::uint32_t channel) {
    if (receive.step.peer < 0 || receive.step.peer >= schedule_.ranks()) return false;
    for (const Message& earlier :
         states_[static_cast<std::size_t>(receive.rank) * schedule_.channels() + channel].messages) {
      if (&earlier == &receive) break;
      if (!earlier.done && earlier.step.kind != StepKind::send && earlier.step.peer == receive.step.peer)
        return false;
    }
    ChannelState& from =
        states_[static_cast<std::size_t>(receive.step.peer) * schedule_.channels() + channel];
    if (!from.posted) return false;
    for (Message& send : from.messages) {
      if (send.done || send.step.kind != StepKind::send || send.step.peer != receive.rank) continue;
      if (send.step.blocks.size() != receive.step.blocks.size()) {
        failure_ = "sizes differ";
        return false;
      }
      receive.payload = send.payload;
      receive.done = send.done = true;
      return true;
    }
    return false;
  }

  void finish(ChannelState& state, Rank rank) {
    auto& mine = memory_[static_cast<std::size_t>(rank)];
    auto& apart = apart_[rank];
    for (const Message& message : state.messages) {
      if (message.step.kind == StepKind::send) continue;
      for (std::uint32_t i = 0; i < message.payload.size(); ++i) {
        const std::uint32_t block = message.step.blocks.first + i;
        if (message.step.kind == StepKind::recv) mine[block] = message.payload[i];
        if (message.step.kind == StepKind::recv_reduce) mine[block] = sum(mine[block], message.payload[i]);
        if (message.step.kind == StepKind::recv_apart) apart[{message.step.peer, block}] = message.payload[i];
      }
    }
    for (const Step& step : state.steps) {
      if (step.kind != StepKind::reduce_apart) continue;
      for (std::uint32_t block = step.blocks.first; block < step.blocks.last; ++block)
        mine[block] = sum_of_contributions(rank, block);
    }
    ++state.round;
    state.posted = false;
  }

  /// Adds in canonical order, independently of the library: pairs until a power of two is left, then halves.
  Number sum_of_contributions(Rank rank, std::uint32_t block) {
    std::vector<Number> values;
    for (Rank r = 0; r < schedule_.ranks(); ++r) {
      values.push_back(r == rank ? memory_[static_cast<std::size_t>(rank)][block] : apart_[rank][{r, block}]);
    }
    std::size_t power = 1;
    while (power * 2 <= values.size()) power *= 2;
    const std::size_t pairs = values.size() - power;
    std::vector<Number> level;
    for (std::size_t i = 0; i < pairs; ++i) level.push_back(sum(values[2 * i], values[2 * i + 1]));
    for (std::size_t i = 2 * pairs; i < values.size(); ++i) level.push_back(values[i]);
    while (level.size() > 1) {
      for (std::size_t i = 0; i < level.size() / 2; ++i) level[i] = sum(level[2 * i], level[2 * i + 1]);
      level.resize(level.size() / 2);
    }
    return level[0];
  }

  double wanted(Rank rank, std::uint32_t block) const {
    if (schedule_.collective() == Collective::alltoall)
      return contribution_of(sender(rank, block), block).exact;
    if (schedule_.collective() == Collective::broadcast)
      return contribution_of(schedule_.root(), block).exact;
    if (schedule_.collective() == Collective::allgather)
      return contribution_of(static_cast<Rank>(block), block).exact;
    double all = 0;
    for (Rank other = 0; other < schedule_.ranks(); ++other) all += contribution_of(other, block).exact;
    return all;
  }

  void judge(Outcome& outcome) const {
    outcome.values_right = outcome.ranks_agree = true;
    for (std::uint32_t block = 0; block < schedule_.blocks(); ++block) {
      const float* first = nullptr;
      for (Rank rank = 0; rank < schedule_.ranks(); ++rank) {
        if (!must_hold(rank, block)) continue;
        const Number& found = memory_[static_cast<std::size_t>(rank)][block];
        if (!(found.exact == wanted(rank, block))) outcome.values_right = false;
        // In an alltoall, each rank gets other values.
        if (first == nullptr || schedule_.collective() == Collective::alltoall) first = &found.inexact;
        if (std::memcmp(first, &found.inexact, sizeof *first) != 0) outcome.ranks_agree = false;
        outcome.inexact.push_back(found.inexact);
      }
    }
  }

  const Schedule& schedule_;
  std::vector<std::vector<Number>> memory_;
  std::vector<std::vector<Number>> input_;
  std::map<Rank, std::map<std::pair<Rank, std::uint32_t>, Number>> apart_;
  std::vector<ChannelState> states_;
  std::string failure_;
};

}  // namespace

Outcome execute(const Schedule& schedule) {
  return Machine(schedule).run();
}

}  // namespace tutti::schedule
