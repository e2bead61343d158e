#include "data/columns.hpp"

#include <fmt/format.h>

#include <string>
#include <vector>

#include "data/dataset.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::data;

namespace {

SourceOptions table_options(const std::string& path, const std::string& label = "") {
  SourceOptions options;
  options.source = path;
  options.label = label;
  return options;
}

}  // namespace

TEST_CASE("columns that number the rows are no features, unless --ignore none keeps them") {
  const Folder folder;
  // Returns the features of a table whose first column has this name, and 24 values from `value`.
  const auto features = [&](const std::string& header, const auto& value, const std::string& ignore = "") {
    std::string text = header.empty() ? "" : header + ",size,weight,kind\n";
    for (int i = 0; i < 24; ++i) text += fmt::format("{},{}.5,{},{}\n", value(i), i, i % 7, i % 3);
    auto options = table_options(folder.write("d.csv", text));
    options.ignore = ignore;
    const Split split = load(options);
    const bool said = split.summary.find("left out column 1") != std::string::npos;
    CHECK(said == (split.train.features == 2));
    return split.train.features;
  };
  const auto shuffled = [](int i) { return i * 7 % 24; };
  const auto gaps = [](int i) { return 892 + i * 131 % 1000; };
  for (const char* name : {"Id", "id", "ID", "index", "Index", "row", "PassengerId", "customer_id",
                           "Serial No.", "Unnamed: 0"}) {
    INFO(name);
    CHECK(features(name, shuffled) == 2);
    CHECK(features(name, gaps) == 2);
    CHECK(features(name, shuffled, "none") == 3);
    CHECK(features(name, [](int i) { return i % 5; }) == 3);
  }
  CHECK(features("id", [](int i) { return fmt::format("LP{}", i); }) == 2);
  CHECK(features("\"\"", shuffled) == 2);  // as pandas writes it
  CHECK(features("", shuffled) == 2);
  CHECK(features("", gaps) == 3);
  for (const char* name : {"age", "humidity", "paid", "rooms"}) CHECK(features(name, shuffled) == 3);
  CHECK(features("id", [](int i) { return i + 0.5; }) == 3);

  auto options = table_options(folder.write("d.csv", "id,kind\n1,0\n2,1\n3,0\n4,1\n"));
  CHECK(load(options).train.features == 1);  // there is no other one
  options = table_options(folder.write("d.csv", "id,a,b\n1,0,3\n2,1,4\n3,0,5\n4,1,7\n"), "id");
  options.regression = true;
  CHECK(load(options).format.label == 0);
}

TEST_CASE("dates and the columns of --ignore are left out, and this is said") {
  const Folder folder;
  std::string text = "date,day,my city,price,kind\n";
  for (int i = 0; i < 28; ++i)
    text += fmt::format("2026-01-{:02},{:02}.{:02},Rome{},{}.{},{}\n", i + 1, i + 1, i % 12 + 1, i, i % 30,
                        10 + i, i % 2);
  auto options = table_options(folder.write("d.csv", text));
  CHECK_THROWS_WITH(load(options), ContainsSubstring("leave the column out with --ignore 'my city'"));
  for (const char* ignore : {"my city", "2", "MY CITY"}) {
    options.ignore = ignore;
    const Split split = load(options);
    CHECK(split.format.features == std::vector<std::size_t>{3});
    CHECK_THAT(split.summary,
               ContainsSubstring("column 1 ('date'), which contains dates such as '2026-01-01'") &&
                   ContainsSubstring("column 2 ('day'), which contains dates such as '01.01'"));
  }
  options.ignore = "my city,date,none";
  CHECK(load(options).train.features == 2);
  options.ignore = "town";
  CHECK_THROWS_WITH(load(options),
                    ContainsSubstring("--ignore 'town': expected the name of a column, none or"));
  options.ignore = "kind";
  options.label = "kind";
  CHECK_THROWS_WITH(load(options), ContainsSubstring("--label kind and --ignore name the same column"));
}
