#include "base/json.hpp"

#include <cmath>
#include <limits>

#include "support/catch.hpp"

using tutti::base::Json;

TEST_CASE("JSON objects are written in insertion order, or sorted by key") {
  Json json{{"step", 3}, {"loss", 0.5}, {"whole", 2.0}, {"done", false}, {"nothing", nullptr}};
  json["list"].push_back({"name", std::uint64_t{18446744073709551615U}});
  json["list"].push_back(-1);
  json["a"]["b"] = "\"\n\xff";
  json["empty"] = Json::array();
  CHECK(json.dump() == R"({"step":3,"loss":0.5,"whole":2.0,"done":false,"nothing":null,)"
                       R"("list":[["name",18446744073709551615],-1],"a":{"b":"\"\n)"
                       "\xef\xbf\xbd"
                       R"("},"empty":[]})");
  CHECK(Json{{"b", 1}, {"a", {{"d", 1}, {"c", {1, 2}}}}}.dump_sorted() == R"({"a":{"c":[1,2],"d":1},"b":1})");
  CHECK(Json{{"a", {1}}}.dump(1) == "{\n \"a\": [\n  1\n ]\n}");
}

TEST_CASE("reading written JSON returns the same values") {
  const std::string text = R"({"z":[1,-2,0.1,"t",true,null,{}],"a":{"pairs":[["x","1"],["y","2"]]}})";
  const Json json = Json::parse(text);
  CHECK(json.dump() == text);
  CHECK(json.keys() == std::vector<std::string>{"z", "a"});
  CHECK(json.at("z").at(1).get<int>() == -2);
  CHECK(json.at("z").at(2).get<double>() == 0.1);
  CHECK(json.at("z").size() == 7);
  using Pairs = std::vector<std::pair<std::string, std::string>>;
  CHECK(json.at("a").at("pairs").get<Pairs>() == Pairs{{"x", "1"}, {"y", "2"}});
  CHECK(json.value("b", 7) == 7);
  CHECK(json.value("b", "none") == "none");
  const std::string implicit = json.at("z").at(3);
  CHECK(implicit == "t");
}

TEST_CASE("invalid or unexpected JSON is an error that names the problem") {
  CHECK_THROWS_AS(Json::parse("{\"a\":"), Json::Error);
  CHECK_THROWS_AS(Json::parse(""), Json::Error);
  CHECK_THROWS_AS(Json::parse("{} {}"), Json::Error);
  CHECK_NOTHROW(Json::parse(std::string(64, '[') + std::string(64, ']')));
  CHECK_THROWS_WITH(Json::parse(std::string(100000, '[')), ContainsSubstring("deeper than 64"));
  const Json json{{"a", "text"}, {"b", {1, 2}}};
  CHECK_THROWS_WITH(json.at("c"), ContainsSubstring("no 'c'"));
  CHECK_THROWS_WITH(json.at("b").at(2), ContainsSubstring("no element 2"));
  CHECK_THROWS_WITH(json.at("a").get<int>(), ContainsSubstring("expected a number, found \"text\""));
  CHECK_THROWS_WITH(json.at("b").get<std::string>(), ContainsSubstring("expected a string, found [1,2]"));
  CHECK_THROWS_AS(json.at("a").get<std::vector<int>>(), Json::Error);
  CHECK_THROWS_AS(json.at("a").get<bool>(), Json::Error);
}

TEMPLATE_TEST_CASE("a real number that does not fit into an integer type is an error", "", std::uint8_t, int,
                   unsigned, std::int64_t, std::uint64_t) {
  using Limits = std::numeric_limits<TestType>;
  const double too_large = std::ldexp(1.0, Limits::digits);
  const auto lowest = static_cast<double>(Limits::min());
  for (const double value : {too_large, 2 * lowest - 1, 1e300, -1e300, std::nan("")}) {
    INFO(value);
    CHECK_THROWS_AS(Json(value).get<TestType>(), Json::Error);
  }
  CHECK(Json(lowest).get<TestType>() == Limits::min());
  CHECK(Json(std::nextafter(too_large, 0.0)).get<TestType>() > Limits::max() / 2);
  CHECK(Json::parse("1e2").get<TestType>() == 100);
}
