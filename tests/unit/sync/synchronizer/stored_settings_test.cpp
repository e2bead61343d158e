// Tests that saved states and checkpoints store what a method did. tests/stored has files of earlier
// releases.
#include <atomic>
#include <chrono>
#include <future>
#include <thread>

#include "support/folder.hpp"
#include "support/spellings.hpp"
#include "support/standard_error.hpp"
#include "synchronizer/lockstep/stored_reports.hpp"
#include "synchronizer/state_format.hpp"
#include "tutti/version.hpp"
#include "unit/sync/synchronizer/trainer.hpp"

namespace tutti::toy {
namespace {

using synchronizer::DeltaReport;

constexpr std::uint64_t saved_step = 13;
constexpr std::uint64_t last_step = 30;

/// What a program with its own files keeps of one rank.
struct OwnFile {
  Values w;
  Values velocity;
  State state;
};

OwnFile own_file_of(Program& program) {
  return {program.w, program.velocity, State::decode(program.sync.save().encode())};
}

OwnFile saved_with(Communicator& world, const std::string& setting) {
  Program program(world, {.method = setting}, 0.5F);
  program.train(saved_step);
  return own_file_of(program);
}

void restore_from(const OwnFile& file, Program& program) {
  std::ranges::copy(file.w, program.w.begin());
  std::ranges::copy(file.velocity, program.velocity.begin());
  program.sync.restore(file.state);
}

Values final_model(Program& program) {
  program.train(last_step);
  program.sync.finish();
  return program.w;
}

Values restored_with(Communicator& world, const std::string& setting, const OwnFile& file) {
  Program program(world, {.method = setting}, 0.5F);
  restore_from(file, program);
  return final_model(program);
}

/// Returns the setting that a Synchronizer runs, without its defaults.
std::string running_setting(Synchronizer& sync) {
  return synchronizer::Setting::from_text(sync.save().text("setting")).shortest(2).text();
}

}  // namespace

TEST_CASE("resume() and restore() continue exactly with another spelling, and keep omitted options") {
  for (const Respelling& each : respellings) {
    INFO(each.saved << " as " << each.resumed);
    const Values straight = trained(2, {.method = each.saved}, last_step, 0.5F).front();
    const Folder folder;
    run_local(2, local_options(), [&](Communicator& world) {
      Program first(world, {.method = each.saved}, 0.5F);
      first.train(saved_step);
      first.sync.checkpoint(folder.path());
      CHECK(restored_with(world, each.resumed, own_file_of(first)) == straight);
      // What a resumed run saves must have the stored options too.
      for (const std::uint64_t step : {saved_step + 6, last_step}) {
        Program next(world, {.method = each.resumed}, 0.5F);
        CHECK(next.sync.resume(folder.path()));
        next.train(step);
        next.sync.checkpoint(folder.path());
        CHECK(final_model(next) == straight);
      }
    });
  }
}

TEST_CASE("a state has its format and its resolved setting, and no trace of the spelling") {
  run_local(1, local_options(), [](Communicator& world) {
    const State state = saved_with(world, "bsp+topk:density=0.50").state;
    CHECK(state.text("format/kind") == "synchronizer state");
    CHECK(state.integer("format/version") == 2);
    CHECK(state.text("format/release") == version);
    CHECK(state.text("setting") == "bsp:payload=gradient+topk:density=0.5:reuse=0:values=fp32");
    CHECK(saved_with(world, "local:period=8").state.encode() == saved_with(world, "local").state.encode());
  });
}

TEST_CASE("the user hears once if a run keeps options that a new run would not have") {
  const auto output_of = [](const char* saved, const char* restored) {
    return standard_error_of([&] {
      run_local(2, local_options(),
                [&](Communicator& world) { restored_with(world, restored, saved_with(world, saved)); });
    });
  };
  const std::string output = output_of("local:period=4", "local");
  CHECK_THAT(output, ContainsSubstring("'local' continues as 'local:period=4'"));
  CHECK(std::ranges::count(output, '\n') == 1);
  CHECK(output_of("local:period=8", "local").empty());
}

TEST_CASE("a changed option needs the common state, and the other options stay") {
  run_local(2, local_options(), [](Communicator& world) {
    OwnFile file = saved_with(world, "local:period=4:outer-momentum=0+topk:density=0.2");
    Program program(world, {.method = "local:period=6+topk"}, 0.5F);
    CHECK_THROWS_WITH(restore_from(file, program), ContainsSubstring("restore only State::common()"));
    file.state = file.state.common();
    restore_from(file, program);
    CHECK(running_setting(program.sync) == "local:outer-momentum=0:period=6+topk:density=0.2");
  });
}

TEST_CASE(
    "a state without a version is plain averaging only if it has taken local steps without a velocity") {
  const auto [saved, expected] =
      GENERATE(table<std::string, std::string>({{"local:outer-momentum=0", "local:outer-momentum=0"},
                                                {"local", "local"},
                                                {"local:warmup=13", "local"},
                                                {"local:warmup=20", "local"},
                                                {"bsp", "local"},
                                                {"diloco", "local"},
                                                {"auto", "local"},
                                                {"easgd", "local"}}));
  run_local(2, local_options(), [&, setting = saved, continued = expected](Communicator& world) {
    OwnFile file = saved_with(world, setting);
    file.state = file.state.common();
    for (const char* const name : {"format/", "setting"}) file.state.erase(name);
    Program program(world, {.method = "local"}, 0.5F);
    restore_from(file, program);
    CHECK(running_setting(program.sync) == continued);
  });
}

TEST_CASE("a state that a program has built may name a setting, but the same on all ranks") {
  run_local(2, local_options(), [](Communicator& world) {
    State state;
    state.set_integer("step", 4);
    state.set_integer("ranks_differ", 0);
    Program program(world, {.method = "local"});
    state.set("setting", world.rank() == 0 ? "local:period=3" : "local:period=4");
    CHECK_THROWS_WITH(program.sync.restore(state), ContainsSubstring("the saved states differ"));
    state.set("setting", "local:period=3:pace=1,1,0.5+unregistered:delay=1");
    program.sync.restore(state);
    CHECK(running_setting(program.sync) == "local:period=3");
  });
}

TEST_CASE("a newer state or checkpoint is refused, and no older checkpoint is used instead") {
  const Folder folder;
  const std::string entry = GENERATE("format/version", "sync/format/version");
  run_local(2, local_options(), [&](Communicator& world) {
    Program program(world, {});
    for (const std::uint64_t step : {3U, 6U}) {
      program.train(step);
      program.sync.checkpoint(folder.path());
    }
    State state = program.sync.save();
    if (world.rank() == 1) state.set_integer("format/version", 3);
    CHECK_THROWS_WITH(program.sync.restore(state), ContainsSubstring("newer release of tutti"));
  });
  State newest = State::load(folder.path("checkpoint.tutti"));
  CHECK(newest.text("format/kind") == "checkpoint");
  newest.set_integer(entry, 3);
  newest.save(folder.path("checkpoint.tutti"));
  run_local(2, local_options(), [&](Communicator& world) {
    Program program(world, {});
    CHECK_THROWS_WITH(program.sync.resume(folder.path()), ContainsSubstring("newer release of tutti"));
    CHECK(program.sync.step() == 0);
  });
}

TEST_CASE("the raw reports of version 1 become named fields") {
  // Little-endian floats from 1 to 6, and then the integers.
  std::vector<std::uint8_t> bytes(32);
  bytes.insert(bytes.end(), {0, 0, 0x80, 0x3F, 0, 0, 0,    0x40, 0, 0, 0x40, 0x40, 0, 0, 0x80, 0x40,
                             0, 0, 0xA0, 0x40, 0, 0, 0xC0, 0x40, 7, 1, 0,    0,    8, 1, 9,    2});
  const std::string name = "rank/1/method/fragment/3/reports";
  State old;
  old.set_array(name, bytes);
  old.set_real("method/measured/codec 2", 0.25);
  synchronizer::upgrade_method_of_version_1(old, {"auto"});
  CHECK(old.real("method/measured/codec=int4") == 0.25);
  std::vector<DeltaReport> reports(2);
  synchronizer::load_reports(old, name, reports);
  State again;
  synchronizer::save_reports(again, name, reports);
  old.erase("method/");
  CHECK(again.encode() == old.encode());
  const DeltaReport& report = reports[1];
  CHECK(Values{report.norm, report.largest_norm, report.pace, report.factor, report.presence,
               report.step_seconds} == Values{1, 2, 3, 4, 5, 6});
  CHECK((report.idle_steps == 263 && report.steps == 8 && report.has_data && report.drops == 9));
  CHECK((report.size == DeltaReport::Size::outlier && reports[0].size == DeltaReport::Size::usual));
}

TEST_CASE("a newcomer without the checkpoint runs the stored options of an elastic run") {
  const std::string stored = "local:delay=1:outer-momentum=0:period=3+topk:density=0.2";
  const SyncOptions options{.method = "local+topk"};
  const Rank ranks_of_newcomer = GENERATE(1, 2);
  const Folder folder;
  run_local(2, local_options(), [&](Communicator& world) {
    Trainer(world, {.method = stored}).train(saved_step).sync.checkpoint(folder.path("run"));
  });
  std::atomic<bool> is_training = false;
  auto first = std::async(std::launch::async, [&] {
    Membership members(open_store(folder.path("store")));
    Trainer trainer(members, options);
    trainer.sync.resume(folder.path("run"));
    trainer.take_step();
    is_training = true;
    while (!members.someone_waits()) std::this_thread::sleep_for(std::chrono::milliseconds(1));
    return trainer.train(last_step).finish();
  });
  while (!is_training) std::this_thread::sleep_for(std::chrono::milliseconds(1));
  const std::vector<Values> models = on_ranks(ranks_of_newcomer, [&](Communicator& site) {
    Membership members(open_store(folder.path("store")));
    Trainer trainer(members, site, options);
    CHECK_FALSE(trainer.sync.resume(folder.path("elsewhere")));
    trainer.train(last_step);
    CHECK(members.size() == 2);
    CHECK_FALSE(trainer.sync.traits().has_outer_momentum);
    if (site.rank() == 0) CHECK(running_setting(trainer.sync) == stored);
    return trainer.finish();
  });
  CHECK(first.get() == models.front());
}

}  // namespace tutti::toy
