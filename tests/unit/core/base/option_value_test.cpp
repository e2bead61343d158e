#include "base/named_options.hpp"

#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::base;

namespace {

template <class T>
T read(std::string_view form, const std::string& text) {
  T value{};
  set_option(&value, form, std::vector{text});
  return value;
}

}  // namespace

TEST_CASE("option values are parsed by type, and their text is parsed to the same value") {
  CHECK(read<bool>("", "on"));
  CHECK_FALSE(read<bool>("", "0"));
  CHECK(read<std::string>("sgd|adam", "adam") == "adam");
  CHECK(read<std::string>("FILE", "a|b") == "a|b");
  CHECK(read<std::string>("FILE", "").empty());
  CHECK(read<std::uint64_t>("BYTES", "4M") == 4 << 20);
  CHECK(read<std::uint64_t>("SEED", "18446744073709551615") == ~std::uint64_t{0});
  CHECK(read<std::int32_t>("1..64", "64") == 64);
  CHECK(read<double>("SECONDS", "0.5") == 0.5);
  float rate = 0.2F;
  CHECK(text_of(&rate) == "0.2");
  set_option(&rate, "", std::vector{text_of(&rate)});
  CHECK(rate == 0.2F);
  std::optional<float> chosen = 0.5F;
  CHECK(text_of(&chosen) == "0.5");
  set_option(&chosen, "", std::vector<std::string>{"auto"});
  CHECK_FALSE(chosen);
  CHECK(text_of(&chosen) == "auto");
  set_option(&chosen, "", std::vector<std::string>{"0"});
  CHECK(chosen == 0.0F);
  std::vector<std::string> names;
  set_option(&names, "NAME...", std::vector<std::string>{"a", "b"});
  CHECK(text_of(&names) == "a b");
}

TEST_CASE("option values of a wrong type or out of range are refused") {
  const auto refuses = [](const OptionValue& value, std::string_view form, const std::string& text,
                          const std::string& expected) {
    INFO(text);
    CHECK_THROWS_WITH(set_option(value, form, std::vector{text}),
                      ContainsSubstring(expected) && ContainsSubstring("'" + text + "'"));
  };
  bool flag = false;
  std::string text;
  std::uint64_t count = 0;
  std::uint16_t port = 0;
  double real = 0;
  std::optional<float> chosen;
  refuses(&flag, "", "maybe", "expected on or off");
  refuses(&text, "sgd|adam", "lion", "expected sgd|adam");
  refuses(&text, "mpi", "nccl", "expected mpi");
  for (const char* wrong : {"-1", "1.5", "many", "", "1000000000001"})
    refuses(&count, "STEPS", wrong, "whole number from 0 to 1000000000000");
  refuses(&count, "1..64", "65", "from 1 to 64");
  refuses(&port, "PORT", "65536", "from 0 to 65535");
  refuses(&count, "BYTES", "some", "expected a number of bytes");
  for (const char* wrong : {"fast", "nan", "inf", ""}) refuses(&real, "", wrong, "expected a number");
  refuses(&real, "SECONDS", "0", "above 0");
  refuses(&chosen, "", "fast", "expected a number or auto");
  CHECK_THROWS_WITH(set_option(&count, "", std::vector<std::string>{"1", "2"}),
                    ContainsSubstring("one value"));
}
