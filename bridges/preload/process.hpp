#pragma once

#include <cstdint>
#include <string_view>

#include "choice.hpp"

/// What the library knows about this process: its settings, its GPUs, and the counts for the report.
namespace tutti::preload {

/// The value of TUTTI_PRELOAD. If a setting is invalid, the first call of this file ends the process.
bool is_enabled();

std::uint64_t hash_of_node();

/// Whether this process has a GPU, or may get one later.
bool may_have_gpu_memory();

/// Counts a call, if TUTTI_PRELOAD_REPORT is on. Thread-safe.
void count(Function function, Verdict verdict);

/// Prints the counts, if TUTTI_PRELOAD_REPORT is on.
void print_report();

void print_warning(std::string_view text);
void print_error(std::string_view text);

}  // namespace tutti::preload
