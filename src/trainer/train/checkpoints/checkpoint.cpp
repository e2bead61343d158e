#include "train/checkpoints/checkpoint.hpp"

#include <fmt/format.h>

#include "base/error.hpp"
#include "base/state.hpp"

namespace tutti::train {

void upgrade_checkpoint(State& state) {
  base::require(state.contains("step") && state.contains("parameters"),
                "{} is not a checkpoint of tutti train: it lacks the entry 'step' or 'parameters'",
                state.origin());
  state.array<float>("parameters");
  for (const char* const name : {"step", "updates", "replicas", "run_number"}) state.find_integer(name);
  for (const char* const name : {"test_loss", "best_test_loss"}) state.find_real(name);
  for (const auto& [name, value] : state.entries()) {
    if (name.starts_with("options/") || name.starts_with("identity/")) state.text(name);
  }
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
