#include <algorithm>
#include <map>
#include <vector>

#include "base/canonical.hpp"
#include "base/random.hpp"
#include "schedule/schedule.hpp"
#include "support/local.hpp"
#include "tutti/communicator.hpp"
#include "unit/bits/bits.hpp"

using namespace tutti;
using schedule::Collective;

namespace {

using Bytes = std::vector<std::byte>;

constexpr std::array<Rank, 5> rank_counts{1, 2, 3, 5, 8};
constexpr std::array<std::size_t, 2> sizes{3, 1003};  // elements

/// The number of mantissa bits and the exponent bias of a floating type.
struct FloatFormat {
  unsigned mantissa;
  std::uint64_t bias;
};

FloatFormat format_of(DType type) {
  if (type == DType::f64) return {52, 1023};
  if (type == DType::f32) return {23, 127};
  return type == DType::f16 ? FloatFormat{10, 15} : FloatFormat{7, 127};
}

/// Returns the bits of one number. Integers are uniform. Most floats have a magnitude between 1/8 and 16, so
/// that sums are inexact; some are 0, subnormal, infinite or NaN.
std::uint64_t element(DType type, std::size_t index, Rank rank) {
  const std::uint64_t random = base::mix(base::mix(index) + static_cast<std::uint64_t>(rank));
  if (!is_floating(type)) return random;
  const auto [mantissa, bias] = format_of(type);
  const std::uint64_t sign = (random & 1U) << (8 * size_of(type) - 1);
  const std::uint64_t fraction = random >> (64 - mantissa);
  const std::uint64_t special = base::mix(random) % 400;
  if (special == 0) return sign;
  if (special == 1) return sign | fraction;
  if (special == 2) return sign | (2 * bias + 1) << mantissa;
  if (special == 3) return sign | (2 * bias + 1) << mantissa | fraction | 1U;
  return sign | (bias - 3 + (random >> 1U) % 7) << mantissa | fraction;
}

/// Returns the contribution of a rank. An element depends on its index and the rank only, not on the
/// number of elements.
Bytes contribution(DType type, Rank rank, std::size_t count) {
  const std::size_t width = size_of(type);
  Bytes bytes(count * width);
  for (std::size_t i = 0; i < bytes.size(); ++i)
    bytes[i] = static_cast<std::byte>(element(type, i / width, rank) >> 8 * (i % width));
  return bytes;
}

/// With one rank there is nothing to add or divide. Collectives copy the input, and a copy keeps
/// the bits of NaN.
std::uint64_t divisor_of(Op op, Rank ranks) {
  return op == Op::average && ranks > 1 ? static_cast<std::uint64_t>(ranks) : 0;
}

template <class Each>
void for_types_and_ops(const Each& each) {
  for (std::size_t type = 0; type < dtype_count; ++type) {
    // Bitwise reductions leave no choice of bits, so they need no record.
    for (const Op op : {Op::sum, Op::average, Op::min, Op::max, Op::product})
      each(static_cast<DType>(type), op);
  }
}

/// Combines all contributions by one call of reduce_many().
Bytes reduced_at_once(DType type, Op op, Rank ranks, std::size_t count) {
  std::vector<Bytes> inputs;
  std::vector<const void*> pointers;
  for (Rank rank = 0; rank < ranks; ++rank) inputs.push_back(contribution(type, rank, count));
  for (const Bytes& input : inputs) pointers.push_back(input.data());
  Bytes result(count * size_of(type));
  simd::reduce_many(op, type, {result.data(), type}, pointers, type, count, divisor_of(op, ranks));
  return result;
}

/// Combines all contributions by calls of reduce() for two arrays, with partial results of the
/// accumulator type.
Bytes reduced_in_pairs(DType type, Op op, Rank ranks, std::size_t count) {
  const DType wide = simd::accumulator(type, op);
  const auto widened = [&](std::uint32_t rank) {
    const Bytes input = contribution(type, static_cast<Rank>(rank), count);
    Bytes result(count * size_of(wide));
    simd::convert(type, op, {result.data(), wide}, {input.data(), type}, count);
    return result;
  };
  const auto combine = [&](const Bytes& a, const Bytes& b) {
    Bytes result(a.size());
    simd::reduce(op, type, {result.data(), wide}, {a.data(), wide}, {b.data(), wide}, count);
    return result;
  };
  const Bytes sum = base::canonical_sum(static_cast<std::uint32_t>(ranks), widened, combine);
  Bytes result(count * size_of(type));
  simd::convert(type, op, {result.data(), type}, {sum.data(), wide}, count, divisor_of(op, ranks));
  return result;
}

/// One way to reduce over ranks.
struct Way {
  Collective collective = Collective::allreduce;
  std::string_view algorithm;  ///< empty: chosen by the selector
};

/// Returns the whole result on every rank, for any collective.
Bytes reduced(Communicator& world, const Way& way, DType type, Op op, std::size_t count) {
  const CallOptions options{.algorithm = way.algorithm};
  const std::size_t width = size_of(type);
  const auto ranks = static_cast<std::size_t>(world.size());
  if (way.collective == Collective::reduce_scatter) {
    const std::size_t part = (count + ranks - 1) / ranks;
    const Bytes input = contribution(type, world.rank(), part * ranks);
    Bytes mine(part * width);
    Bytes result(input.size());
    world.reduce_scatter({input.data(), part * static_cast<std::size_t>(world.size()), type},
                         {mine.data(), part, type}, op, options);
    world.allgather({mine.data(), part, type},
                    {result.data(), part * static_cast<std::size_t>(world.size()), type});
    result.resize(count * width);
    return result;
  }
  Bytes result = contribution(type, world.rank(), count);
  if (way.collective == Collective::allreduce) {
    world.allreduce({result.data(), count, type}, op, options);
  } else {
    const Rank root = world.size() - 1;
    world.reduce({result.data(), count, type}, op, root, options);
    world.broadcast({result.data(), count, type}, root);
  }
  return result;
}

/// Returns hashes for each rank count, by type and operator.
using Hashes = std::map<std::string, std::map<Rank, std::string>>;

std::string name_of_case(DType type, Op op) {
  return fmt::format("{} {}", name_of(type), name_of(op));
}

/// Returns hashes of the loops alone, which add in canonical order.
Hashes hashes_of_loops() {
  Hashes hashes;
  for_types_and_ops([&](DType type, Op op) {
    for (const Rank ranks : rank_counts) {
      bits::Hash at_once;
      bits::Hash in_pairs;
      for (const std::size_t size : sizes) {
        at_once.add(reduced_at_once(type, op, ranks, size));
        in_pairs.add(reduced_in_pairs(type, op, ranks, size));
      }
      if (ranks > 1) CHECK(at_once.text() == in_pairs.text());
      hashes[name_of_case(type, op)][ranks] = at_once.text();
    }
  });
  return hashes;
}

/// Adds hashes of all types and operators for each algorithm. `where` says how ranks are connected.
void add_hashes(std::map<std::string, Hashes>& hashes, Rank ranks, const LocalOptions& options,
                const std::vector<Way>& ways, const std::string& where) {
  std::vector<std::map<std::string, Hashes>> found(static_cast<std::size_t>(ranks));
  run_local(ranks, options, [&](Communicator& world) {
    for (const Way& way : ways) {
      const std::string name = fmt::format("{} {}", schedule::name_of(way.collective),
                                           way.algorithm.empty() ? where : way.algorithm);
      Hashes& mine = found[static_cast<std::size_t>(world.rank())][name];
      for_types_and_ops([&](DType type, Op op) {
        bits::Hash hash;
        for (const std::size_t size : sizes) hash.add(reduced(world, way, type, op, size));
        mine[name_of_case(type, op)][ranks] = hash.text();
      });
    }
  });
  for (const auto& of_rank : found) CHECK(of_rank == found.front());
  for (const auto& [way, of_way] : found.front()) {
    for (const auto& [name, of_ranks] : of_way) hashes[way][name].insert(of_ranks.begin(), of_ranks.end());
  }
}

/// Returns hashes of all algorithms over messages, and of the default algorithms on one node and on two.
std::map<std::string, Hashes> hashes_of_collectives() {
  const std::vector<Way> chosen{
      {Collective::allreduce, {}}, {Collective::reduce_scatter, {}}, {Collective::reduce, {}}};
  std::vector<Way> named;
  for (const schedule::Algorithm& algorithm : schedule::algorithms()) {
    if (schedule::is_reduction(algorithm.collective)) named.push_back({algorithm.collective, algorithm.name});
  }
  std::map<std::string, Hashes> hashes;
  for (const Rank ranks : rank_counts) {
    LocalOptions options;
    options.core.timeout = Seconds(60);
    add_hashes(hashes, ranks, options, named, "");
    options.shared_memory = true;
    add_hashes(hashes, ranks, options, chosen, "in one node");
    for (Rank rank = 0; rank < ranks; ++rank) options.nodes.push_back(2 * rank < ranks ? 0 : 1);
    add_hashes(hashes, ranks, options, chosen, "over two nodes");
  }
  return hashes;
}

}  // namespace

TEST_CASE("reductions have the recorded bits on every instruction set") {
  bits::check_all_targets("bits-reductions.txt", [] {
    std::string text = "Hashes of reductions over 1, 2, 3, 5 and 8 ranks, in canonical order.\n";
    for (const auto& [name, of_ranks] : hashes_of_loops()) {
      text += name;
      for (const auto& [ranks, hash] : of_ranks) text += " " + hash;
      text += "\n";
    }
    return text;
  });
}

TEST_CASE("collectives have the recorded bits with every algorithm") {
  const Hashes canonical = hashes_of_loops();
  std::string text =
      "Hashes of collectives over 1, 2, 3, 5 and 8 ranks. '=': as in bits-reductions.txt, like all that is "
      "not here.\n";
  for (const auto& [way, of_way] : hashes_of_collectives()) {
    text += way + "\n";
    for (const auto& [name, of_ranks] : of_way) {
      if (of_ranks == canonical.at(name)) continue;
      text += fmt::format("{}, {}", way, name);
      for (const auto& [ranks, hash] : of_ranks)
        text += hash == canonical.at(name).at(ranks) ? " =" : " " + hash;
      text += "\n";
    }
  }
  bits::check("bits-collectives.txt", text);
}
