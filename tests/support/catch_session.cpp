// Only this file contains the implementation of Catch2, which takes most of a minute to compile
// with optimization.
#define CATCH_CONFIG_RUNNER
#include "support/catch_session.hpp"

#include <string>
#include <string_view>

#include "support/catch.hpp"
#include "support/skip.hpp"

namespace {

std::string skip_reason;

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

// Version 2 has no SKIP. Both versions take this exception for the end of a test whose result is known.
void tutti::skip_test(const std::string& reason) {
  skip_reason = reason;
  throw Catch::TestFailureException();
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
    return session.run() == 0;
  };
  return runner(selection);
}
