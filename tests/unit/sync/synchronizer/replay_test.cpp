#include "synchronizer/replay.hpp"

#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::synchronizer;

TEST_CASE("a journal contains the participants and contributions of each round, and which were late") {
  synchronizer::Round round{
      .number = 3, .participants = {1, 0, 0}, .reports = std::vector<synchronizer::RankReport>(3)};
  round.reports[0].contribution = {.version = 1, .batch = 7};  // computed with older parameters
  round.reports[1].contribution = {.version = 2, .batch = 8};  // still computing for this round
  round.reports[2].contribution = {.version = 0, .batch = 5};  // still computing for an older round
  const std::string line = journal_line(round);
  const Replay replay("{\"event\":\"other\"}\n" + line + "\n{\"event\":\"ro", 3);
  CHECK(replay.participants(3) == std::vector<std::uint8_t>{1, 0, 0});
  CHECK(replay.participants(4).empty());
  CHECK(replay.contribution(0, 1)->batch == 7);
  CHECK(replay.contribution(0, 1)->in_time);
  CHECK(replay.contribution(1, 2)->batch == 8);
  CHECK_FALSE(replay.contribution(1, 2)->in_time);
  CHECK_FALSE(replay.contribution(2, 0));
  CHECK_THROWS_WITH(Replay(line + "\n", 4), ContainsSubstring("line 1") && ContainsSubstring("4 ranks"));
  CHECK_THROWS_AS(Replay("nonsense\n", 3), InvalidArgument);
  CHECK_THROWS_WITH(Replay("", 3), ContainsSubstring("no rounds"));
}

TEST_CASE("a replay that begins at another step than the recorded run is told where that one began") {
  const synchronizer::Round round{
      .number = 1, .participants = {1}, .reports = std::vector<synchronizer::RankReport>(1)};
  const auto header = [](std::size_t step) { return journal_header(step, "async", ""); };
  const std::string rounds = "\n" + journal_line(round) + "\n";
  const std::string lines = journal_line(header(0)) + rounds + journal_line(header(40)) + rounds;
  CHECK(Replay(lines, 1, header(40)).last_round() == 1);
  CHECK_THROWS_WITH(
      Replay(lines, 1, header(25)),
      ContainsSubstring("begins after step 25, but the recorded run began after step 0 and after step 40"));
  CHECK_THROWS_WITH(Replay(journal_line(header(0)) + "\n", 1, header(0)), ContainsSubstring("no rounds"));
}

TEST_CASE("a contribution that was used stays so in the replay, whatever its rank did later") {
  synchronizer::Round round{
      .number = 5, .participants = {1, 0}, .reports = std::vector<synchronizer::RankReport>(2)};
  round.reports[0].contribution = {.version = 7,
                                   .batch = 7};  // in the background, this counts steps instead of rounds
  std::string lines = journal_line(round) + "\n";
  round.number = 6;
  round.participants = {0, 1};
  lines += journal_line(round) + "\n";
  const Replay replay(lines, 2);
  REQUIRE(replay.contribution(0, 7));
  CHECK(replay.contribution(0, 7)->round == 5);
  CHECK(replay.contribution(0, 7)->in_time);
  CHECK(replay.last_round() == 6);
  CHECK(replay.count_contributions(1) == 2);
  CHECK(replay.count_contributions(6) == 1);
}

TEST_CASE("a journal that lacks a round is refused, since its replay would wait for it") {
  synchronizer::Round round{
      .number = 1, .participants = {1}, .reports = std::vector<synchronizer::RankReport>(1)};
  std::string lines = journal_line(round) + "\n";
  round.number = 3;
  lines += journal_line(round) + "\n";
  CHECK_THROWS_WITH(Replay(lines, 1), ContainsSubstring("the line of round 2 is missing"));
}

TEST_CASE("in a journal of several runs, the one with the same first step and options is replayed") {
  const auto rounds = [](std::uint64_t last) {
    std::string lines;
    for (std::uint64_t number = 1; number <= last; ++number) {
      const synchronizer::Round round{
          .number = number, .participants = {1}, .reports = std::vector<synchronizer::RankReport>(1)};
      lines += journal_line(round) + "\n";
    }
    return lines;
  };
  const auto header = [](std::size_t step, const char* method = "async") {
    return journal_header(step, method, "");
  };
  const std::string journal =
      journal_line(header(0)) + "\n" + rounds(3) + journal_line(header(30)) + "\n" + rounds(2);
  CHECK(Replay(journal, 1, header(0)).last_round() == 3);
  CHECK(Replay(journal, 1, header(30)).last_round() == 2);
  CHECK_THROWS_WITH(Replay(journal, 1, header(29)), ContainsSubstring("after step 29"));
  CHECK_THROWS_WITH(Replay(journal, 1, header(0, "backup")),
                    ContainsSubstring("method 'async'") && ContainsSubstring("'backup'"));
  CHECK_THROWS_WITH(Replay("{\"event\":\"begin\",\"step\":0,\"format\":9}\n", 1),
                    ContainsSubstring("newer release") && ContainsSubstring("version 9"));
}

TEST_CASE("a recorded plan keeps the defaults of the release that has recorded it") {
  const JournalHeader header = journal_header(0, "auto", "");
  const std::string plan = "local:period=4+int8";
  const auto replayed_plan = [&](const std::string& resolved) {
    const std::string journal = journal_line(header) + "\n" + plan_journal_line(0, plan, resolved) + "\n";
    return Replay(journal, 2, header, true).plan(0).value();
  };
  CHECK(replayed_plan(Setting::from_text(plan).resolved(2).text()) == plan);
  const std::string with_other_defaults = "local:period=4:delay=1+int8:block=64";
  CHECK(replayed_plan(Setting::from_text(with_other_defaults).resolved(2).text()) == with_other_defaults);
}
