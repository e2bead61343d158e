#include "collectives/failure_detector.hpp"

#include <atomic>
#include <chrono>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "collectives/communicator/state.hpp"
#include "support/catch.hpp"
#include "support/faulty.hpp"
#include "support/local.hpp"
#include "support/loopback.hpp"
#include "tutti/communicator.hpp"

using namespace tutti;
using namespace tutti::collectives;

namespace {

/// Returns options for messages only (way 0), one node (1) or several nodes (2).
LocalOptions options_of(int way, Rank ranks, bool thread) {
  LocalOptions options;
  options.shared_memory = way != 0;
  options.background_thread = thread;
  options.protocol = Protocol::rendezvous;
  for (Rank r = 0; way == 2 && r < ranks; ++r) options.nodes.push_back(r / 2);
  return options;
}

/// The detector of rank 0 of three ranks. The test sends the messages of the others, and says which are lost.
struct WaitingRank {
  /// Checks an operation that has been waiting for a long time.
  void check() {
    Seconds next_inquiry = FailureDetector::first_inquiry;
    detector.check_operation(calls.add({}), Seconds(5), next_inquiry, [] { return "waits"; });
  }

  std::function<std::vector<Rank>()> lost_ranks = [] { return std::vector<Rank>(); };
  Loopback group = make_loopback(3, Protocol::eager);
  std::unique_ptr<transport::Transport> own =
      make_faulty(std::move(group.endpoints[0]), {.lost_ranks = [this] { return lost_ranks(); }});
  CallLog calls;
  FailureDetector detector{*own, calls};
};

}  // namespace

TEST_CASE("if one of several operations fails on one rank, all of them end on every rank") {
  // There is no time limit, so a rank that does not learn of the failure waits until the limit of
  // the test ends it.
  for (const int way : {0, 1, 2}) {
    for (const bool thread : {false, true}) {
      std::atomic<int> ended = 0;
      std::atomic<int> told = 0;
      run_local(4, options_of(way, 4, thread), [&](Communicator& world) {
        std::vector<std::vector<float>> data(4, std::vector<float>(40'000, 1.0F));
        std::vector<Work> works;
        for (std::size_t i = 0; i < data.size(); ++i) {
          const std::size_t count = i == 1 && world.rank() == 2 ? 30'000 : 40'000;
          try {
            works.push_back(world.allreduce_async(std::span(data[i]).first(count), Op::sum));
          } catch (const Error&) {
            ++ended;  // an earlier operation has failed already
          }
        }
        for (std::size_t i = works.size(); i-- > 0;) {
          try {
            works[i].wait();
          } catch (const MismatchError&) {
            ++told;
          } catch (const Error&) {
            // Operations after the mismatch may fail with any error.
          }
          ++ended;
        }
        while (ended < 16) std::this_thread::sleep_for(std::chrono::milliseconds(1));
      });
      CHECK(ended == 16);
      CHECK(told >= 4);
    }
  }
}

TEST_CASE("a waiting operation fails if other ranks call a different operation") {
  for (const int way : {0, 1, 2}) {
    for (int kind = 0; kind < 6; ++kind) {
      std::atomic<int> told = 0;
      run_local(4, options_of(way, 4, false), [&](Communicator& world) {
        std::vector<float> data(kind == 5 ? 400'000 : 100, 1.0F);
        const bool odd = world.rank() == 3;
        try {
          if (odd && kind == 0)
            world.broadcast(data, 0);
          else if (odd && kind == 1)
            world.allreduce({data.data(), 100, DType::bf16}, Op::sum);
          else if (odd && kind == 2)
            world.allreduce(data, Op::average);
          else if (odd && kind == 3)
            world.allreduce(data, Op::sum, {.algorithm = "direct"});
          else if (kind == 4 && world.rank() >= 2)
            world.allreduce(std::span(data).first(50), Op::sum);
          else if (kind == 5 && world.rank() >= 2)
            world.allreduce(std::span(data).first(200'000), Op::sum);
          else
            world.allreduce(data, Op::sum);
          world.barrier();
        } catch (const MismatchError&) {
          ++told;
        }
        while (told < 4) std::this_thread::sleep_for(std::chrono::milliseconds(1));
      });
      INFO("way " << way << ", kind " << kind);
      CHECK(told == 4);
    }
  }
}

TEST_CASE(
    "a rank that ends because of a failure does not hide it from ranks that the report has not reached") {
  using Kind = transport::ControlMessage::Kind;
  for (const int way : {0, 1, 2}) {
    for (const Kind kind : {Kind::mismatch, Kind::peer_lost, Kind::timeout}) {
      INFO("way " << way << ", kind " << static_cast<int>(kind));
      std::atomic<int> ready = 0;
      std::atomic<int> ended = 0;
      std::vector<std::string> texts(4);
      std::vector<std::optional<Kind>> kinds(4);
      run_local(4, options_of(way, 4, false), [&](Communicator& world) {
        FailureDetector& detector = state_of(world).detector();
        float value = 1;
        world.allreduce(value, Op::sum);  // creates the communicators of the nodes
        for (++ready; ready < 4;) std::this_thread::yield();
        if (world.rank() == 3) {  // simulates a report that has reached only rank 1
          detector.transport().send_control({.kind = kind, .text = "the first cause", .to = 1});
          while (ended < 2) std::this_thread::yield();
        } else if (world.rank() == 1) {
          while (!detector.has_failed()) detector.silence_of(3);
        } else {
          try {
            world.allreduce(value, Op::sum);
          } catch (const Error& error) {
            texts[static_cast<std::size_t>(world.rank())] = error.what();
            kinds[static_cast<std::size_t>(world.rank())] = failure_kind(error);
          }
          ++ended;
        }
      });
      for (const std::size_t rank : {0U, 2U}) {
        CHECK_THAT(texts[rank], ContainsSubstring("rank 3 (in this process) reports: the first cause"));
        CHECK(kinds[rank] == kind);
      }
    }
  }
}

TEST_CASE("a report wins over the exit of its sender, even if both arrive in the middle of a check") {
  using Kind = transport::ControlMessage::Kind;
  WaitingRank rank;
  rank.lost_ranks = [&] {
    rank.group.endpoints[1]->send_control({.kind = Kind::timeout, .text = "the first cause"});
    return std::vector<Rank>{1};
  };
  CHECK_THROWS_WITH(rank.check(), "rank 1 (in this process) reports: the first cause; meanwhile waits");
}

TEST_CASE(
    "a lost rank wins over a rank that closes because of it, even if both arrive in the middle of a check") {
  WaitingRank rank;
  bool has_closed = false;
  rank.lost_ranks = [&] {
    if (std::exchange(has_closed, true)) return std::vector<Rank>{2};
    rank.group.endpoints[1]->send_control({.kind = transport::ControlMessage::Kind::closed});
    return std::vector<Rank>();
  };
  CHECK_THROWS_WITH(rank.check(), "the process of rank 2 (in this process) has ended; meanwhile waits");
}

TEST_CASE(
    "a timeout or a mismatch in shared memory wins over the exit of a rank, but a closed rank does not") {
  using Kind = transport::ControlMessage::Kind;

  struct Board final : FailureBoard {
    void report_failure(Kind /*kind*/, const std::string& /*text*/) noexcept override {}

    std::optional<transport::ControlMessage> find_failure(
        std::uint32_t /*sequence*/, const transport::Signature& /*signature*/) const override {
      return transport::ControlMessage{.kind = posted, .text = "the posted cause"};
    }

    bool is_closed(Rank /*rank*/) const override { return false; }

    Kind posted = {};
  } board;

  board.posted = GENERATE(Kind::mismatch, Kind::timeout, Kind::peer_lost);
  WaitingRank rank;
  rank.lost_ranks = [] { return std::vector<Rank>{1}; };
  rank.detector.use_board(&board);
  CHECK_THROWS_WITH(rank.check(), ContainsSubstring(board.posted == Kind::peer_lost ? "the process of rank 1"
                                                                                    : "the posted cause"));
}

TEST_CASE("a timeout names the absent rank, even if a rank with an earlier timeout has just exited") {
  using Kind = transport::ControlMessage::Kind;
  WaitingRank rank;
  rank.group.endpoints[1]->send_control({.kind = Kind::answer, .text = "2 0", .to = 0});  // rank 2 is absent
  rank.check();
  rank.lost_ranks = [] { return std::vector<Rank>{1}; };
  CHECK_THAT(rank.detector.describe_absent(), ContainsSubstring("the cause is probably rank 2"));
}

TEST_CASE("names need not outlive an asynchronous call, and allocate() may run at the same time") {
  for (const int way : {0, 1, 2}) {
    for (const bool thread : {false, true}) {
      run_local(4, options_of(way, 4, thread), [](Communicator& world) {
        std::vector<std::vector<float>> data(6, std::vector<float>(300'000, 1.0F));
        std::vector<Work> works;
        for (std::size_t i = 0; i < data.size(); ++i) {
          std::string name = "a name that is too long for a small string, number " + std::to_string(i);
          works.push_back(world.allreduce_async(std::span(data[i]), Op::sum, {.name = name}));
          name.assign(name.size(), 'x');
          if (i % 2 == 1) {
            const Buffer<float> buffer = world.allocate<float>(1000);
            if (buffer.span()[999] != 0.0F) throw Error("not zeroed");
          }
        }
        for (Work& work : works) work.wait();
        for (const auto& part : data) {
          if (part.front() != 4.0F || part.back() != 4.0F) throw Error("wrong sum");
        }
      });
    }
  }
}

TEST_CASE("allocate() with different sizes is an error on every rank") {
  for (const int way : {1, 2}) {
    std::atomic<int> told = 0;
    run_local(4, options_of(way, 4, false), [&](Communicator& world) {
      try {
        static_cast<void>(world.allocate<float>(world.rank() >= 2 ? 100 : 200));
      } catch (const MismatchError&) {
        ++told;
      }
      world.barrier();
    });
    CHECK(told == 4);
  }
}
