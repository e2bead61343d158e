#pragma once

#include <string_view>

#include "choice.hpp"

/// What the library knows about this process: its settings, its GPUs, and the counts for the report.
namespace tutti::preload {

/// Reads the settings, and checks that the program has the MPI library for which this file was compiled.
/// Otherwise it prints the reason and ends the process. Only the first call does anything.
void check_process();

/// The value of TUTTI_PRELOAD.
bool is_enabled();

/// Whether this process has a GPU, or may get one later.
bool may_have_gpu_memory();

/// Counts a call, if TUTTI_PRELOAD_REPORT is on. Thread-safe.
void count(Function function, Verdict verdict);

/// Prints the counts, if TUTTI_PRELOAD_REPORT is on.
void print_report();

void print_warning(std::string_view text);
void print_error(std::string_view text);

}  // namespace tutti::preload
