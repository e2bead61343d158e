#include "unit/core/conformance/cases.hpp"

#include <fmt/format.h>

#include <array>
#include <span>

#include "base/random.hpp"
#include "unit/core/conformance/trial.hpp"

namespace tutti::conformance {

using schedule::Collective;

namespace {

/// The number of ops that a type has. The bitwise ones come last.
std::size_t ops_of(DType type) {
  return is_floating(type) ? static_cast<std::size_t>(Op::bit_and) : op_count;
}

bool takes_counts(Collective collective) {
  return collective == Collective::allgather || collective == Collective::reduce_scatter;
}

}  // namespace

Case with_custom_op(Case test) {
  test.custom = true;
  test.prescale = 1;
  if (is_half(test.type)) test.type = DType::f64;
  if (test.op == Op::average) test.op = Op::sum;
  return test;
}

std::string describe(const Case& test) {
  return fmt::format("{} {} {} {} count={} misalignment={} root={} prescale={}{}{}{}{}{}{}{}{} seed={}",
                     test.is_barrier ? "barrier" : schedule::name_of(test.collective),
                     test.algorithm.empty() ? "(chosen)" : test.algorithm, name_of(test.type),
                     name_of(test.op), test.count, test.misalignment, test.root, test.prescale,
                     test.in_place ? " in-place" : "", test.async ? " async" : "",
                     test.exact ? "" : " inexact", test.uneven ? " uneven" : "",
                     test.any_order         ? " any-order"
                     : test.canonical_order ? " canonical"
                                            : "",
                     test.symmetric ? " symmetric" : "", test.mixed ? " mixed" : "",
                     test.custom ? " custom" : "", test.seed);
}

bool canonical(const Case& test, Rank ranks) {
  if (test.algorithm.empty() && !test.any_order) return true;
  if (test.algorithm == "host" || (test.algorithm == "nccl" && !test.any_order)) return true;
  if (!is_floating(test.type) || test.op == Op::min || test.op == Op::max) return true;
  if (!schedule::is_reduction(test.collective)) return true;
  if (test.algorithm.empty()) return false;
  const auto* algorithm = schedule::find(test.collective, test.algorithm);
  if (algorithm == nullptr) return ranks <= 2;  // this is a collective of MPI
  return schedule::check(*algorithm, ranks, test.root, algorithm->radices.front()).canonical;
}

std::string run_case(Communicator& world, const Case& test, BufferMemory* other_memory) {
  Buffer<std::uint8_t> symmetric;
  if (test.symmetric) symmetric = world.allocate<std::uint8_t>(Trial::symmetric_bytes(test, world.size()));
  Trial trial(world, test, std::as_writable_bytes(symmetric.span()), other_memory);
  trial.start().wait();
  const std::string problem = trial.wrong_values() + trial.wrong_writes();
  if (problem.empty()) return {};
  return fmt::format("rank {} of {}: {}: {}", world.rank(), world.size(), describe(test), problem);
}

std::vector<Case> systematic_cases(Rank ranks) {
  std::vector<Case> cases;
  const auto p = static_cast<std::size_t>(ranks);
  const std::array<std::size_t, 9> counts{0, 1, p - 1, p, p + 1, 63, 257, 1024, 4099};
  std::uint64_t seed = 1;
  for (const auto& algorithm : schedule::algorithms()) {
    const bool reduces = schedule::is_reduction(algorithm.collective);
    for (std::size_t t = 0; t < dtype_count; ++t) {
      for (std::size_t o = 0; o < (reduces ? ops_of(static_cast<DType>(t)) : 1); ++o) {
        // Bitwise reductions treat all types as bytes, so each of them gets one of the six integer types.
        if (is_bitwise(static_cast<Op>(o)) && (t + 2 * o) % 6 != 0) continue;
        Case test{.collective = algorithm.collective,
                  .algorithm = std::string(algorithm.name),
                  .type = static_cast<DType>(t),
                  .op = static_cast<Op>(o),
                  .seed = ++seed};
        // All combinations would take too long, so size, placement and data vary with the number of the case.
        test.count = counts[seed % counts.size()];
        test.misalignment = (seed % 3) * (seed % 5) * 7 % 64;
        test.in_place = seed % 2 == 0;
        test.async = seed % 7 == 0;
        test.exact = seed % 4 < 2;
        test.root = static_cast<Rank>(seed % p);
        test.prescale = is_floating(test.type) && reduces && seed % 5 == 0 ? 0.25 : 1.0;
        test.uneven = takes_counts(algorithm.collective) && seed % 3 == 0;
        cases.push_back(test);
      }
    }
  }
  return cases;
}

Case random_case(std::uint64_t seed, Rank ranks) {
  base::Random random(seed, 7);
  const auto& algorithm = schedule::algorithms()[random.below(schedule::algorithms().size())];
  const bool reduces = schedule::is_reduction(algorithm.collective);
  Case test{.collective = algorithm.collective, .seed = seed};
  if (random.below(3) != 0) test.algorithm = algorithm.name;
  test.type = static_cast<DType>(random.below(dtype_count));
  test.op = static_cast<Op>(random.below(ops_of(test.type)));
  constexpr std::array<std::size_t, 5> limits{4, 40, 400, 4000, 20000};
  test.count = random.below(limits[random.below(limits.size())]);
  test.misalignment = random.below(64);
  test.root = static_cast<Rank>(random.below(static_cast<std::uint64_t>(ranks)));
  test.in_place = random.below(2) == 0;
  test.async = random.below(4) == 0;
  test.exact = random.below(2) == 0;
  test.uneven = takes_counts(algorithm.collective) && random.below(2) == 0;
  if (reduces && is_floating(test.type) && random.below(4) == 0) test.prescale = 0.375;
  return test;
}

Case random_node_case(std::uint64_t seed, Rank ranks) {
  Case test = random_case(seed, ranks);
  base::Random random(seed, 9);
  test.algorithm.clear();
  test.symmetric = random.below(2) == 0;
  test.mixed = random.below(3) == 0;
  test.canonical_order = random.below(5) == 0;
  return test;
}

Case random_device_case(std::uint64_t seed, Rank ranks) {
  Case test = random_case(seed, ranks);
  base::Random random(seed, 13);
  test.algorithm.clear();
  test.mixed = random.below(3) == 0;
  test.any_order = random.below(4) == 0;
  test.canonical_order = !test.any_order && random.below(2) == 0;
  test.count += 1;  // calls without elements do not use the device
  return test;
}

Case random_library_case(std::uint64_t seed, Rank ranks) {
  Case test = random_case(seed, ranks);
  base::Random random(seed, 11);
  constexpr std::array types{DType::f32, DType::f64, DType::i8,  DType::u8,
                             DType::i32, DType::u32, DType::i64, DType::u64};
  constexpr std::array ops{Op::sum, Op::product, Op::average};
  const auto any = [&](const auto& list) { return list[random.below(list.size())]; };
  test.algorithm = "mpi";
  if (test.collective == Collective::reduce) test.collective = Collective::allreduce;
  test.type = any(types);
  if (is_floating(test.type)) test.op = any(ops);
  if (!is_floating(test.type) && test.op == Op::average) test.op = Op::sum;
  const bool sums = test.op == Op::sum || test.op == Op::product;
  if (!is_floating(test.type) && !is_signed_integer(test.type) && !sums && !is_bitwise(test.op))
    test.op = Op::sum;
  if (test.type == DType::u8) test.type = DType::u64;
  if (test.type == DType::i8 && !is_bitwise(test.op)) test.op = random.below(2) == 0 ? Op::min : Op::max;
  test.prescale = 1.0;
  test.uneven = false;
  test.any_order = ranks > 2 || random.below(2) == 0;
  test.mixed = random.below(3) == 0;
  test.symmetric = random.below(4) == 0;
  return test;
}

}  // namespace tutti::conformance
