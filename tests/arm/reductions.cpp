// Each rank prints its processor, and then a hash of its results for each type and op. The hashes must not
// depend on the processors of the ranks. mixed_jobs_test.py compiles this program for x86 and for ARM.
#include <sys/auxv.h>
#include <sys/utsname.h>
#include <unistd.h>

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <functional>
#include <iostream>
#include <random>
#include <string_view>
#include <tutti/tutti.hpp>
#include <vector>

using tutti::DType;

// The signs of these two types depend on the processor.
static_assert(tutti::dtype_of<char> == DType::i8 && tutti::dtype_of<wchar_t> == DType::i32);

namespace {

enum class Values { any_bits, near_one, subnormal, zero_or_infinite };

/// Returns 0 for integers.
std::size_t exponent_bits(DType type) {
  switch (type) {
    case DType::f16: return 5;
    case DType::bf16:
    case DType::f32: return 8;
    case DType::f64: return 11;
    default: return 0;
  }
}

/// Turns random bits into an element. Uses only integers, so that all processors get the same input.
std::uint64_t element_of(std::uint64_t bits, DType type, Values values) {
  if (values == Values::any_bits) return bits;
  const std::size_t sign_at = 8 * size_of(type) - 1;
  const std::size_t exponent_at = sign_at - exponent_bits(type);
  const std::uint64_t max_exponent = (1ULL << exponent_bits(type)) - 1;
  const std::uint64_t sign = bits & (1ULL << sign_at);
  const std::uint64_t mantissa = bits & ((1ULL << exponent_at) - 1);
  const std::uint64_t choice = (bits >> exponent_at) % 8;
  if (values == Values::subnormal) return sign | mantissa;
  if (values == Values::near_one) return sign | ((max_exponent / 2 - 4 + choice) << exponent_at) | mantissa;
  return choice < 2 ? sign | (max_exponent << exponent_at) : sign;
}

void print_processor() {
  utsname system{};
  uname(&system);
  std::cout << "processor " << system.machine << ", pages of " << sysconf(_SC_PAGESIZE);
#ifdef HWCAP_SVE
  if ((getauxval(AT_HWCAP) & HWCAP_SVE) != 0) std::cout << ", SVE";
#endif
  std::cout << std::endl;
}

/// Prints a line for each op. Collective.
void print_hashes(tutti::Communicator& world, DType type, Values values, std::size_t count, double prescale) {
  std::mt19937_64 random(static_cast<std::uint64_t>(world.rank()));
  std::vector<char> input(count * size_of(type));
  for (std::size_t at = 0; at < input.size(); at += size_of(type)) {
    const std::uint64_t element = element_of(random(), type, values);
    std::memcpy(&input[at], &element, size_of(type));
  }
  for (std::size_t index = 0; index < tutti::op_count; ++index) {
    const auto op = static_cast<tutti::Op>(index);
    if (is_bitwise(op) && is_floating(type)) continue;
    std::vector<char> result = input;
    world.allreduce(tutti::View(result.data(), count, type), op, {.prescale = prescale});
    // The hash of libstdc++ is the same on all little-endian processors with 64 bits.
    std::cout << "allreduce " << name_of(type) << ' ' << name_of(op) << ", values "
              << static_cast<int>(values) << ", count " << count << ", prescale " << prescale << ": "
              << std::hash<std::string_view>()({result.data(), result.size()}) << std::endl;
  }
}

}  // namespace

int main(int argc, char* argv[]) {
  tutti::Session session(&argc, &argv);
  print_processor();
  for (std::size_t index = 0; index < tutti::dtype_count; ++index) {
    const auto type = static_cast<DType>(index);
    for (const std::size_t count : {37U, 20011U}) {
      print_hashes(session.world(), type, Values::any_bits, count, 1);
      if (!is_floating(type)) continue;
      for (const Values values : {Values::near_one, Values::subnormal, Values::zero_or_infinite})
        print_hashes(session.world(), type, values, count, 1);
      // A fused multiply-add would round this product differently.
      print_hashes(session.world(), type, Values::near_one, count, 0.3);
    }
  }
}
