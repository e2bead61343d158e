#include "tools/progress.hpp"

#include <string>
#include <vector>

#include "base/transfer_report.hpp"
#include "support/catch.hpp"

using namespace tutti;
using namespace tutti::tools;

namespace {

struct FakeClock final : base::Clock {
  Seconds now() const override { return time; }

  Seconds time{1000};
};

struct FakeDisplay final : Display {
  void write(std::string_view text) override { writes.emplace_back(text); }

  std::size_t columns() const override {
    ++looks;
    return width;
  }

  std::vector<std::string> writes;
  std::size_t width = 0;
  mutable std::size_t looks = 0;
};

/// A training of `all` steps.
struct Run {
  Run(std::size_t columns, std::uint64_t first, std::uint64_t steps) : done(first), all(steps) {
    display.width = columns;
  }

  void take_steps(std::uint64_t count, double seconds_each) {
    for (std::uint64_t i = 0; i < count; ++i) {
      clock.time += Seconds(seconds_each);
      meter.update(++done, all);
    }
  }

  const std::string& last() const { return display.writes.back(); }

  FakeClock clock;
  FakeDisplay display;
  ProgressMeter meter{clock, display, "", "steps"};
  std::uint64_t done;
  std::uint64_t all;
};

}  // namespace

TEST_CASE("a terminal gets a bar with the time to go") {
  Run run(80, 0, 400);
  run.take_steps(1, 100);  // the start is not part of the estimate
  CHECK_THAT(run.last(), !ContainsSubstring("to go"));
  run.take_steps(99, 1);
  CHECK(run.last() == "\r[#########.............................]  25 %  100/400 steps  5 min 0 s to go  ");
}

TEST_CASE("the bar fills exactly one line of any width, and keeps the time to go longest") {
  Run run(200, 0, 100'000);
  run.take_steps(10, 1);
  for (run.display.width = 200; run.display.width > 0; --run.display.width) {
    run.take_steps(1, 1);
    INFO(run.last());
    CHECK(run.last().size() == 1 + run.display.width);
    CHECK((run.last().find("1 d 4 h to go") != std::string::npos) == (run.display.width >= 20));
  }
}

TEST_CASE("the bar and the lines of a log show the latest reading") {
  for (const std::size_t columns : {0U, 60U, 80U}) {
    Run run(columns, 0, 400);
    run.meter.update(1, 400, {"loss", 2});
    run.clock.time += Seconds(40);
    run.meter.update(100, 400, {"loss", 0.25});
    CHECK_THAT(run.last(), ContainsSubstring(" loss 0.2500") && ContainsSubstring(" to go"));
    if (columns > 0) CHECK(run.last().size() == 1 + columns);
  }
}

TEST_CASE("short steps do not look at the terminal more than five times in a second") {
  Run run(80, 0, 1'000'000);
  run.take_steps(100'000, 1e-4);
  CHECK(run.display.looks <= 51);
  CHECK(run.display.writes.size() >= 49);
}

TEST_CASE("lines appear above the bar, and nothing of it stays at the end") {
  FakeClock clock;
  FakeDisplay display;
  display.width = 10;
  {
    ProgressMeter meter(clock, display, "# ", "");
    meter.print("first");
    meter.update(1, 2);
    meter.print("second");
  }
  CHECK(display.writes ==
        std::vector<std::string>{"first\n", "\r 50 %     ", "\r\033[Ksecond\n 50 %     ", "\r\033[K"});
}

TEST_CASE("a job in the background leaves the line of the shell alone") {
  Run run(80, 0, 100);
  run.take_steps(1, 1);
  run.display.width = 0;
  run.meter.print("epoch");
  run.take_steps(1, 1);
  run.meter.reset();
  CHECK(run.display.writes.size() == 2);
  CHECK(run.last() == "epoch\n");
}

TEST_CASE("a log gets plain lines at a calm rate") {
  Run run(0, 0, 86'400);
  run.take_steps(30, 1);
  CHECK(run.display.writes.empty());
  run.take_steps(1, 1);
  CHECK(run.display.writes == std::vector<std::string>{"progress 0 %, 31 of 86400 steps, 1 d 0 h to go\n"});
  run.take_steps(3600 - 31, 1);
  const std::size_t first_hour = run.display.writes.size();
  CHECK(first_hour < 30);
  run.take_steps(3600, 1);
  CHECK(run.display.writes.size() == first_hour + 12);
  run.meter.print("epoch");
  run.meter.reset();
  for (const std::string& text : run.display.writes) CHECK(text.find_first_of("\r\033\n") == text.size() - 1);
}

TEST_CASE("the estimate counts only the steps since the run was resumed") {
  Run run(80, 900, 1000);
  run.take_steps(50, 1);
  CHECK_THAT(run.last(), ContainsSubstring(" 95 %") && ContainsSubstring(" 50 s to go"));
}

TEST_CASE("the estimate includes the pauses between epochs") {
  Run run(80, 0, 20 * 60);
  for (int epoch = 0; epoch < 10; ++epoch) {
    run.take_steps(1, 61);
    run.take_steps(59, 1);
  }
  // The right answer is 20 minutes, and the steps alone take 10.
  CHECK_THAT(run.last(), Catch::Matchers::Matches(R"(\s.* (1[7-9]|2[0-3]) min .*)"));
}

TEST_CASE("the estimate follows a change of speed") {
  Run run(80, 0, 410);
  run.take_steps(100, 2);
  SECTION("gradually") {
    run.take_steps(300, 1);
  }
  SECTION("at once after a reset, as when ranks join") {
    run.clock.time += Seconds(300);
    run.meter.reset();
    run.done = 397;
    run.take_steps(3, 1);
  }
  SECTION("at once if the run goes back to a checkpoint") {
    run.done = 50;
    run.all = 63;
    run.take_steps(3, 1);
  }
  CHECK_THAT(run.last(), ContainsSubstring(" 10 s to go"));
}

TEST_CASE("durations are rounded up to two units") {
  CHECK(base::duration_text(Seconds(0.1)) == "1 s");
  CHECK(base::duration_text(Seconds(59.5)) == "1 min 0 s");
  CHECK(base::duration_text(Seconds(3599)) == "59 min 59 s");
  CHECK(base::duration_text(Seconds(3601)) == "1 h 1 min");
  CHECK(base::duration_text(Seconds(86'399)) == "1 d 0 h");
  CHECK(base::duration_text(Seconds(4e7)) == "463 d 0 h");
}
