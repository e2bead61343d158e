#include "base/named_options.hpp"

#include "support/catch.hpp"
#include "tutti/error.hpp"

using tutti::InvalidArgument;
using tutti::OptionParser;

TEST_CASE("named options are parsed by type and range, and unknown ones are refused") {
  OptionParser options("thing 'x'", "count=3:part=0.5:kind=b:on=off");
  CHECK(options.number("count", 1, 0, 10) == 3);
  CHECK(options.real("part", 1, 0, 1) == 0.5);
  CHECK(options.choice("kind", {"a", "b"}) == "b");
  CHECK_FALSE(options.flag("on", true));
  CHECK(options.number("other", 7, 0, 10) == 7);
  CHECK_NOTHROW(options.finish());
  CHECK_THROWS_WITH(options.number("count", 1, 0, 2),
                    ContainsSubstring("thing 'x': count='3'") && ContainsSubstring("0 to 2"));
  OptionParser texts("thing", "where=host:4000:how=a:b:c");
  CHECK(texts.text("where", "") == "host:4000");
  CHECK(texts.text("how", "") == "a:b:c");
  CHECK(texts.text("why", "because") == "because");
  // A colon at the end changes nothing, as after a name without options.
  CHECK(OptionParser("thing", "count=3:").number("count", 1, 0, 10) == 3);
  OptionParser wrong("thing", "cuont=3");
  static_cast<void>(wrong.number("count", 1, 0, 10));
  CHECK_THROWS_WITH(wrong.finish(),
                    ContainsSubstring("no option 'cuont'; it has count; did you mean 'count'?"));
  for (const char* text : {"count", "=3", "count=", "count=1:count=2"})
    CHECK_THROWS_AS(OptionParser("thing", text), InvalidArgument);
}

TEST_CASE("the help of options follows from the calls that read them, also if they depend on each other") {
  const auto read = [](OptionParser& options) {
    options.number("count", 3, 0, 10, "How many");
    const std::string kind = options.choice("kind", {"a", "b", "c", "bad"}, "Which");
    if (kind == "bad") throw InvalidArgument("not with these defaults");
    if (kind != "a") options.real("part", 0.25, 0, 1, "How much");
    const bool waits = options.flag("wait", false, "Whether");
    options.number("period", waits ? 2 : 1, 1, 9, "How often");
    if (!options.text("address", "").empty()) options.text("secret", "none", "What");
  };
  const std::vector<tutti::base::OptionHelp> expected{
      {"count=3", "How many"},
      {"kind=a|b|c|bad", "Which"},
      {"wait=off", "Whether"},
      {"period=1", "How often"},
      {"address=", ""},
      {"part=0.25 (with kind=b|c)", "How much"},
      {"period=2 (with wait=on)", "The same option, with another default"},
      {"secret=none (with address=...)", "What"}};
  CHECK(tutti::base::describe_options(read) == expected);
  CHECK(tutti::base::describe_options([](OptionParser&) {}).empty());
}
