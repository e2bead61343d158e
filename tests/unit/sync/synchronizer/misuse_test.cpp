// Invalid arguments and calls in the wrong order get an error that says what to do.
#include "unit/sync/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;

TEST_CASE("invalid options are refused on all ranks") {
  const auto refuses = [](const SyncOptions& options, const char* message) {
    for (const std::string& error :
         local_errors(2, local_options(), [&](Communicator& world) { Program(world, options).train(1); }))
      CHECK_THAT(error, ContainsSubstring(message));
  };
  refuses({.method = "locl"}, "local");
  refuses({.method = "local:period=8:fragments=2:delay=5"}, "from 0 to 4");
  refuses({.method = "local:fragments=2:optimizer-state=reset"}, "need optimizer-state=keep");
  refuses({.method = "subnet"}, "only tutti train offers it");
  refuses({.method = "codistill"}, "only tutti train offers it");
  refuses({.method = "sync-switch"}, "needs the number of steps");
  refuses({.method = "smooth-switch"}, "needs the number of steps");
  refuses({.method = "gossip", .reducer = {.codec = "int8"}}, "it sends whole replicas");
  refuses({.method = "gossip:graph=ring"}, "can disconnect this graph");
  refuses({.method = "gossip:graph=exponential"}, "can disconnect this graph");
  refuses({.method = "local", .reducer = {.codec = "auto"}}, "name a codec");
  refuses({.method = "local", .reducer = {.codec = "int3"}}, "int4");
  refuses({.method = "local", .reducer = {.shards = 4}}, "only bsp");
  refuses({.method = "local", .research = {.replay = "{}\n"}}, "do not depend on time");
  refuses({.method = "async", .research = {.replay = "nonsense\n"}}, "line 1");
  refuses({.reducer = {.op = Op::max}}, "expected average or sum");
  refuses({.reducer = {.uneven_inputs = true}}, "see SyncOptions::uneven_data");
}

TEST_CASE("invalid tensors are refused") {
  Values w(6);
  const auto refuses = [](const std::vector<Synchronizer::Tensor>& tensors, const char* message) {
    CHECK_THAT(local_errors(1, {}, [&](Communicator& world) { Synchronizer(world, tensors).finish(); })[0],
               ContainsSubstring(message));
  };
  refuses({}, "at least one parameter");
  refuses({{.name = "w", .count = 6}}, "set SyncHooks::read and write");
  refuses({{.name = "w", .values = w, .rows = 4}}, "cannot be divided into 4 rows");
  refuses({{.name = "w", .values = w}, {.name = "w", .values = w}}, "'w' is repeated");
  refuses({{.name = "w", .count = ~std::size_t{0}}}, "do not fit in memory");
}

TEST_CASE("ranks with different settings are told both") {
  const auto errors = local_errors(3, local_options(), [](Communicator& world) {
    Program(world, {.method = world.rank() == 2 ? "local:period=4" : "local"}).train(1);
  });
  for (const std::string& error : errors)
    CHECK_THAT(error,
               ContainsSubstring("rank 2 has method 'local:period=4', but rank 0 has method 'local';"));
}

TEST_CASE("ranks with different tensors are told which") {
  using Role = Synchronizer::Role;
  const auto errors = local_errors(3, local_options(), [](Communicator& world) {
    std::vector<float> weights(6);
    std::vector<float> state(6);
    const Role role = world.rank() == 1 ? Role::second_moment : Role::momentum;
    Synchronizer(world, {{.name = "w", .values = weights}, {.name = "m", .values = state, .role = role}})
        .finish();
  });
  for (const std::string& error : errors)
    CHECK_THAT(error, ContainsSubstring("rank 1 has optimizer tensor 0 'm' (6 elements, 0 rows), but rank 0 "
                                        "has optimizer tensor 0 'm' (6 elements, 0 rows, momentum);"));
}

TEST_CASE("calls in the wrong order are refused") {
  const auto refuses = [](const SyncOptions& options, const char* message, const auto& calls) {
    const auto errors = local_errors(1, local_options(), [&](Communicator& world) {
      Program program(world, options);
      calls(program.sync);
    });
    CHECK_THAT(errors[0], ContainsSubstring(message));
  };
  refuses({}, "call next() first", [](Synchronizer& sync) { sync.gradient(0); });
  refuses({}, "is not a parameter", [](Synchronizer& sync) { sync.next(), sync.gradient(3); });
  refuses({}, "tensor index 40 is out of range", [](Synchronizer& sync) { sync.next(), sync.ready(40); });
  refuses({}, "second time", [](Synchronizer& sync) { sync.next(), sync.ready(0), sync.ready(0); });
  refuses({}, "after ready()",
          [](Synchronizer& sync) { sync.next(), sync.ready(2), sync.next_without_data(); });
  refuses({}, "middle of a step", [](Synchronizer& sync) { sync.next(), sync.next(), sync.save(); });
  refuses({}, "request is open", [](Synchronizer& sync) { sync.next(), sync.use_averaged_model(); });
  refuses({}, "use_own_model() first", [](Synchronizer& sync) { sync.use_averaged_model(), sync.next(); });
  refuses({}, "after finish()", [](Synchronizer& sync) { sync.finish(), sync.next(); });
  refuses({.uneven_data = false}, "needs SyncOptions::uneven_data",
          [](Synchronizer& sync) { sync.next_without_data(); });
  refuses({.method = "async"}, "keep `until`", [](Synchronizer& sync) { sync.next(5), sync.next(6); });
  refuses({.method = "registry:proximal=1"}, "set_learning_rate()",
          [](Synchronizer& sync) { sync.next(), sync.next(), sync.next(); });
}

TEST_CASE("finish() on a rank that still has gradients of others to apply says so") {
  const auto errors = local_errors(2, local_options(), [](Communicator& world) {
    Program program(world, {});
    if (world.rank() == 1) program.train(1);
    program.sync.finish();
  });
  CHECK_THAT(errors[0], ContainsSubstring("that next_without_data() asks for"));
}
