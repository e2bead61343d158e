#include "compressed_allreduce/compressed_allreduce.hpp"

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cmath>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "support/catch.hpp"
#include "support/codecs.hpp"
#include "support/difference.hpp"
#include "support/local.hpp"
#include "unit/compression/compressed_allreduce/coded_bucket.hpp"

using namespace tutti;
using namespace tutti::compressed_allreduce;

namespace {

float gradient(std::size_t element, Rank rank, std::uint64_t step) {
  base::Random random(element + 7, static_cast<std::uint64_t>(rank) * 1000 + step);
  return static_cast<float>(random.normal());
}

}  // namespace

TEST_CASE("a value that is always zero stays zero, unless the descriptor of the codec says otherwise") {
  for (const CodecDescriptor& descriptor : codecs::codec_table()) {
    for (const std::string& spec : specs_of(descriptor)) {
      std::atomic<bool> has_moved = false;
      run_local(3, {}, [&](Communicator& world) {
        Setup setup(spec, {500, 40, 1300}, world.size());
        for (ParameterSlice& run : setup.chunk.runs) run.rows = 20;
        // Some blocks have more entries than a sparse codec selects, and others have fewer.
        const auto is_zero = [](std::size_t i) { return i < 900 ? i % 3 == 0 : i % 97 != 0; };
        std::vector<float> bucket(setup.size);
        for (std::uint64_t step = 0; step < 4; ++step) {
          for (std::size_t i = 0; i < bucket.size(); ++i)
            bucket[i] = is_zero(i) ? 0 : gradient(i, world.rank(), step);
          setup.run(world, bucket, Op::average, step);
          for (std::size_t i = 0; i < bucket.size(); ++i) {
            if (is_zero(i) && bucket[i] != 0) has_moved = true;
          }
        }
      });
      INFO(spec);
      CHECK(has_moved != descriptor.keeps_zeros);
    }
  }
}

TEST_CASE("compressed sums and averages are accurate, and equal on every rank") {
  for (const CodecDescriptor& descriptor : codecs::codec_table()) {
    const std::string& name = descriptor.name;
    for (const Rank ranks : {1, 2, 3, 5}) {
      for (const Op op : {Op::sum, Op::average}) {
        std::mutex mutex;
        std::vector<std::vector<float>> results;
        run_local(ranks, {}, [&](Communicator& world) {
          Setup setup(name, {500, 40, 1300}, ranks);
          std::vector<float> bucket(setup.size);
          for (std::size_t i = 0; i < bucket.size(); ++i) bucket[i] = gradient(i, world.rank(), 0);
          setup.run(world, bucket, op, 0);
          const std::scoped_lock lock(mutex);
          results.push_back(bucket);
        });
        double error = 0;
        double norm = 0;
        for (std::size_t i = 0; i < results[0].size(); ++i) {
          double exact = 0;
          for (Rank r = 0; r < ranks; ++r) exact += static_cast<double>(gradient(i, r, 0));
          if (op == Op::average) exact /= ranks;
          error += std::pow(exact - static_cast<double>(results[0][i]), 2);
          norm += exact * exact;
        }
        INFO(name << ", " << ranks << " ranks: relative error " << std::sqrt(error / norm));
        CHECK(std::sqrt(error / norm) < descriptor.max_error);
        for (const auto& result : results) CHECK(result == results[0]);
      }
    }
  }
}

TEST_CASE("without owners, the result is the sum of all encodings, added in the order of ranks") {
  for (const CodecDescriptor& entry : codecs::codec_table()) {
    const std::string name(entry.name);
    if (codecs::make_codec(name)->aggregation() == Aggregation::by_owner) continue;
    for (const Rank ranks : {1, 2, 3, 5}) {
      for (const Op op : {Op::sum, Op::average}) {
        const std::vector<std::size_t> counts{5000, 40, 0, 9000};
        std::mutex mutex;
        std::vector<std::vector<float>> results;
        std::vector<std::vector<float>> expected(2);
        run_local(ranks, {}, [&](Communicator& world) {
          Setup setup(name, counts, ranks);
          std::vector<float> bucket(setup.size);
          for (std::uint64_t step = 0; step < 2; ++step) {
            for (std::size_t i = 0; i < bucket.size(); ++i) bucket[i] = gradient(i, world.rank(), step);
            setup.run(world, bucket, op, step);
            const std::scoped_lock lock(mutex);
            results.push_back(bucket);
            expected[step].resize(bucket.size());
          }
        });
        // The expected result is computed without communication.
        std::vector<Setup> setups;
        for (Rank r = 0; r < ranks; ++r) setups.emplace_back(name, counts, ranks);
        for (std::uint64_t step = 0; step < 2; ++step) {
          for (Rank r = 0; r < ranks; ++r) {
            Setup& setup = setups[static_cast<std::size_t>(r)];
            for (const ParameterSlice& run : setup.chunk.runs) {
              std::vector<float> in(run.count);
              for (std::size_t i = 0; i < in.size(); ++i) in[i] = gradient(run.at + i, r, step);
              const TensorSlice slice{.parameter = run.parameter,
                                      .size = run.size,
                                      .step = step,
                                      .seed = 5,
                                      .rank = r,
                                      .ranks = ranks};
              std::vector<std::byte> bytes(setup.codec->max_bytes(run.count));
              bytes.resize(setup.codec->encode(slice, in, setup.states[run.parameter]->local, bytes));
              setup.codec->decode_add(slice, bytes, std::span(expected[step]).subspan(run.at, run.count));
            }
          }
          if (op == Op::average)
            for (float& x : expected[step]) x /= static_cast<float>(ranks);
        }
        INFO(name << ", " << ranks << " ranks");
        REQUIRE(results.size() == 2 * static_cast<std::size_t>(ranks));
        // With up to three ranks, canonical order is the order of ranks.
        const bool exact = ranks <= 3 || codecs::make_codec(name)->aggregation() != Aggregation::allreduce;
        const auto same = [exact](const std::vector<float>& a, const std::vector<float>& b) {
          return std::ranges::equal(
              a, b, [exact](float x, float y) { return x == y || (!exact && std::abs(x - y) < 1e-5F); });
        };
        for (const auto& result : results) CHECK((same(result, expected[0]) || same(result, expected[1])));
      }
    }
  }
}

TEST_CASE("with error feedback, applied sums and residuals add up to the gradients") {
  constexpr Rank ranks = 4;
  constexpr std::uint64_t steps = 200;
  for (const std::string& name : some_codec_specs(&Codec::has_feedback)) {
    std::mutex mutex;
    std::vector<double> balance(900);
    run_local(ranks, {}, [&](Communicator& world) {
      Setup setup(name, {600, 300}, ranks);
      std::vector<float> bucket(setup.size);
      std::vector<double> mine(setup.size);
      for (std::uint64_t step = 0; step < steps; ++step) {
        for (std::size_t i = 0; i < bucket.size(); ++i) {
          bucket[i] = gradient(i, world.rank(), step);
          mine[i] += static_cast<double>(bucket[i]);
        }
        setup.run(world, bucket, Op::average, step);
        // p · applied is the sum over the p ranks, which subtract it once each.
        for (std::size_t i = 0; i < bucket.size(); ++i) mine[i] -= static_cast<double>(bucket[i]);
      }
      std::size_t at = 0;
      for (const auto& state : setup.owned) {
        const auto local = state->local.array(residual_name);
        const auto owner = state->owner.array(residual_name);
        for (std::size_t i = 0; i < local.size(); ++i)
          mine[at + i] -= static_cast<double>(local[i]) + ranks * static_cast<double>(owner[i]);
        at += local.size();
      }
      const std::scoped_lock lock(mutex);
      for (std::size_t i = 0; i < mine.size(); ++i) balance[i] += mine[i];
    });
    const double worst = largest_magnitude(balance);
    INFO(name << ": " << worst);
    CHECK(worst < 2e-3);  // 800 gradients of size 1 in fp32
  }
}

TEST_CASE("different bucket sizes or codecs are an error on every rank") {
  for (const bool other_codec : {false, true}) {
    std::atomic<int> told = 0;
    run_local(3, {}, [&](Communicator& world) {
      const bool odd = world.rank() == 2;
      Setup setup(odd && other_codec ? "int8" : "bf16", {odd && !other_codec ? 900U : 1000U}, 3);
      std::vector<float> bucket(setup.size, 1.0F);
      try {
        setup.run(world, bucket, Op::sum, 0);
      } catch (const MismatchError&) {
        ++told;
      }
      while (told < 3) std::this_thread::sleep_for(std::chrono::milliseconds(1));
    });
    CHECK(told == 3);
  }
}
