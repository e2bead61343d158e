#pragma once

#include <fmt/format.h>

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "simd/simd.hpp"
#include "support/approval.hpp"
#include "support/catch.hpp"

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
