// Only this file contains the implementation of Catch2, which takes most of a minute to compile
// with optimization.
#define CATCH_CONFIG_RUNNER
#include "support/catch_session.hpp"

#include "support/catch.hpp"

int run_catch_session(int argc, char** argv) {
  Catch::Session session;
#ifdef TUTTI_CATCH3
  // By default, each process shuffles its test cases by a seed of its own. All ranks of a job must do the
  // same.
  session.configData().runOrder = Catch::TestRunOrder::Declared;
  session.configData().rngSeed = 1;
#endif
  return session.run(argc, argv);
}
