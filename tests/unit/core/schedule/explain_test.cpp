#include "schedule/explain.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cstdlib>
#include <fstream>
#include <sstream>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/paths.hpp"

using namespace tutti;
using namespace tutti::schedule;

namespace {

std::string worked_table(const std::string& file, const std::string& marker) {
  std::ifstream stream(source_path("src/core/schedule/algorithms/" + file));
  std::string table;
  std::string line;
  bool inside = false;
  while (std::getline(stream, line)) {
    if (line.starts_with("// " + marker)) {
      inside = true;
      continue;
    }
    if (!inside) continue;
    if (!line.starts_with("//   ")) break;
    table += line.substr(5) + "\n";
  }
  return table;
}

/// The vertical positions at which an arrow begins and ends.
struct Arrow {
  int y1 = 0;
  int y2 = 0;
};

int number_after(const std::string& key, const std::string& line) {
  return std::stoi(line.substr(line.find(key) + key.size()));
}

/// The arrows of the messages in the drawing of a schedule.
std::vector<Arrow> arrows_of(const Schedule& schedule) {
  std::istringstream svg(draw_svg(schedule, "title"));
  std::vector<Arrow> arrows;
  for (std::string line; std::getline(svg, line);) {
    if (line.find("class='message'") != std::string::npos)
      arrows.push_back({number_after("y1='", line), number_after("y2='", line)});
  }
  arrows.erase(arrows.begin(), arrows.begin() + 3);  // the legend
  return arrows;
}

/// The extent of a label, with characters that are 6 pixels wide on average, and 11 pixels high.
struct Label {
  int left = 0;
  int right = 0;
  int baseline = 0;

  bool overlaps(const Label& other) const {
    return left < other.right && other.left < right && std::abs(baseline - other.baseline) < 11;
  }
};

std::vector<Label> labels_of(const Schedule& schedule) {
  std::istringstream svg(draw_svg(schedule, "title"));
  std::vector<Label> labels;
  for (std::string line; std::getline(svg, line);) {
    if (line.find("class='label'") == std::string::npos) continue;
    const int width = 6 * static_cast<int>(line.rfind('<') - line.find('>') - 1);
    const int left = number_after("x='", line) - (line.find("'end'") == std::string::npos ? 0 : width);
    labels.push_back({left, left + width, number_after("y='", line)});
  }
  return labels;
}

}  // namespace

TEST_CASE("the example in the file of each algorithm equals the output of explain") {
  const struct {
    const char* file;
    Collective collective;
    const char* name;
    Rank ranks;
  } examples[] = {
      {"ring.cpp", Collective::allreduce, "ring", 3},
      {"recursive_doubling.cpp", Collective::allreduce, "recursive_doubling", 5},
      {"halving_doubling.cpp", Collective::allreduce, "halving_doubling", 5},
      {"double_tree.cpp", Collective::allreduce, "double_tree", 5},
      {"direct.cpp", Collective::allreduce, "direct", 3},
      {"one_shot.cpp", Collective::allreduce, "one_shot", 3},
      {"bruck.cpp", Collective::allgather, "bruck", 5},
      {"alltoall.cpp", Collective::alltoall, "bruck", 5},
      {"broadcast.cpp", Collective::broadcast, "binomial", 6},
      {"binomial_reduce.cpp", Collective::reduce, "binomial", 6},
  };

  for (const auto& example : examples) {
    const Rank root = example.collective == Collective::reduce ? 3 : 0;
    const GeneratedSchedule schedule(*find(example.collective, example.name), example.ranks, root);
    std::string expected = explain(schedule);
    // An empty line would end the table in the comment.
    for (std::size_t at; (at = expected.find("\n\n")) != std::string::npos;) expected.erase(at, 1);
    INFO(example.file << " should hold:\n" << expected);
    CHECK(worked_table(example.file, "Worked out") == expected);
  }
}

TEST_CASE("docs/guides/allreduce.md names every algorithm in the row of its collective") {
  for (const Algorithm& algorithm : algorithms()) {
    // The algorithms of allreduce have a row each. Those of another collective share one.
    const bool has_own_row = algorithm.collective == Collective::allreduce;
    const std::string row =
        fmt::format("| `{}` |", has_own_row ? algorithm.name : name_of(algorithm.collective));
    std::ifstream page(source_path("docs/guides/allreduce.md"));
    bool is_named = false;
    for (std::string line; !is_named && std::getline(page, line);)
      is_named = line.starts_with(row) && line.find(fmt::format("`{}`", algorithm.name)) != std::string::npos;
    CAPTURE(row, algorithm.name);
    CHECK(is_named);
  }
}

TEST_CASE("the summary contains the proved properties") {
  const GeneratedSchedule ring(*find(Collective::allreduce, "ring"), 4);
  CHECK_THAT(summary_of(ring), ContainsSubstring("6 rounds") && ContainsSubstring("1.5 of the buffer") &&
                                   ContainsSubstring("not in canonical order"));
  const GeneratedSchedule doubling(*find(Collective::allreduce, "recursive_doubling"), 4);
  CHECK_THAT(summary_of(doubling), ContainsSubstring("canonical order"));
}

TEST_CASE("the rounds in the summary of a tree grow with its depth") {
  const Algorithm& tree = *find(Collective::allreduce, "double_tree");
  CHECK(summary_of(GeneratedSchedule(tree, 8)).starts_with("6 rounds"));
  CHECK(summary_of(GeneratedSchedule(tree, 256)).starts_with("16 rounds"));
}

TEST_CASE("explain can print a single rank, and the drawing contains every message") {
  const GeneratedSchedule schedule(*find(Collective::allreduce, "direct"), 4);
  CHECK(explain(schedule, 2).find("rank 1") == std::string::npos);
  const std::string svg = draw_svg(schedule, "allreduce direct");
  std::size_t arrows = 0;
  for (std::size_t at = svg.find("class='message'"); at != std::string::npos;
       at = svg.find("class='message'", at + 1))
    ++arrows;
  CHECK(arrows == 24 + 3);  // the legend has 3 arrows
  CHECK_THAT(svg, ContainsSubstring("allreduce direct") && ContainsSubstring("rank 3") &&
                      ContainsSubstring("</svg>"));
}

TEST_CASE("no arrow of a drawing points backward in time") {
  for (const Algorithm& algorithm : algorithms()) {
    for (Rank ranks = 1; ranks <= 17; ++ranks) {
      CAPTURE(name_of(algorithm.collective), algorithm.name, ranks);
      const std::vector<Arrow> arrows = arrows_of(GeneratedSchedule(algorithm, ranks));
      CHECK(arrows.empty() == (ranks == 1));
      CHECK(std::ranges::all_of(arrows, [](const Arrow& arrow) { return arrow.y1 < arrow.y2; }));
    }
  }
}

TEST_CASE("no label of a drawing covers another, and every arrow of a ring or tree has one") {
  for (const Algorithm& algorithm : algorithms()) {
    for (Rank ranks = 2; ranks <= 9; ++ranks) {
      CAPTURE(name_of(algorithm.collective), algorithm.name, ranks);
      const GeneratedSchedule schedule(algorithm, ranks);
      const std::vector<Label> labels = labels_of(schedule);
      CHECK(std::ranges::all_of(labels, [&](const Label& label) {
        return std::ranges::count_if(labels, [&](const Label& other) { return label.overlaps(other); }) == 1;
      }));
      if (algorithm.name == "ring" || algorithm.name == "double_tree")
        CHECK(labels.size() == arrows_of(schedule).size());
    }
  }
}

TEST_CASE("in the drawing of a tree, a rank passes on a sum only after it has received the parts") {
  // In the first tree of four ranks, ranks 1 and 3 send to rank 2, which sends to rank 0. The arrows are
  // sorted by sender and receiver: 0 to 2, 1 to 2, 2 to 0, 2 to 1, 2 to 3, and 3 to 2.
  const auto arrows = arrows_of(GeneratedSchedule(*find(Collective::allreduce, "double_tree"), 4));
  REQUIRE(arrows.size() == 12);
  CHECK(std::max(arrows[1].y2, arrows[5].y2) < arrows[2].y1);
  CHECK(arrows[2].y2 < arrows[0].y1);
  CHECK(arrows[0].y2 < std::min(arrows[3].y1, arrows[4].y1));
}
