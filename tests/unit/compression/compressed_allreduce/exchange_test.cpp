// Tests that an exchange passes every part to the right ranks, with and without owners.
#include "compressed_allreduce/exchange.hpp"

#include <cstring>
#include <memory>
#include <vector>

#include "base/error.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;
using compressed_allreduce::Exchange;

namespace {

struct Options {
  bool owners = false;
  int rounds = 1;
};

/// Sums of numbers: the part of rank r has r numbers. Each rank contributes 100 · round + its number.
class Numbers final : public Exchange {
 public:
  Numbers(const Options& options, Rank rank, Rank ranks, std::vector<int>& results)
      : options_(options), rank_(rank), ranks_(ranks), results_(results) {
    for (Rank r = 0; r < ranks; ++r)
      offsets_.push_back(offsets_.back() + static_cast<std::size_t>(r) * sizeof(int));
  }

  bool has_owners() const override { return options_.owners; }

  void pack(std::byte* out) override {
    if (!options_.owners) fill(out, rank_);
  }

  void pack_for(Rank owner, std::byte* out) override { fill(out, owner); }

  void reduce(std::span<const std::byte* const> contributions, std::byte* out) override {
    for (std::size_t i = 0; i < static_cast<std::size_t>(rank_); ++i) {
      int sum = 0;
      for (const std::byte* from : contributions) {
        int value = 0;
        std::memcpy(&value, from + i * sizeof value, sizeof value);
        sum += value;
      }
      std::memcpy(out + i * sizeof sum, &sum, sizeof sum);
    }
  }

  void unpack(const std::byte* parts) override {
    for (std::size_t at = 0; at < bytes(); at += sizeof(int)) {
      results_.emplace_back();
      std::memcpy(&results_.back(), parts + at, sizeof(int));
    }
  }

  std::unique_ptr<Exchange> next() override {
    Options rest = options_;
    if (--rest.rounds == 0) return nullptr;
    return std::make_unique<Numbers>(rest, rank_, ranks_, results_);
  }

 private:
  void fill(std::byte* out, Rank owner) const {
    const int value = 100 * options_.rounds + rank_;
    for (Rank i = 0; i < owner; ++i)
      std::memcpy(out + static_cast<std::size_t>(i) * sizeof value, &value, sizeof value);
  }

  Options options_;
  Rank rank_;
  Rank ranks_;
  std::vector<int>& results_;
};

std::vector<int> expected(const Options& options, Rank ranks) {
  std::vector<int> values;
  for (int round = options.rounds; round > 0; --round) {
    for (Rank owner = 0; owner < ranks; ++owner) {
      const int sum = ranks * 100 * round + ranks * (ranks - 1) / 2;
      values.insert(values.end(), static_cast<std::size_t>(owner),
                    options.owners ? sum : 100 * round + owner);
    }
  }
  return values;
}

}  // namespace

TEST_CASE("exchanges pass every part to the ranks that need it") {
  for (const Rank ranks : {1, 2, 3, 5}) {
    for (const Options& options :
         {Options{}, Options{.owners = true}, Options{.rounds = 3}, Options{.owners = true, .rounds = 4}}) {
      run_local(ranks, {}, [&](Communicator& world) {
        std::vector<int> results;
        const collectives::Call call{.input = &results, .output = &results, .count = 1, .name = "numbers"};
        collectives::CommunicatorState& state = collectives::state_of(world);
        const auto make = [&](collectives::FailureDetector&, std::uint32_t sequence) {
          return make_exchange_task(std::make_unique<Numbers>(options, world.rank(), ranks, results), state,
                                    sequence, {nullptr, sequence});
        };
        Work(state.start(call, make)).wait();
        if (results != expected(options, ranks)) throw Error("wrong values");
      });
    }
  }
}
