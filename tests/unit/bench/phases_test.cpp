#include "bench/phases.hpp"

#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;
using namespace tutti::bench;

namespace {

/// Returns the phases of an allreduce of `count` numbers on three ranks.
std::string phases(std::size_t count) {
  const base::SteadyClock clock;
  std::vector<std::string> texts(3);
  run_local(3, {.shared_memory = true}, [&](Communicator& world) {
    texts[static_cast<std::size_t>(world.rank())] = describe_phases(world, clock, count);
  });
  CHECK(texts[0] == texts[1]);
  CHECK(texts[0] == texts[2]);
  return texts[0];
}

}  // namespace

TEST_CASE("each phase that a message of its size has is measured, and compared with its limit") {
  const auto has = [](const std::string& text, const std::string& phase) {
    const std::size_t line = text.find("\n  " + phase + " ");
    if (line == std::string::npos) return false;
    CHECK(text.substr(line, text.find('\n', line + 1) - line).find(" times the limit of ") !=
          std::string::npos);
    return true;
  };
  const std::string tiny = phases(16);
  CHECK(has(tiny, "arrive"));
  CHECK_FALSE(has(tiny, "copy"));
  const std::string middle = phases(3000);
  for (const char* phase : {"arrive", "copy", "add"}) CHECK(has(middle, phase));
  CHECK_FALSE(has(middle, "collect"));
  const std::string whole = phases(50'000);  // several chunks, each rank adds a slice
  for (const char* phase : {"arrive", "copy", "add", "collect"}) CHECK(has(whole, phase));
}
