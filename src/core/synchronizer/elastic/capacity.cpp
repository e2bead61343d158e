#include "synchronizer/elastic/capacity.hpp"

#include <algorithm>
#include <memory>
#include <vector>

#include "base/error.hpp"
#include "codecs/codec.hpp"
#include "methods/policies/memory.hpp"

namespace tutti::synchronizer {
namespace {

/// Returns the bytes for each parameter that training needs with any number of members and any plan.
double least_memory(std::span<const methods::Phase> phases, const Codec* codec) {
  if (std::ranges::any_of(phases, methods::has<methods::PlanningPolicy>))
    return least_memory(methods::make_phases("bsp", 0, 1, 0, 0), nullptr);
  constexpr Rank many = 1024;  // members, whose shares of the owners' residuals are negligible
  return methods::memory_per_parameter(phases, codec, many).least;
}

/// Returns how many of the `wanted` bytes can be allocated, to within 1 %. The free memory that CUDA reports
/// would omit the cache of the program's allocator, and ignore its limit.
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

std::size_t bytes_of_arrays(const State& state) {
  std::size_t bytes = 0;
  for (const auto& [name, value] : state.entries()) {
    if (const auto* const array = std::get_if<State::Array>(&value)) bytes += array->bytes().size();
  }
  return bytes;
}

}  // namespace

void require_capacity(const Driver& driver, const base::Log& log, const State& restored,
                      const base::Memory& host) {
  const Run& run = driver.run();
  const std::unique_ptr<Codec> codec = run.codec.empty() ? nullptr : codecs::make_codec(run.codec);
  const auto parameters = static_cast<double>(run.parameters.size());
  const auto needed = static_cast<std::size_t>(parameters * least_memory(driver.phases(), codec.get()));
  const auto refuse = [&](std::string_view place, std::string_view available, std::string_view remedy) {
    base::fail<InvalidArgument>(
        "the method '{}' needs at least {} of {} memory for {} parameters, but has {}. In an elastic run, "
        "the first rank of a site holds this state for the whole model; {}, use 'local' with more fragments, "
        "or "
        "train without a membership, so that the state is sharded like the model",
        run.options.method, base::text_of_bytes(static_cast<double>(needed)), place, run.parameters.size(),
        available, remedy);
  };
  const bool is_on_gpu = run.workspace().stream().has_value();
  const std::uint64_t on_host = host.available + bytes_of_arrays(restored);
  if (is_on_gpu) {
    if (const std::size_t found = allocatable_bytes(run.workspace(), needed); found < needed)
      refuse("GPU", base::text_of_bytes(static_cast<double>(found)) + " available",
             "keep the state in host memory (offload=True in PyTorch, or no ReducerOptions::stream)");
  } else if (on_host < needed) {
    refuse("host", host.text(), "give that rank more memory");
  }

  const methods::EngineMemory most = methods::memory_per_parameter(driver.phases(), codec.get(), 2);
  const double peak = parameters * (most.snapshot + (is_on_gpu ? 0 : most.training));
  if (peak > static_cast<double>(on_host))
    log(base::Level::warning,
        "the method '{}' may need {} of host memory later, as for a checkpoint or a newcomer, but has {}; "
        "give this process more memory, or use 'local' with more fragments",
        run.options.method, base::text_of_bytes(peak), host.text());
}

}  // namespace tutti::synchronizer
