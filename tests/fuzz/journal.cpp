// Gives a replay journals with any content. A journal must either be refused by InvalidArgument, or have
// consecutive rounds with an entry for each rank, and contributions to these rounds only.
#include <optional>
#include <string>
#include <vector>

#include "driver.hpp"
#include "synchronizer/replay.hpp"
#include "tutti/error.hpp"

namespace tutti::fuzz {
namespace {

constexpr Rank ranks = 2;

synchronizer::JournalHeader header(std::size_t step) {
  return {.step = step, .options = {{"--sync", "async"}}};
}

Step round(std::uint64_t number, const std::vector<std::uint8_t>& participants) {
  synchronizer::Round made;
  made.number = number;
  made.participants = participants;
  made.reports.resize(participants.size());
  for (auto& report : made.reports) report.contribution.version = number - 1;
  return {0, synchronizer::journal_line(made)};
}

}  // namespace

// The setting is the step at which the run begins, and each step of the input is a line.
std::vector<Input> examples() {
  const std::vector<Step> lines{{0, synchronizer::journal_line(header(0))},
                                round(1, {1, 1}),
                                round(2, {0, 1}),
                                {0, synchronizer::journal_line(1, {1, 3}, 4)},
                                {0, synchronizer::journal_line(header(1))},
                                round(3, {1, 0})};
  return {{0, lines}, {1, lines}};
}

void run(const Input& input) {
  std::string text;
  for (const Step& line : input.steps) text += line.bytes + '\n';
  std::optional<synchronizer::Replay> replay;
  try {
    replay.emplace(text, ranks, header(input.setting % 2));
  } catch (const InvalidArgument&) {
    return;
  }
  std::uint64_t rounds = 0;
  for (; !replay->participants(replay->last_round() - rounds).empty(); ++rounds)
    check(std::ssize(replay->participants(replay->last_round() - rounds)) == ranks, "a round has all ranks");
  check(rounds > 0 && replay->count_contributions(0) <= rounds * ranks, "no round is missing");
  for (Rank rank = 0; rank < ranks; ++rank) {
    for (std::uint64_t number = 0; number < 4; ++number) {
      const auto made = replay->contribution(rank, number);
      check(!made || replay->last_round() - made->round < rounds, "a contribution belongs to a round");
      check(replay->merged_rounds(rank, 0, number) <= text.size(), "only listed merges are counted");
      replay->last_step_of(rank, number);
    }
  }
}

}  // namespace tutti::fuzz
