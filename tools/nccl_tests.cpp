#include "tools/nccl_tests.hpp"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <cstddef>
#include <cstdlib>
#include <filesystem>
#include <string_view>

#include "base/error.hpp"
#include "base/options.hpp"

namespace tutti::tools {
namespace {

/// What happens if an option has a non-default value.
enum class Treatment : std::uint8_t { ignored, refused_on_gpu, refused };

struct NcclOnlyOption {
  std::string_view names;
  std::string_view form;
  std::uint64_t default_value;
  Treatment treatment;
  std::string_view reason;
};

constexpr NcclOnlyOption nccl_only_options[] = {
    {"-m,--agg_iters", "N", 1, Treatment::refused,
     "tutti does not group calls into one operation; --mode batch times calls back to back"},
    {"-G,--cudagraph", "N", 0, Treatment::refused, "tutti bench does not capture CUDA graphs"},
    {"-C,--report_cputime", "0..1", 0, Treatment::refused,
     "the time always lasts until the result is complete"},
    {"-u,--unalign", "N", 0, Treatment::refused, "buffers are always aligned"},
    {"-D,--device_implementation", "N", 0, Treatment::refused,
     "tutti does not use the device API of NCCL; --algorithm selects an implementation"},
    {"-H,--host_rma_implementation", "N", 0, Treatment::refused,
     "tutti does not use the one-sided calls of NCCL; --algorithm selects an implementation"},
    {"-y,--stream_null", "0..1", 0, Treatment::refused_on_gpu, "tutti bench does not use the default stream"},
    {"-x,--cta_policy", "0..2", 0, Treatment::refused_on_gpu, "tutti does not set the CTA policy of NCCL"},
    {"-z,--blocking", "0..3", 1, Treatment::ignored,
     "each call is timed alone after a barrier, unless --mode batch is given"},
    {"-p,--parallel_init", "0..1", 0, Treatment::ignored,
     "each rank is a process, and all start in parallel"},
    {"-V,--device_cta_count", "N", 16, Treatment::ignored, "it applies only to -D"},
    {"-I,--per_iter_timing", "0..1", 0, Treatment::ignored,
     "--format table shows percentiles 1 and 99 of the samples"},
    {"-K,--per_iter_skip", "N", 0, Treatment::ignored, "-w sets how many samples are discarded"},
    {"-S,--report_timestamps", "0..1", 0, Treatment::ignored, "rows have no timestamps"},
    {"-M,--memory_report,--memory", "0..1", 0, Treatment::ignored, "memory usage is not reported"},
    {"-U,--tuning", "0..1", 0, Treatment::ignored, "tutti explain --bytes shows the selected algorithm"},
};

/// With these variables, nccl-tests measures several groups of ranks at once. Many scripts set a mask of 0,
/// which means one group.
void require_one_group() {
  const auto refuse = [](const char* name, const std::string& value) {
    base::fail<InvalidArgument>(
        "{}='{}': tutti bench always measures one group of all ranks; unset the variable, and start only the "
        "ranks of one group",
        name, value);
  };
  const std::string mask = base::environment("NCCL_TESTS_SPLIT_MASK").value_or("");
  const std::string split = base::environment("NCCL_TESTS_SPLIT").value_or("");
  if (std::strtoul(mask.c_str(), nullptr, 16) != 0) refuse("NCCL_TESTS_SPLIT_MASK", mask);
  if (mask.empty() && !split.empty()) refuse("NCCL_TESTS_SPLIT", split);
}

}  // namespace

NcclOnlyOptions::NcclOnlyOptions() {
  for (const NcclOnlyOption& option : nccl_only_options) values_.push_back(option.default_value);
}

void NcclOnlyOptions::describe(std::vector<Option>& options) {
  for (std::size_t i = 0; i < values_.size(); ++i) {
    const NcclOnlyOption& option = nccl_only_options[i];
    options.push_back(
        {std::string(option.names), &values_[i], std::string(option.form), "",
         "Unsupported nccl-tests options (a non-default value is refused, or ignored with a note)"});
  }
}

std::vector<std::string> NcclOnlyOptions::check(bool on_gpu) const {
  require_one_group();
  std::vector<std::string> notes;
  for (std::size_t i = 0; i < values_.size(); ++i) {
    const NcclOnlyOption& option = nccl_only_options[i];
    if (values_[i] == option.default_value) continue;
    const std::string given = fmt::format("{} {} ({})", option.names.substr(0, 2), values_[i],
                                          option.names.substr(option.names.rfind(',') + 1));
    const bool is_refused =
        option.treatment == Treatment::refused || (option.treatment == Treatment::refused_on_gpu && on_gpu);
    base::require(!is_refused, "{} cannot be measured: {}. Leave out the option", given, option.reason);
    notes.push_back(fmt::format("{} has no effect: {}", given, option.reason));
  }
  return notes;
}

bench::Operation operation_of_program(const std::string& path) {
  const std::string name = std::filesystem::path(path).filename().string();
  std::vector<std::string> known;
  for (const bench::Operation& operation : bench::Operation::all()) {
    const std::string program = operation.program();
    if (name.starts_with(program)) return operation;  // packages append "_mpi"
    known.push_back(program);
  }
  base::fail<InvalidArgument>("unexpected argument '{}'; expected an option, or one of these programs: {}",
                              path, fmt::join(known, ", "));
}

}  // namespace tutti::tools
