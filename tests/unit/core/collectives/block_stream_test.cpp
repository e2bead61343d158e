// Tests the collectives in shared memory that only copy blocks: gather, scatter, alltoall and alltoallv.
#include <algorithm>
#include <array>
#include <cstdint>
#include <functional>
#include <numeric>
#include <span>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;

namespace {

using Byte = std::uint8_t;
using Counts = std::vector<std::size_t>;
constexpr std::size_t longest_block = 40'000;
constexpr Byte untouched = 255;

/// Lengths around all limits: of the two parts of a slot, and of one or more chunks.
std::size_t random_length(base::Random& random) {
  const std::array<std::size_t, 6> limits{1, 20, 70, 3000, 9000, longest_block};
  return random.below(limits.at(random.below(limits.size())));
}

void append_block(std::vector<Byte>& bytes, Rank from, Rank to, std::size_t count) {
  for (std::size_t i = 0; i < count; ++i)
    bytes.push_back(
        static_cast<Byte>((i + i / 251 + static_cast<std::size_t>(17 * from + 5 * to)) % untouched));
}

/// A call that all ranks draw alike, as one rank sees it.
struct BlockCall {
  enum class Kind : std::uint8_t { gather, scatter, alltoall, alltoallv };

  BlockCall(base::Random& random, Rank rank, Rank ranks)
      : kind(static_cast<Kind>(std::min<std::uint64_t>(3, random.below(6)))),
        root(static_cast<Rank>(random.below(static_cast<std::uint64_t>(ranks)))) {
    const std::size_t equal = random_length(random);
    const std::size_t limit = 1 + random_length(random);
    const auto symmetry = random.below(3);
    for (Rank from = 0; from < ranks; ++from) {
      const bool is_drawn = random.below(2) == 0;
      if (from == rank) is_symmetric = symmetry == 2 ? is_drawn : symmetry == 1;
      for (Rank to = 0; to < ranks; ++to) {
        const bool is_sent = (kind != Kind::gather || to == root) && (kind != Kind::scatter || from == root);
        const std::size_t count = kind == Kind::alltoallv ? random_length(random) % limit
                                  : is_sent               ? equal
                                                          : 0;
        if (from == rank) append_block(input, from, to, in_counts.emplace_back(count));
        if (to == rank) append_block(expected, from, to, out_counts.emplace_back(count));
      }
    }
  }

  Work start(Communicator& group, std::span<const Byte> in, std::span<Byte> out) const {
    switch (kind) {
      case Kind::gather: return group.gather_async(in, out, root);
      case Kind::scatter: return group.scatter_async(in, out, root);
      case Kind::alltoall: return group.alltoall_async(in, out);
      default: return group.alltoallv_async(in, Counts(in_counts), out, Counts(out_counts));
    }
  }

  void run(Communicator& group, std::span<const Byte> in, std::span<Byte> out) const {
    switch (kind) {
      case Kind::gather: return group.gather(in, out, root);
      case Kind::scatter: return group.scatter(in, out, root);
      case Kind::alltoall: return group.alltoall(in, out);
      default: return group.alltoallv(in, in_counts, out, out_counts);
    }
  }

  Kind kind;
  Rank root;
  bool is_symmetric = false;
  Counts in_counts;
  Counts out_counts;
  std::vector<Byte> input;
  std::vector<Byte> expected;
};

void make_random_block_calls(Communicator& group) {
  const std::size_t room = longest_block * static_cast<std::size_t>(group.size()) + 1;
  Buffer<Byte> symmetric = group.allocate<Byte>(2 * room);
  std::vector<Byte> ordinary(2 * room);
  base::Random random(static_cast<std::uint64_t>(group.size()));
  const std::uint64_t messages = group.traffic().messages;
  for (int number = 0; number < 150; ++number) {
    const BlockCall call(random, group.rank(), group.size());
    const std::span<Byte> memory(call.is_symmetric ? symmetric.data() : ordinary.data(), 2 * room);
    const std::span<Byte> in = memory.first(call.input.size());
    const std::span<Byte> out = memory.subspan(room, call.expected.size());
    std::ranges::copy(call.input, in.begin());
    std::ranges::fill(memory.subspan(room, out.size() + 1), untouched);
    // Blocking and asynchronous calls of different ranks must fit together.
    (number + group.rank()) % 3 == 0 ? call.start(group, in, out).wait() : call.run(group, in, out);
    base::require(std::ranges::equal(out, call.expected) && memory[room + out.size()] == untouched,
                  "call {} of kind {} is wrong", number, static_cast<int>(call.kind));
  }
  base::require(group.traffic().messages == messages, "the calls have sent messages");
}

}  // namespace

TEST_CASE("blocks of any length reach their ranks, from private and symmetric memory") {
  for (const Rank ranks : {2, 3, 7}) {
    for (const std::size_t chunk_bytes : {4096, 65'536}) {
      CAPTURE(ranks, chunk_bytes);
      LocalOptions options{.shared_memory = true};
      options.core.shm_chunk_bytes = chunk_bytes;
      CHECK_NOTHROW(run_local(ranks, options, make_random_block_calls));
    }
  }
}

TEST_CASE("counts of an alltoallv that disagree fail on all ranks, before any output is written") {
  const std::vector<std::int32_t> nodes = GENERATE(std::vector{0, 0, 0}, std::vector{0, 1, 2});
  for (const std::size_t count : {1, 500, 100'000}) {
    // The second expectation has the right sum.
    for (const Counts& wrong : {Counts{count, count - 1, count}, Counts{count, count - 1, count + 1}}) {
      const auto errors = local_errors(3, {.shared_memory = true, .nodes = nodes}, [&](Communicator& group) {
        const Counts equal(3, count);
        const Counts& expected = group.rank() == 0 ? wrong : equal;
        std::vector<Byte> out(std::reduce(expected.begin(), expected.end()), untouched);
        try {
          group.alltoallv(std::vector<Byte>(3 * count), equal, out, expected);
        } catch (const MismatchError&) {
          if (std::ranges::count(out, untouched) == std::ssize(out)) throw;
        }
      });
      for (const std::string& error : errors)
        CHECK_THAT(error, ContainsSubstring("in_counts[r] of each rank s"));
      const auto names = [&](Rank sender) {
        return ContainsSubstring(
            fmt::format("rank {} (in this process) sends {} elements to this rank, which expects {}", sender,
                        count, wrong[static_cast<std::size_t>(sender)]));
      };
      CHECK_THAT(errors[0], names(1) || names(2));
    }
  }
}
