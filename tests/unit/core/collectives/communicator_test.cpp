#include "tutti/communicator.hpp"

#include <array>
#include <atomic>
#include <limits>
#include <mutex>
#include <numeric>
#include <string>
#include <thread>
#include <vector>

#include "base/error.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;

namespace {

/// Collects failed expectations of all ranks as one text. Catch2's macros may only be used on
/// the main thread.
class Findings {
 public:
  void expect(bool ok, const std::string& what) {
    if (ok) return;
    const std::scoped_lock lock(mutex_);
    text_ += what + "; ";
  }

  std::string text() const { return text_; }

 private:
  std::mutex mutex_;
  std::string text_;
};

LocalOptions with_timeout() {
  LocalOptions options;
  options.core.timeout = Seconds(30);
  return options;
}

}  // namespace

TEST_CASE("typed calls return the documented results") {
  for (const Rank ranks : {1, 2, 3, 5, 8}) {
    Findings findings;
    run_local(ranks, with_timeout(), [&](Communicator& world) {
      const auto p = static_cast<float>(ranks);
      const auto me = static_cast<float>(world.rank());
      const auto r = static_cast<std::size_t>(world.rank());
      std::vector<float> data{me, 2 * me};
      world.allreduce(data, Op::sum);
      findings.expect(data[0] == p * (p - 1) / 2 && data[1] == p * (p - 1), "allreduce in place");
      const std::vector<double> in{1.0 + me};
      std::vector<double> out(1);
      world.allreduce(in, out, Op::max);
      findings.expect(out[0] == p && in[0] == 1.0 + me, "allreduce out of place");
      std::vector<std::int32_t> all(static_cast<std::size_t>(ranks), world.rank());
      std::vector<std::int32_t> block(1);
      world.reduce_scatter(all, block, Op::sum);
      findings.expect(block[0] == ranks * (ranks - 1) / 2, "reduce_scatter");
      block[0] = world.rank();
      std::vector<std::int32_t> gathered(all.size());
      world.allgather(block, gathered);
      findings.expect(gathered[r] == world.rank() && gathered.back() == ranks - 1, "allgather");
      std::vector<std::uint8_t> text(3, static_cast<std::uint8_t>(world.rank()));
      world.broadcast(text, ranks - 1);
      findings.expect(text[2] == ranks - 1, "broadcast");
      std::vector<std::int64_t> total{world.rank()};
      world.reduce(total, Op::sum, ranks / 2);
      findings.expect(total[0] == (world.rank() == ranks / 2 ? ranks * (ranks - 1) / 2 : world.rank()),
                      "reduce");
      world.barrier();
    });
    CHECK(findings.text().empty());
    INFO(findings.text());
  }
}

TEST_CASE("an average of 64-bit integers is right on every backend, although their sum does not fit") {
  constexpr std::int64_t lowest = std::numeric_limits<std::int64_t>::min();
  constexpr std::uint64_t highest = std::numeric_limits<std::uint64_t>::max();
  constexpr std::int64_t nanoseconds = 1'790'000'000'000'000'000;  // a time in 2026
  for (const Rank ranks : {1, 2, 3, 6, 8}) {
    LocalOptions messages = with_timeout();
    LocalOptions node = with_timeout();
    node.shared_memory = true;
    LocalOptions nodes = node;
    for (Rank rank = 0; rank < ranks; ++rank) nodes.nodes.push_back(2 * rank < ranks ? 0 : 1);
    for (const LocalOptions& options : {messages, node, nodes}) {
      Findings findings;
      run_local(ranks, options, [&](Communicator& world) {
        std::vector<std::int64_t> times{nanoseconds + 2 * world.rank(), lowest, -3 * world.rank()};
        world.allreduce(times, Op::average);
        // The third sum is -3 · ranks · (ranks - 1) / 2; quotients are rounded toward zero.
        findings.expect(
            times == std::vector<std::int64_t>{nanoseconds + ranks - 1, lowest, -3 * (ranks - 1) / 2}, "i64");
        std::vector<std::uint64_t> large(static_cast<std::size_t>(ranks), highest);
        std::vector<std::uint64_t> block(1);
        world.reduce_scatter(large, block, Op::average);
        findings.expect(block[0] == highest, "u64");
      });
      INFO(ranks << " ranks");
      CHECK(findings.text() == "");
    }
  }
}

TEST_CASE("many asynchronous operations can be in flight and can be waited for in any order") {
  for (const bool thread : {false, true}) {
    auto options = with_timeout();
    options.background_thread = thread;
    options.core.segment_bytes = 128;
    Findings findings;
    run_local(4, options, [&](Communicator& world) {
      constexpr int operations = 200;  // more than the window of tags
      std::vector<std::vector<float>> buffers;
      std::vector<Work> works;
      for (int i = 0; i < operations; ++i)
        buffers.emplace_back(static_cast<std::size_t>(i) + 1, static_cast<float>(world.rank() + i));
      for (auto& buffer : buffers) works.push_back(world.allreduce_async(buffer, Op::sum));
      float one = 1;
      world.allreduce(one, Op::sum);  // a blocking call between asynchronous ones
      findings.expect(one == 4, "blocking between asynchronous");
      for (std::size_t i = operations; i-- > 0;) {
        works[i].wait();
        works[i].wait();  // waiting again has no effect
        findings.expect(buffers[i].back() == 6.0F + 4.0F * static_cast<float>(i),
                        "asynchronous " + std::to_string(i));
      }
    });
    INFO(findings.text());
    CHECK(findings.text().empty());
  }
}

TEST_CASE(
    "any number of asynchronous calls return while a rank is late, and a mismatch among them is found") {
  constexpr std::size_t calls = 700;
  const std::size_t differing = GENERATE(as<std::size_t>(), 700, 0, 300);  // the first is none
  auto options = with_timeout();
  options.background_thread = GENERATE(false, true);
  options.shared_memory = true;
  options.nodes = GENERATE(values<std::vector<std::int32_t>>({{0, 0, 0}, {0, 1, 2}, {0, 0, 1}}));
  CAPTURE(differing, options.background_thread, options.nodes);
  std::atomic<int> have_started = 0;
  const std::vector<std::string> errors = local_errors(3, options, [&](Communicator& world) {
    while (world.rank() == 1 && have_started < 2) std::this_thread::sleep_for(Seconds(1e-3));
    std::vector<std::vector<float>> buffers;
    for (std::size_t i = 0; i < calls; ++i)
      buffers.emplace_back(i == differing && world.rank() == 1 ? 5
                           : i % 50 == 1                       ? 70'000
                                                               : 3,
                           static_cast<float>(i));
    std::vector<Work> works;
    for (auto& buffer : buffers) works.push_back(world.allreduce_async(buffer, Op::sum));
    ++have_started;
    for (std::size_t i = calls; i-- > 0;) {
      works[i].wait();
      if (buffers[i].back() != 3 * static_cast<float>(i)) throw Error("a wrong sum");
    }
  });
  for (const std::string& error : errors) {
    if (differing == calls)
      CHECK(error.empty());
    else
      CHECK_THAT(error, ContainsSubstring("call the same operations"));
  }
}

TEST_CASE("Work::test() makes progress without a thread, and the destructor of Work completes it") {
  Findings findings;
  run_local(3, with_timeout(), [&](Communicator& world) {
    std::vector<float> data(1000, 1.0F);
    Work work = world.allreduce_async(data, Op::sum);
    while (!work.test()) {
    }
    findings.expect(data[999] == 3, "polled");
    { const Work dropped = world.allreduce_async(data, Op::sum); }
    findings.expect(data[0] == 9, "dropped");
    Work replaced = world.allreduce_async(data, Op::sum);
    replaced = Work();
    findings.expect(data[0] == 27, "replaced");
  });
  CHECK(findings.text().empty());
}

TEST_CASE("split communicators work independently and can be split again") {
  Findings findings;
  run_local(8, with_timeout(), [&](Communicator& world) {
    Communicator half = world.split(world.rank() % 2, -world.rank());
    Communicator pair = half.split(half.rank() / 2);
    std::vector<std::int32_t> value{world.rank()};
    half.allreduce(value, Op::sum);
    findings.expect(value[0] == (world.rank() % 2 == 0 ? 12 : 16), "sum in half");
    findings.expect(half.size() == 4 && half.rank() == 3 - world.rank() / 2, "numbers in half");
    std::vector<std::int32_t> one{1};
    pair.allreduce(one, Op::sum);
    world.allreduce(one, Op::sum);
    findings.expect(one[0] == 16, "pairs, then world");
  });
  CHECK(findings.text().empty());
}

TEST_CASE("calls with zero elements keep the order of calls and access no memory") {
  run_local(3, with_timeout(), [&](Communicator& world) {
    float one = 1;
    world.allreduce({nullptr, 0, DType::f32}, Op::sum);
    world.allreduce(one, Op::sum);
    world.allgather({nullptr, 0, DType::f32}, {nullptr, 0, DType::f32});
    const std::vector<std::size_t> none(3, 0);
    world.allgatherv({nullptr, 0, DType::i8}, {nullptr, 0, DType::i8}, none);
    world.allreduce_async({nullptr, 0, DType::f64}, Op::max).wait();
    world.broadcast({nullptr, 0, DType::u8}, 2);
    world.allreduce(one, Op::sum);
    base::require(one == 9, "{} is not 9", one);
  });
}

TEST_CASE("invalid arguments are refused with the valid ones, before anything is sent") {
  Findings findings;
  run_local(2, with_timeout(), [&](Communicator& world) {
    std::vector<float> data(10, 1.0F);
    const auto rejects = [&](const std::string& expected, const auto& call) {
      try {
        call();
        findings.expect(false, "accepted: " + expected);
      } catch (const InvalidArgument& error) {
        findings.expect(std::string(error.what()).find(expected) != std::string::npos, error.what());
      }
    };
    rejects("unknown allreduce algorithm 'fancy'; known are recursive_doubling, halving_doubling",
            [&] { world.allreduce(data, Op::sum, {.algorithm = "fancy"}); });
    rejects("overlap in part", [&] {
      world.allreduce({&data[0], 5, DType::f32}, {&data[1], 5, DType::f32}, Op::sum);
    });
    rejects("root 2 is not a rank", [&] { world.broadcast(data, 2); });
    rejects("root -1 is not a rank", [&] { world.reduce(data, Op::sum, -1); });
    rejects("null pointer", [&] { world.allreduce({nullptr, 3, DType::f32}, Op::sum); });
    rejects("prescale 2 needs a floating element type, not i32", [&] {
      std::vector<std::int32_t> ints(3);
      world.allreduce(ints, Op::sum, {.name = "t", .prescale = 2});
    });
    rejects("finite", [&] { world.allreduce(data, Op::sum, {.prescale = 1.0 / 0.0}); });
    rejects("3 counts for the output, but the communicator has 2 ranks", [&] {
      const std::array<std::size_t, 3> counts{1, 1, 1};
      world.allgatherv(std::span<const float>(data).first(1), std::span(data).subspan(4, 3), counts);
    });
    rejects("the input (10 f32) and the output (5 f32) do not match", [&] {
      std::vector<float> out(5);
      world.allreduce(data, out, Op::sum);
    });
    rejects("split: color -1 of rank 0", [&] { world.split(-1); });
    rejects("do not fit in memory", [&] {
      world.allreduce({data.data(), ~std::size_t{0} / 2, DType::f32}, Op::sum);
    });
    world.allreduce(data, Op::sum);  // refused calls do not affect the communicator
    findings.expect(data[9] == 2, "after the errors");
  });
  INFO(findings.text());
  CHECK(findings.text().empty());
}
