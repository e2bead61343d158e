#include "schedule/explain.hpp"

#include <fmt/format.h>

#include <fstream>
#include <iterator>
#include <string>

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

TEST_CASE("docs/guides/allreduce.md shows the steps of every algorithm") {
  std::ifstream file(source_path("docs/guides/allreduce.md"));
  const std::string page(std::istreambuf_iterator<char>(file), {});
  for (const Algorithm& algorithm : algorithms()) {
    const std::string options =
        fmt::format("--collective {} --algorithm {}\n", name_of(algorithm.collective), algorithm.name);
    INFO(options);
    CHECK(page.find(options) != std::string::npos);
  }
}

TEST_CASE("the summary contains the proved properties") {
  const GeneratedSchedule ring(*find(Collective::allreduce, "ring"), 4);
  CHECK_THAT(summary_of(ring), ContainsSubstring("6 rounds") && ContainsSubstring("1.5 of the buffer") &&
                                   ContainsSubstring("not in canonical order"));
  const GeneratedSchedule doubling(*find(Collective::allreduce, "recursive_doubling"), 4);
  CHECK_THAT(summary_of(doubling), ContainsSubstring("canonical order"));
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
