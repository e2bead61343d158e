// Gives the trainer data files with any content. A file must either be read with valid samples, or be refused
// by an exception of tutti.
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "data/dataset.hpp"
#include "driver.hpp"

namespace tutti::fuzz {
namespace {

void check_part(const data::Dataset& part) {
  check(part.samples() > 0 && part.x.size() == part.samples() * part.features, "whole samples");
  check(std::ranges::all_of(part.x, [](float x) { return std::isfinite(x); }), "finite features");
  check((part.classes == 0 ? part.targets.size() : part.labels.size()) == part.samples(),
        "a label for each sample");
  check(std::ranges::all_of(part.labels, [&](std::uint32_t label) { return label < part.classes; }),
        "known classes");
}

/// Replaces the content of a file in memory, and returns its path.
std::string write_file(const std::string& content) {
  static const int file = memfd_create("data", 0);
  check(ftruncate(file, 0) == 0 && pwrite(file, content.data(), content.size(), 0) == std::ssize(content),
        "a file in memory");
  return "/proc/self/fd/" + std::to_string(file);
}

}  // namespace

// The first step is the training file, and each further one a file of new inputs.
std::vector<Input> examples() {
  return {{2,
           {{0, "id,name,port,age,label\n1,\"A, B\",S,2.5,no\n2,C,Q,NA,yes\n3,D,S,7,no\n4,E,,1,yes\n"},
            {0, "age,port\n,C\n"}}},
          {3, {{0, "1,5;+;01\n2,5;-;20\n?;+;35\n"}, {0, "1;-\n"}}},
          {2, {{0, "# comment\n+1 1:0.5 7:1\n-1 qid:2 0:-3 7:nan\n+1\n"}, {0, "1:1 4000000000:2\n"}}}};
}

void run(const Input& input) {
  if (input.steps.empty()) return;
  const int label = input.setting / 4 % 8;
  try {
    const data::Split split = data::load({.source = write_file(input.steps[0].bytes),
                                          .label = label == 0 ? "" : std::to_string(label),
                                          .regression = input.setting % 2 == 1,
                                          .standardize = input.setting / 2 % 2 == 1,
                                          .max_bytes = 1e6});
    check_part(split.train);
    check_part(split.test);
    const data::Format format = data::format_from(base::Json::parse(data::to_json(split.format).dump()));
    for (const Step& step : input.steps) {
      const data::Inputs inputs = data::read_inputs(write_file(step.bytes), format);
      check(inputs.x.size() == inputs.rows.size() * split.train.features, "whole inputs");
      if (&step == &input.steps.front())
        check(inputs.rows.size() >= split.train.samples() + split.test.samples(), "an input for each sample");
    }
  } catch (const Error&) {
    // The file was refused.
  }
}

}  // namespace tutti::fuzz
