#include "base/spelling.hpp"

#include <array>
#include <cstdlib>

#include "base/options.hpp"
#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::base;

TEST_CASE("the nearest known word is suggested if it is similar enough") {
  constexpr std::array<std::string_view, 4> known{"--epochs", "--steps", "--lr", "--seed"};
  CHECK(nearest("--epochz", known) == "--epochs");
  CHECK(nearest("--sped", known) == "--seed");
  CHECK(nearest("--ep", known) == "--epochs");
  CHECK(nearest("--weight-decay", known).empty());
  CHECK(suggestion("--step", known) == "; did you mean '--steps'?");
  CHECK(suggestion("something", known).empty());
}

TEST_CASE("a path in a command that a message advises is one word for the shell") {
  for (const char* plain : {"tutti-runs/latest", "a_b-1.2/c.tutti", "/data/Müller.csv", "a=b:c,d@e%+"})
    CHECK(shell_word(plain) == plain);
  CHECK(shell_word("my run/checkpoint.tutti") == "'my run/checkpoint.tutti'");
  CHECK(shell_word("it's $HOME") == "'it'\\''s $HOME'");
  CHECK(shell_word("") == "''");
  for (const char c : std::string_view("&;|<>()*?[]{}~#!`\"\\\n\t")) CHECK(shell_word({&c, 1}).size() == 3);
}

TEST_CASE("a text is split into name, value and options") {
  const auto parts = [](std::string_view text) {
    const NamedText found = split(text);
    return std::array{found.name, found.value, found.options};
  };
  using Parts = std::array<std::string_view, 3>;
  CHECK(parts("ring") == Parts{"ring", "", ""});
  CHECK(parts("by-label:2") == Parts{"by-label", "2", ""});
  CHECK(parts("by-label:2:inject=0.25:a=b") == Parts{"by-label", "2", "inject=0.25:a=b"});
  CHECK(parts("int8:block=128") == Parts{"int8", "", "block=128"});
  CHECK(parts("") == Parts{"", "", ""});
}

TEST_CASE("unknown variables that begin with TUTTI_ are reported, with a suggestion") {
  const auto error_for = [](const char* name) {
    REQUIRE(setenv(name, "1", 1) == 0);
    std::string text;
    try {
      CoreOptions::from_environment();
    } catch (const InvalidArgument& error) {
      text = error.what();
    }
    REQUIRE(unsetenv(name) == 0);
    return text;
  };
  CHECK_THAT(error_for("TUTTI_TIMEOUTS"), ContainsSubstring("did you mean TUTTI_TIMEOUT?"));
  CHECK_THAT(error_for("TUTTI_SOMETHING"), ContainsSubstring("tutti reads TUTTI_ORDER, "));
  for (const char* allowed : {"TUTTI_TEST_LIMIT", "TUTTI_BUILD", "TUTTI_TIMEOUT"})
    CHECK(error_for(allowed).empty());
}
