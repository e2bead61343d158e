#include "checkpoints/label.hpp"

#include "base/state.hpp"

namespace tutti::checkpoints {

Label label_of(const State& checkpoint) {
  return {.position = {checkpoint.find_integer("run_number").value_or(0), checkpoint.integer("step"),
                       checkpoint.contains("final")},
          .run_id = checkpoint.find_integer("run_id").value_or(0),
          .overwrites = checkpoint.contains("overwrites")};
}

void set_run(State& checkpoint, const Label& run) {
  checkpoint.set_integer("run_number", run.position.run_number);
  if (run.run_id != 0) checkpoint.set_integer("run_id", run.run_id);
  if (run.overwrites) checkpoint.set_integer("overwrites", 1);
}

std::optional<Label> read_label(const std::filesystem::path& file) {
  const std::optional<State> integers = base::peek_integers(file.string());
  return integers && integers->contains("step") ? std::optional(label_of(*integers)) : std::nullopt;
}

}  // namespace tutti::checkpoints
