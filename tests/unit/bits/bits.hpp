#pragma once

#include <fmt/format.h>

#include <cstddef>
#include <cstdint>
#include <fstream>
#include <functional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/options.hpp"
#include "simd/simd.hpp"
#include "support/approval.hpp"
#include "support/catch.hpp"
#include "support/paths.hpp"

/// Helpers of the tests that compare the bits of results with recorded ones.
namespace tutti::bits {

/// Computes FNV-1a with 64 bits, the hash in all baselines.
class Hash {
 public:
  void add(std::span<const std::byte> bytes) {
    for (const std::byte byte : bytes)
      value_ = (value_ ^ std::to_integer<std::uint64_t>(byte)) * 0x100000001b3;
  }

  template <class T>
  void add(const std::vector<T>& values) {
    add(std::as_bytes(std::span(values)));
  }

  std::string text() const { return fmt::format("{:016x}", value_); }

 private:
  std::uint64_t value_ = 0xcbf29ce484222325;
};

inline const std::string recorded_folder = source_path("tests/unit/bits/recorded/");

/// Appends a line to a file of recorded_folder if scripts/record runs this test, and fails otherwise. Lines
/// that exist are never rewritten.
inline void record(const std::string& file, std::string_view subject,
                   const std::function<std::string()>& line) {
  INFO(subject << " has no recorded hash in " << file << "; run scripts/record");
  REQUIRE(base::environment("TUTTI_TEST_RECORD").has_value());
  const std::string text = line();
  REQUIRE((std::ofstream(recorded_folder + file, std::ios::app) << text << std::endl).good());
}

/// Compares `received` with the baseline `name`. Each line begins with the case that it belongs to.
inline void check(const std::string& name, const std::string& received) {
  const std::string difference = approve(name, received);
  INFO(difference);
  CHECK(difference.empty());
}

/// Compares what `report` returns with the baseline `name`, once for each instruction set of this machine.
template <class Report>
void check_all_targets(const std::string& name, const Report& report) {
  for (const std::string_view target : simd::simd_targets()) {
    INFO("instruction set " << target);
    simd::force_simd_target(target);
    const std::string received = report();
    simd::force_simd_target("");
    check(name, received);
  }
}

}  // namespace tutti::bits
