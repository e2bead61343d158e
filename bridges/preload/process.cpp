#include "process.hpp"

#include <dlfcn.h>
#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cstdint>
#include <cstdio>
#include <ranges>
#include <string>
#include <utility>

#include "base/exit.hpp"
#include "base/host.hpp"
#include "base/log.hpp"
#include "base/options.hpp"
#include "base/settings.hpp"
#include "tutti/error.hpp"
#include "tutti/option_parser.hpp"

namespace tutti::preload {
namespace {

struct Settings {
  bool is_enabled = true;
  bool reports = false;
};

constinit std::array<std::array<std::atomic<std::uint64_t>, verdict_texts.size()>, function_names.size()>
    counts{};

bool read_switch(const char* name, bool fallback) {
  const std::string value = base::environment(name).value_or("");
  return value.empty() ? fallback : OptionParser("environment", {{name, value}}).flag(name, fallback);
}

const Settings& settings() {
  static const Settings instance = [] {
    try {
      return Settings{read_switch("TUTTI_PRELOAD", true), read_switch("TUTTI_PRELOAD_REPORT", false)};
    } catch (const InvalidArgument& error) {
      print_error(error.what());
      base::flush_and_exit(1);
    }
  }();
  return instance;
}

void print(base::Level level, std::string_view text) {
  const base::Log log(level, fmt::format("preloaded, {}, pid {}", base::host_name(), base::process_id()));
  log(level, "{}", text);
}

}  // namespace

bool is_enabled() {
  return settings().is_enabled;
}

std::uint64_t hash_of_node() {
  static const std::uint64_t hash = base::hash_string(base::host_name());
  return hash;
}

/// A program may load its GPU runtime at any time, so the devices of the node count: NVIDIA's, AMD's, and
/// those of WSL. Most nodes have a device like Intel's, so there it takes the runtime too.
bool may_have_gpu_memory() {
  constexpr std::array devices{"/dev/nvidiactl", "/dev/kfd", "/dev/dxg"};
  constexpr std::array libraries{"libcuda.so.1", "libze_loader.so.1"};
  static const bool has_device =
      std::ranges::any_of(devices, [](const char* path) { return access(path, F_OK) == 0; });
  static const bool has_library = std::ranges::any_of(
      libraries, [](const char* name) { return dlopen(name, RTLD_LAZY | RTLD_NOLOAD) != nullptr; });
  return has_device || has_library;
}

void count(Function function, Verdict verdict) {
  if (settings().reports) [[unlikely]]
    counts[std::to_underlying(function)][std::to_underlying(verdict)].fetch_add(1, std::memory_order_relaxed);
}

void print_report() {
  if (!settings().reports) return;
  std::string text = "tutti: the calls of rank 0 that the preloaded library has seen\n";
  for (const auto [name, of_function] : std::views::zip(function_names, counts)) {
    text += fmt::format("  {}: {} taken", name, of_function.front().load());
    for (const auto [reason, calls] : std::views::zip(verdict_texts, of_function) | std::views::drop(1)) {
      if (calls > 0) text += fmt::format("; {} {}", calls.load(), reason);
    }
    text += '\n';
  }
  text += "  All other functions have gone to MPI directly.\n";
  static_cast<void>(std::fputs(text.c_str(), stderr));
}

void print_warning(std::string_view text) {
  print(base::Level::warning, text);
}

void print_error(std::string_view text) {
  print(base::Level::error, text);
}

}  // namespace tutti::preload
