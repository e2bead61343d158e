#include "synchronizer/elastic/capacity.hpp"

#include <algorithm>
#include <memory>
#include <vector>

#include "base/error.hpp"
#include "codecs/codec.hpp"
#include "methods/policies/memory.hpp"
#include "methods/policies/plan.hpp"

namespace tutti::synchronizer {
namespace {

/// Returns a lower bound on the bytes per parameter that training needs, whatever the number of members.
/// `auto` may switch from bsp to local SGD at any step, so it needs the memory of its smallest local plan.
double least_memory(std::span<const methods::Phase> phases, const Codec* codec) {
  if (std::ranges::any_of(phases, methods::has<methods::PlanningPolicy>)) {
    constexpr std::uint64_t fragments = methods::max_planned_fragments;
    const methods::Plan smallest{.is_local = true, .schedule = {.period = fragments, .fragments = fragments}};
    return least_memory(methods::make_phases(methods::text_of(smallest, {}), 0, 1, 0, 0), nullptr);
  }
  // The minimum is at one of the extremes. Two members need no copy of the last sum (LastMerge), and with
  // many members, each one's share of the owners' residuals is negligible.
  constexpr Rank many = 1024;
  return std::min(methods::memory_per_parameter(phases, codec, 2).least,
                  methods::memory_per_parameter(phases, codec, many).least);
}

/// Finds out by trial how many of the `wanted` bytes can be allocated, to within 1 %. The free memory that
/// CUDA reports would not include the cache of the program's allocator, nor respect that allocator's limit.
std::size_t allocatable_bytes(Workspace& gpu, std::size_t wanted) {
  std::vector<std::shared_ptr<void>> blocks;
  std::size_t found = 0;
  for (std::size_t size = wanted; found < wanted && size > wanted / 200;) {
    const std::size_t bytes = std::min(size, wanted - found);
    try {
      blocks.push_back(gpu.allocate(bytes));
      found += bytes;
    } catch (const std::exception&) {  // each allocator has its own type of error
      size /= 2;
    }
  }
  return found;
}

}  // namespace

void require_capacity(const Driver& driver, const base::Log& log, const base::Memory& host) {
  const Run& run = driver.run();
  const std::unique_ptr<Codec> codec = run.codec.empty() ? nullptr : codecs::make_codec(run.codec);
  // Describes a lack of memory, or returns an empty string.
  const auto lack_of = [&](double bytes_per_parameter, bool on_gpu) -> std::string {
    const auto wanted =
        static_cast<std::size_t>(bytes_per_parameter * static_cast<double>(run.parameters.size()));
    const std::uint64_t found = on_gpu ? allocatable_bytes(run.workspace(), wanted) : host.available;
    if (found >= wanted) return {};
    return fmt::format(
        "{} of {} memory for {} parameters, but has {} available{}; {}",
        base::text_of_bytes(static_cast<double>(wanted)), on_gpu ? "GPU" : "host", run.parameters.size(),
        base::text_of_bytes(static_cast<double>(found)),
        on_gpu || host.group.empty() ? "" : " in the control group " + host.group,
        on_gpu ? "keep the state in host memory (offload=True in PyTorch, or no ReducerOptions::stream)"
               : "give this process more memory");
  };
  const std::string method = run.options.method + (codec ? "+" + run.codec : "");
  const bool is_on_gpu = run.workspace().stream().has_value();
  const std::string lack = lack_of(least_memory(driver.phases(), codec.get()), is_on_gpu);
  if (!lack.empty())
    base::fail<OutOfMemoryError>(
        "the method '{}' needs at least {}, or shard the model and train without a membership. In an "
        "elastic run, one rank of each worker holds the state of the whole model. bsp needs the least "
        "memory; `tutti explain --sync` compares methods",
        method, lack);

  const methods::EngineMemory of_two = methods::memory_per_parameter(driver.phases(), codec.get(), 2);
  const double training =
      std::max(of_two.training, methods::memory_per_parameter(driver.phases(), codec.get(), 3).least);
  for (const std::string& risk : {is_on_gpu ? lack_of(training, true) : "",
                                  lack_of(of_two.snapshot + (is_on_gpu ? 0 : training), false)}) {
    if (!risk.empty())
      log(base::Level::warning,
          "in an exchange, for a checkpoint or for a joining worker, the method '{}' may need {}", method,
          risk);
  }
}

}  // namespace tutti::synchronizer
