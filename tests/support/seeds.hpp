#pragma once

#include <cstdint>

namespace tutti {

/// Returns the seed of this run of the test case. It also selects the order of the threads in virtual time.
///
/// A test case runs once, with the seed 1. With a tag such as [seeds=48/1000], it runs for each seed from 1
/// to 48, and to 1,000 in the long tier. TUTTI_TEST_SEEDS=17 or 17-99 selects other seeds for any test case.
std::uint64_t test_seed();

}  // namespace tutti
