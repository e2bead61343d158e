#pragma once

#include <cstdint>

#include "guarantees/paths.hpp"

namespace tutti::guarantees {

/// Makes `count` calls with random types, sizes, alignments, groups and delays, several of them in flight at
/// a time, and compares each with the scalar reference. The calls depend only on the path and the seed.
/// Throws at the first difference, with a description of the call.
void run_random_calls(Job& job, std::uint64_t seed, std::uint64_t count);

}  // namespace tutti::guarantees
