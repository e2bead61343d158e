#include "base/log.hpp"

#include <unistd.h>

#include <cerrno>
#include <string>

#include "base/error.hpp"
#include "base/host.hpp"
#include "support/catch.hpp"
#include "support/standard_error.hpp"

using namespace tutti;
using namespace tutti::base;

TEST_CASE("the log writes complete lines with rank and level, up to the selected level") {
  const Log log(Level::warning, "rank 3 of 8, host");
  CHECK(log.is_enabled(Level::error));
  CHECK_FALSE(log.is_enabled(Level::info));
  CHECK(standard_error_of([&] {
          log(Level::warning, "{} of {}", 1, 2);
          log(Level::info, "not shown");
          log(Level::error, "last");
        }) == "tutti [rank 3 of 8, host] warning: 1 of 2\ntutti [rank 3 of 8, host] error: last\n");
}

TEST_CASE("a warning that many communicators have is written once") {
  const Log log(Level::warning, "host");
  const Log copy = log;
  CHECK(standard_error_of([&] {
          log.once(Level::info, "too few {}", 0);
          log.once(Level::warning, "too few {}", 1);
          copy.once(Level::warning, "too few {}", 2);
          log.once(Level::warning, "too many {}", 3);
        }) == "tutti [host] warning: too few 1\ntutti [host] warning: too many 3\n");
}

TEST_CASE("level names are parsed, and an unknown name is an error that lists the valid ones") {
  CHECK(level_from("error") == Level::error);
  CHECK(level_from("warning") == Level::warning);
  CHECK(level_from("info") == Level::info);
  CHECK_THROWS_AS(level_from("loud"), InvalidArgument);
  CHECK_THROWS_WITH(level_from("loud"), ContainsSubstring("'loud'") && ContainsSubstring("warning"));
}

TEST_CASE("errors of the operating system contain their number, and host names can be read") {
  CHECK_THAT(errno_text(ENOENT), ContainsSubstring("No such file") && ContainsSubstring("errno 2"));
  CHECK(process_id() == getpid());
  CHECK_FALSE(host_name().empty());
}
