// The C++ program of a user, which saves with one release and continues with a later one:
//   stored_cpp_program save|resume API SETTING UNTIL
// It uses only documented calls, and keeps its files in the directory `run`. Rank 0 prints the outcome as
// lines of a key and its values; see outcome.py.
#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <exception>
#include <filesystem>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "adam_model.hpp"
#include "tutti/tutti.hpp"

namespace stored {
namespace {

struct Task {
  bool saves = false;
  std::string api;
  std::string setting;  ///< a method, or the codec of a Reducer
  std::uint64_t until = 0;
};

template <class Values>
void print(tutti::Rank rank, const char* key, const Values& values) {
  if (rank != 0) return;
  std::printf("%s", key);
  for (const auto value : values) std::printf(" %.9g", static_cast<double>(to_float(value)));
  std::printf("\n");
}

tutti::SyncOptions options_of(const Task& task) {
  return {.method = task.setting, .steps = 1000, .adam_betas = {{0.9, 0.99}}};
}

/// Uses Synchronizer::checkpoint() and resume(), in a fixed job or in an elastic run.
template <class Weight, class Group>
void use_checkpoint(Group& group, tutti::Rank rank, const Task& task) {
  AdamModel<Weight> model;
  tutti::Synchronizer sync(group, model.tensors(), options_of(task));
  if (const auto found = sync.resume("run")) print(rank, "note", found->template array<float>("note"));
  print(rank, "step", std::vector<double>{static_cast<double>(sync.step()), model.buffer[0]});
  print(rank, "saved", model.weights);
  model.train(sync, task.until);
  if (task.saves) {
    tutti::State note;
    note.set_array("note", std::vector<float>{0.25F, 7});
    sync.checkpoint("run", note);
  }
  sync.finish();
  print(rank, "final", model.weights);
}

/// Uses Synchronizer::save() and restore(), with a file for each rank.
void use_own_files(tutti::Communicator& world, const Task& task) {
  AdamModel<float> model;
  tutti::Synchronizer sync(world, model.tensors(), options_of(task));
  const std::string file = "run/rank-" + std::to_string(world.rank()) + ".safetensors";
  const std::pair<const char*, std::vector<float>*> arrays[] = {
      {"w", &model.weights}, {"m", &model.momentum}, {"v", &model.second_moment}, {"b", &model.buffer}};
  if (!task.saves) {
    const tutti::State state = tutti::State::load(file);
    for (const auto& [name, values] : arrays) std::ranges::copy(state.array<float>(name), values->begin());
    sync.restore(state.part("sync/"));
  }
  print(world.rank(), "step", std::vector{static_cast<double>(sync.step())});
  print(world.rank(), "saved", model.weights);
  model.train(sync, task.until);
  if (task.saves) {
    tutti::State state;
    state.add("sync/", sync.save());
    for (const auto& [name, values] : arrays) state.set_array(name, *values);
    state.save(file);
  }
  sync.finish();
  print(world.rank(), "final", model.weights);
}

/// Uses Reducer::save() on rank 0, or save_local() on each rank. The steps and the weights start at zero in
/// each run, so that only the codec's state carries over.
void use_reducer(tutti::Communicator& world, bool is_local, const Task& task) {
  tutti::Reducer reducer(world, {{.name = "w", .count = size, .rows = rows}}, {.codec = task.setting});
  const std::string file = "run/codec-" + std::to_string(is_local ? world.rank() : 0) + ".safetensors";
  if (!task.saves && is_local) reducer.restore_local(tutti::State::load(file));
  if (!task.saves && !is_local) reducer.restore(tutti::State::load(file));
  std::vector<float> weights(size);
  print(world.rank(), "saved", weights);
  for (std::uint64_t step = 0; step < task.until; ++step) {
    const auto gradient = reducer.gradient(0);
    for (std::size_t i = 0; i < size; ++i) gradient[i] = gradient_of(weights[i], i, step, world.rank());
    reducer.ready(0);
    reducer.finish();
    for (std::size_t i = 0; i < size; ++i) weights[i] -= 0.01F * gradient[i];
  }
  if (task.saves) {
    const tutti::State state = is_local ? reducer.save_local() : reducer.save();
    if (is_local || world.rank() == 0) state.save(file);
  }
  print(world.rank(), "final", weights);
}

/// Uses a State that has only values of the program.
void use_plain_state(const Task& task) {
  const std::string file = "run/state.safetensors";
  const std::string text = "größer \"als\"\n";
  if (task.saves) {
    tutti::State state;
    state.set_integer("integer", 12345);
    state.set_real("rank/3/real", -0.375);
    state.set("text", text);
    state.set_array("f64", std::vector<double>{1.5, -2});
    state.set_array("i8", std::vector<std::int8_t>{-3, 4, 5});
    state.set_array("bf16", std::vector{tutti::bfloat16{0x3F00}});
    state.save(file);
  }
  const tutti::State found = tutti::State::load(file);
  print(0, "note",
        std::vector<double>{static_cast<double>(found.integer("integer")), found.for_rank(3).real("real"),
                            found.text("text") == text ? 1.0 : 0.0, found.array<double>("f64")[1],
                            static_cast<double>(found.array<std::int8_t>("i8")[0]),
                            to_float(found.array<tutti::bfloat16>("bf16")[0])});
}

void run(const Task& task) {
  std::filesystem::create_directories("run");
  if (task.api == "state") return use_plain_state(task);
  if (task.api == "elastic") {
    tutti::Membership members(tutti::open_store("run/members"));
    return use_checkpoint<float>(members, 0, task);
  }
  tutti::Session session;
  tutti::Communicator& world = session.world();
  if (task.api == "checkpoint") return use_checkpoint<float>(world, world.rank(), task);
  if (task.api == "checkpoint-bf16") return use_checkpoint<tutti::bfloat16>(world, world.rank(), task);
  if (task.api == "save") return use_own_files(world, task);
  if (task.api == "reducer") return use_reducer(world, false, task);
  if (task.api == "reducer-local") return use_reducer(world, true, task);
  throw std::invalid_argument("unknown API '" + task.api + "'");
}

}  // namespace
}  // namespace stored

int main(int argc, char* argv[]) {
  if (argc != 5) return 2;
  try {
    stored::run({std::string(argv[1]) == "save", argv[2], argv[3], std::stoull(argv[4])});
  } catch (const std::exception& error) {
    std::fprintf(stderr, "error: %s\n", error.what());
    return 1;
  }
}
