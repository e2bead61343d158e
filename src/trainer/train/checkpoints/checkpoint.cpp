#include "train/checkpoints/checkpoint.hpp"

#include <fmt/format.h>

#include "base/error.hpp"
#include "base/state.hpp"
#include "synchronizer/state_format.hpp"

namespace tutti::train {

void upgrade_checkpoint(State& state) {
  const std::uint64_t version = base::version_of(state, training_format);
  base::require(state.contains("step") && state.contains("parameters"),
                "{} is not a checkpoint of tutti train: it lacks the entry 'step' or 'parameters'",
                state.origin());
  state.array<float>("parameters");
  for (const char* const name : {"step", "updates", "replicas", "run_number"}) state.find_integer(name);
  for (const char* const name : {"test_loss", "best_test_loss"}) state.find_real(name);
  for (const auto& [name, value] : state.entries()) {
    if (name.starts_with("options/") || name.starts_with("identity/")) state.text(name);
  }
  if (version == training_format.version) return;
  // Version 1 has the options as the user has spelled them. tutti 0.4 did not store --keep.
  const bool is_of_0_4 = !state.contains("options/--keep");
  if (is_of_0_4) state.set_integer(keeps_present_name, 1);
  const synchronizer::Setting setting =
      synchronizer::upgrade_method_of_version_1(state, setting_in(state), is_of_0_4);
  if (state.contains("options/--sync")) store_setting(state, setting);
  // It does not have the values that were chosen, so they are chosen again.
  for (const char* const flag : {"--lr", "--momentum"}) {
    if (option_in(state, flag) == "auto") state.set_integer(fmt::format("{}{}", automatic_prefix, flag), 1);
  }
  base::stamp(state, training_format);
}

void add_codec_state(State& checkpoint, State codec) {
  // It would tie the state to the Reducer of one stepper, and the file has a checksum of its own.
  codec.erase("checksum");
  checkpoint.add("codec/", codec);
}

std::string option_in(const State& checkpoint, std::string_view flag) {
  const std::string name = fmt::format("options/{}", flag);
  return checkpoint.contains(name) ? checkpoint.text(name) : "";
}

synchronizer::Setting setting_in(const State& checkpoint) {
  return {option_in(checkpoint, "--sync"), option_in(checkpoint, "--codec")};
}

void store_setting(State& checkpoint, const synchronizer::Setting& resolved) {
  checkpoint.set("options/--sync", resolved.method);
  checkpoint.set("options/--codec", resolved.codec);
}

void require_same_identity(const State& found, const State& expected, const std::string& path) {
  const State theirs = found.part("identity/");
  const State ours = expected.part("identity/");
  for (const auto& [name, value] : ours.entries()) {
    base::require(
        theirs.contains(name),
        "checkpoint '{}' does not say which {} it belongs to; was it written by another version of tutti?",
        path, name);
    base::require(theirs.text(name) == ours.text(name),
                  "checkpoint '{}' belongs to another run: its {} is {}, this run's is {}", path, name,
                  theirs.text(name), ours.text(name));
  }
}

}  // namespace tutti::train
