#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <string>
#include <vector>

#include "base/stored_format.hpp"
#include "checkpoints/store.hpp"

namespace tutti::checkpoints::test {

inline constexpr base::StoredFormat test_format{"test checkpoint", 1};

inline void check_version(State& checkpoint) {
  base::version_of(checkpoint, test_format);
}

inline State checkpoint_at(std::uint64_t step, const Label& run = {.run_id = 7}) {
  State checkpoint;
  checkpoint.set_integer("step", step);
  checkpoint.set_array("model", std::vector<float>(100, 1));
  set_run(checkpoint, run);
  return checkpoint;
}

inline Store store_in(const std::string& folder, Writers writers, std::optional<std::size_t> keep = {}) {
  Store store(folder, {.check = check_version, .writers = writers, .keep = keep});
  store.note_newest();
  return store;
}

/// The step of each checkpoint, by file name.
using Steps = std::map<std::string, std::uint64_t>;

inline Steps steps_in(const std::string& folder) {
  Steps steps;
  for (const auto& entry : std::filesystem::directory_iterator(folder)) {
    if (entry.path().extension() == ".tutti")
      steps[entry.path().filename()] = State::load(entry.path()).integer("step");
  }
  return steps;
}

}  // namespace tutti::checkpoints::test
