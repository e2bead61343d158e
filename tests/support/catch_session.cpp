// Only this file contains the implementation of Catch2, which takes most of a minute to compile
// with optimization.
#define CATCH_CONFIG_RUNNER
#include "support/catch_session.hpp"

#include <memory>
#include <string>
#include <string_view>
#include <utility>

#include "support/catch.hpp"
#include "support/skip.hpp"

namespace {

std::string skip_reason;

/// The exception of skip_test(). Version 2 has no SKIP, but both versions take the base class for the end of
/// a test whose result is known.
struct Skip : Catch::TestFailureException {
  std::shared_ptr<int> lifetime = std::make_shared<int>();
};

/// Has not expired while the exception of skip_test() is in flight.
std::weak_ptr<int> current_skip;

/// If skip_test() is called inside an assertion, as in CHECK(simulate() == 1), Catch2 counts that assertion
/// as failed. This listener tells such assertions from those that have really failed.
struct FailedAssertions : CatchListener {
  using CatchListener::CatchListener;
  using Result =
      decltype(std::declval<CatchListener>().assertionEnded(std::declval<Catch::AssertionStats>()));

  Result assertionEnded(const Catch::AssertionStats& stats) override {
    if (!stats.assertionResult.isOk()) ++(current_skip.expired() ? real : skipped);
    return Result();
  }

  static inline int real = 0;
  static inline int skipped = 0;
};

CATCH_REGISTER_LISTENER(FailedAssertions)

std::string filter_for(std::string_view name) {
  std::string filter = name.starts_with('-') ? "\\" : "";
  for (const char letter : name) {
    if (std::string_view("\\,[]~\"").find(letter) != std::string_view::npos) filter += '\\';
    filter += letter;
  }
  return filter;
}

bool only_prints(const Catch::ConfigData& options) {
#ifdef TUTTI_CATCH3
  const bool lists_more = options.listListeners;
#else
  const bool lists_more = options.listTestNamesOnly;
#endif
  return options.showHelp || options.libIdentify || options.listTests || options.listTags ||
         options.listReporters || lists_more;
}

}  // namespace

void tutti::skip_test(const std::string& reason) {
  skip_reason = reason;
  Skip skip;
  current_skip = skip.lifetime;
  throw skip;  // NOLINT(misc-throw-by-value-catch-by-reference)
}

const std::string& reason_for_skipping() {
  return skip_reason;
}

int run_catch_session(int argc, char** argv, const std::function<int(const TestSelection&)>& runner) {
  Catch::Session session;
#ifdef TUTTI_CATCH3
  // By default, each process shuffles its test cases by a seed of its own. All ranks of a job must do the
  // same.
  session.configData().runOrder = Catch::TestRunOrder::Declared;
  session.configData().rngSeed = 1;
#endif
  if (const int status = session.applyCommandLine(argc, argv); status != 0) return status;
  if (!runner || only_prints(session.configData())) return session.run();

  const Catch::Config& config = session.config();
  TestSelection selection;
  for (const auto& test :
       Catch::filterTests(Catch::getAllTestCasesSorted(config), config.testSpec(), config)) {
    const Catch::TestCaseInfo& info = test.getTestCaseInfo();
    selection.cases.push_back({info.name, info.tagsAsString(), filter_for(info.name)});
  }
  selection.shows_durations = config.showDurations() == Catch::ShowDurations::Always;
  selection.run = [&](const TestSelection::Case& test) {
    Catch::ConfigData options = session.configData();
    options.testsOrTags = {test.filter};
    session.useConfigData(options);
    return session.run() == 0 || (FailedAssertions::skipped > 0 && FailedAssertions::real == 0);
  };
  return runner(selection);
}
