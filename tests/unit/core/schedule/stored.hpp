#pragma once

#include <cstdint>
#include <vector>

#include "schedule/schedule.hpp"

namespace tutti::schedule {

/// A schedule that is stored step by step, so that a test can change it.
class Stored final : public Schedule {
 public:
  using Round = std::vector<Step>;
  using Program = std::vector<std::vector<Round>>;  ///< [channel][round]

  explicit Stored(const Schedule& original)
      : collective_(original.collective()),
        root_(original.root()),
        blocks_(original.blocks()),
        channels_(original.channels()) {
    StepList step_list;
    for (Rank rank = 0; rank < original.ranks(); ++rank) {
      auto& program = programs.emplace_back(channels_);
      for (std::uint32_t channel = 0; channel < channels_; ++channel) {
        for (std::uint32_t round = 0; round < original.rounds(rank, channel); ++round) {
          original.emit(rank, channel, round, step_list);
          program[channel].emplace_back(step_list.steps().begin(), step_list.steps().end());
        }
      }
    }
  }

  Collective collective() const override { return collective_; }

  Rank ranks() const override { return static_cast<Rank>(programs.size()); }

  Rank root() const override { return root_; }

  std::uint32_t blocks() const override { return blocks_; }

  std::uint32_t channels() const override { return channels_; }

  std::uint32_t rounds(Rank rank, std::uint32_t channel) const override {
    return static_cast<std::uint32_t>(programs[static_cast<std::size_t>(rank)][channel].size());
  }

  void emit(Rank rank, std::uint32_t channel, std::uint32_t round, StepList& step_list) const override {
    step_list.begin(channel);
    for (const Step& step : programs[static_cast<std::size_t>(rank)][channel][round])
      step_list.add(step.kind, step.peer, step.blocks, step.joined);
  }

  std::vector<Program> programs;  ///< one for each rank

 private:
  Collective collective_;
  Rank root_;
  std::uint32_t blocks_;
  std::uint32_t channels_;
};

}  // namespace tutti::schedule
