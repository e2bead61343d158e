#include "train/checkpoints/stored_options.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cstdint>
#include <string_view>
#include <vector>

#include "base/error.hpp"
#include "base/named_options.hpp"
#include "base/spelling.hpp"
#include "train/agreement.hpp"
#include "train/checkpoints/checkpoint_store.hpp"

namespace tutti::train {
namespace {

/// Whether the value of an option makes a process open a file, or connect to an address.
bool names_resource(std::string_view flag, std::string_view value) {
  return flag == "--data" || (flag == "--sync" && value.find("address") != std::string_view::npos);
}

}  // namespace

std::string take_options(TrainOptions& options, const State& checkpoint,
                         const std::function<bool(const std::string& flag)>& is_wanted) {
  std::string changed;
  for (const TrainOption& option : describe(options)) {
    if (!is_wanted(option.flag)) continue;
    const std::string value = option_in(checkpoint, option.flag);
    if (!checkpoint.contains("options/" + option.flag) || value == base::text_of(option.value)) continue;
    base::set_option(option.value, option.form, std::array{value});
    changed += fmt::format("{}{} {}", changed.empty() ? "" : " ", option.flag, base::shell_word(value));
  }
  return changed;
}

std::string inherit_options(Communicator& world, TrainOptions& options, const std::string& run,
                            const Resumed& resumed) {
  const auto is_omitted_here = [&](const std::string& flag) {
    return std::ranges::count(options.inherited, flag) > 0;
  };
  const std::vector<TrainOption> all = describe(options);
  std::vector<std::int32_t> is_omitted_by_all;
  for (const TrainOption& option : all) is_omitted_by_all.push_back(is_omitted_here(option.flag) ? 1 : 0);
  world.allreduce(is_omitted_by_all, Op::min, {.name = "omitted options"});
  const auto is_omitted = [&](const std::string& flag) {
    const auto index =
        static_cast<std::size_t>(std::ranges::find(all, flag, &TrainOption::flag) - all.begin());
    return is_omitted_here(flag) &&
           (flag == "--data" || is_omitted_by_all[index] != 0);  // the data may be elsewhere on each host
  };
  const auto is_inherited = [&](const std::string& flag) {
    // Both options set the end of the run. If the user gives one of them, neither is inherited.
    if (flag == "--steps" || flag == "--epochs") return is_omitted("--steps") && is_omitted("--epochs");
    return is_omitted(flag);
  };
  std::string changed;
  agreed(world, [&] {
    for (const TrainOption& option : all) {
      const std::string value = option_in(resumed.checkpoint, option.flag);
      const bool is_from_peer = world.rank() != resumed.source && is_inherited(option.flag) &&
                                !value.empty() && value != base::text_of(option.value);
      if (!is_from_peer || !names_resource(option.flag, value)) continue;
      const std::optional<FoundCheckpoint> own = search_checkpoint(run).found;
      base::require(
          own && option_in(own->checkpoint, option.flag) == value,
          "the checkpoint of rank {} has {} {}, but no checkpoint in '{}' on this node confirms that; a rank "
          "takes no file or address from another one, so add this option to the command",
          resumed.source, option.flag, base::shell_word(value), run);
    }
    changed = take_options(options, resumed.checkpoint, is_inherited);
  });
  return changed;
}

}  // namespace tutti::train
