#include <atomic>
#include <functional>
#include <vector>

#include "support/catch.hpp"
#include "support/local.hpp"
#include "tutti/error.hpp"
#include "tutti/reducer.hpp"

using namespace tutti;

using Parameters = std::vector<Reducer::Parameter>;

/// Returns the error of a Reducer on one rank, or an empty text.
static std::string error_of(const Parameters& parameters, const ReducerOptions& options) {
  std::string error;
  run_local(1, {}, [&](Communicator& world) {
    try {
      const Reducer reducer(world, parameters, options);
    } catch (const InvalidArgument& problem) {
      error = problem.what();
    }
  });
  return error;
}

TEST_CASE("a Reducer needs parameters and options that can work") {
  const Parameters good{{.name = "a", .count = 0},
                        {.name = "b", .count = 12, .rows = 4},
                        {.name = "c", .count = 12, .rows = 12, .sparse = true}};
  CHECK(error_of(good, {}).empty());
  CHECK(error_of(good, {.op = Op::sum}).empty());
  const auto refuses = [](const Parameters& parameters, const ReducerOptions& options, const char* message) {
    CHECK_THAT(error_of(parameters, options), ContainsSubstring(message));
  };
  refuses({}, {}, "at least one parameter");
  refuses(good, {.op = Op::max}, "invalid op max");
  refuses({{.name = "w", .count = 12, .rows = 5}}, {},
          "'w' has 12 elements, which cannot be divided into 5 rows");
  refuses({{.name = "w", .count = 12, .sparse = true}}, {}, "sparse parameter 'w' has 0 rows");
  refuses({{.name = "w", .count = 0, .rows = 3, .sparse = true}}, {}, "has 3 rows and 0 elements");
  const std::size_t many = (std::size_t{1} << 32U) + 1;
  refuses({{.name = "w", .count = many, .rows = many, .sparse = true}}, {},
          "expected a matrix with 1 to 2^32");
}

TEST_CASE("gradients on a GPU support only some options") {
  const Parameters dense{{.name = "w", .count = 12}};
  CHECK_THAT(error_of(dense, {.uneven_inputs = true, .stream = nullptr}),
             ContainsSubstring("keep them in host memory"));
  CHECK_THAT(error_of({{.name = "w", .count = 12, .rows = 4, .sparse = true}}, {.stream = nullptr}),
             ContainsSubstring("keep them in host memory"));
  CHECK_THAT(error_of(dense, {.stream = nullptr, .codec = "randomk"}), ContainsSubstring("randomk"));
}

TEST_CASE("any difference between the parameters or options of two ranks is named on all ranks") {
  struct Arguments {
    Parameters parameters{{.name = "a", .count = 12}, {.name = "b", .count = 12, .rows = 4}};
    ReducerOptions options = {};
  };

  const std::vector<std::pair<std::function<void(Arguments&)>, std::string>> changes{
      {[](Arguments& a) { std::swap(a.parameters[0], a.parameters[1]); },
       "parameter 0 'b' (12 elements, 4 rows"},
      {[](Arguments& a) { a.parameters.pop_back(); }, "no such setting, but rank 0 has parameter 1 'b'"},
      {[](Arguments& a) { a.parameters[1].name = "c"; }, "parameter 1 'c'"},
      {[](Arguments& a) { a.parameters[1].count = 16; }, "parameter 1 'b' (16 elements"},
      {[](Arguments& a) { a.parameters[1].rows = 3; }, "parameter 1 'b' (12 elements, 3 rows"},
      {[](Arguments& a) { a.parameters[1].sparse = true; }, "parameter 1 'b' (12 elements, 4 rows, sparse"},
      {[](Arguments& a) { a.options.bucket_bytes = 77; }, "bucket_bytes 77"},
      {[](Arguments& a) { a.options.first_bucket_bytes = 77; }, "first_bucket_bytes 77"},
      {[](Arguments& a) { a.options.missing_gradients = MissingGradient::skip; },
       "missing_gradients skip, but rank 0 has missing_gradients zero"},
      {[](Arguments& a) { a.options.uneven_inputs = true; }, "uneven_inputs on"},
      {[](Arguments& a) { a.options.codec = "int8"; }, "codec 'int8'"},
      {[](Arguments& a) { a.options.seed = 1; }, "seed 1, but rank 0 has seed 0"},
      {[](Arguments& a) { a.options.op = Op::sum; }, "op sum, but rank 0 has op average"}};
  for (std::size_t i = 0; i <= changes.size(); ++i) {
    INFO("change " << i);
    std::atomic<int> errors = 0;
    run_local(3, {}, [&](Communicator& world) {
      Arguments mine;
      if (i < changes.size() && world.rank() == 1) changes[i].first(mine);
      try {
        const Reducer reducer(world, mine.parameters, mine.options);
      } catch (const MismatchError& error) {
        if (std::string_view(error.what())
                .starts_with("the Reducers differ: rank 1 has " + changes.at(i).second))
          ++errors;
      }
    });
    CHECK(errors == (i < changes.size() ? 3 : 0));
  }
}
