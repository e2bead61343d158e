#include <functional>
#include <string>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "collectives/communicator/state.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "unit/core/session/exchanges.hpp"

using namespace tutti;

namespace {

/// Returns the error of each rank, or "".
std::vector<std::string> errors_of(Rank ranks, const std::function<void(Communicator&)>& body) {
  return local_errors(ranks, {.core = {.timeout = Seconds(30)}}, body);
}

}  // namespace

TEST_CASE("blocks reach their ranks") {
  for (const Rank ranks : {1, 2, 3, 20}) {
    for (const Protocol protocol : {Protocol::eager, Protocol::rendezvous}) {
      run_local(ranks, {.protocol = protocol}, [](Communicator& group) {
        const std::string wrong = wrong_blocks(group);
        base::require(wrong.empty(), "{}", wrong);
      });
    }
  }
}

TEST_CASE("only the data of a call are sent") {
  run_local(5, {}, [](Communicator& group) {
    const std::size_t count = 100'000;
    std::vector<char> own(count);
    std::vector<char> all(5 * count);
    std::uint64_t before = group.traffic().bytes;
    const auto expect = [&](std::uint64_t bytes) {
      const std::uint64_t now = group.traffic().bytes;
      base::require(now - before == bytes, "{} bytes were sent instead of {}", now - before, bytes);
      before = now;
    };
    group.gather(own, all, 2);
    expect(group.rank() == 2 ? 0 : count);
    group.scatter(all, own, 2);
    expect(group.rank() == 2 ? 4 * count : 0);
    // Rank 0 sends one element to rank 1, and nobody sends anything else but a header of 24 bytes.
    const std::vector<std::size_t> none(5);
    const std::vector<std::size_t> to_one{0, 1, 0, 0, 0};
    const std::vector<std::size_t> from_zero{1, 0, 0, 0, 0};
    const bool sends = group.rank() == 0;
    const bool receives = group.rank() == 1;
    group.alltoallv(std::span<const char>(own).first(sends ? 1 : 0), sends ? to_one : none,
                    std::span(all).first(receives ? 1 : 0), receives ? from_zero : none);
    expect(4 * 24 + (sends ? 1 : 0));
  });
}

TEST_CASE("wrong arguments of block calls are refused, and the communicator can still be used") {
  run_local(1, {}, [](Communicator& group) {
    std::vector<int> data(9);
    const std::vector<std::size_t> two{1, 2};
    const std::vector<std::size_t> three{3};
    const std::span<const int> in(data);
    const std::span<int> out(data);
    CHECK_THROWS_WITH(group.gather(in, out, 3),
                      ContainsSubstring("gather on rank 0") && ContainsSubstring("root 3 is not a rank"));
    CHECK_THROWS_WITH(group.scatter(in, out, -1), ContainsSubstring("root -1 is not a rank"));
    CHECK_THROWS_WITH(group.gather(in.first(2), out, 0), ContainsSubstring("do not match"));
    CHECK_THROWS_WITH(group.gather(in.first(4), out.subspan(1, 4), 0), ContainsSubstring("overlap"));
    CHECK_THROWS_WITH(group.gather(in, out, 0, {.prescale = 2}), ContainsSubstring("prescale"));
    CHECK_THROWS_WITH(group.alltoallv(in.first(3), two, out, three),
                      ContainsSubstring("2 counts for the input"));
    CHECK_THROWS_WITH(group.alltoallv(in.first(3), three, out, three), ContainsSubstring("add up to 3"));
    CHECK_THROWS_WITH(group.alltoallv(in.first(3), three, out.subspan(1, 3), three),
                      ContainsSubstring("overlap"));
    CHECK(wrong_blocks(group).empty());
  });
}

TEST_CASE("ranks that disagree about a block call get an error") {
  const auto roots = errors_of(3, [&](Communicator& group) {
    std::vector<int> own(100'000);
    std::vector<int> all(300'000);
    group.gather(own, all, group.rank() == 2 ? 1 : 0);
    group.barrier();
  });
  for (const std::string& error : roots) CHECK_THAT(error, ContainsSubstring("gather of 100000 i32 root"));
  const auto sizes = errors_of(3, [&](Communicator& group) {
    std::vector<int> in(15);
    std::vector<int> out(15);
    const std::vector<std::size_t> fives(3, 5);
    const std::vector<std::size_t> other{5, 4, 5};
    const bool differs = group.rank() == 0;
    group.alltoallv(in, fives, std::span(out).first(differs ? 14 : 15), differs ? other : fives);
    group.barrier();
  });
  for (const std::string& error : sizes) CHECK_THAT(error, ContainsSubstring("alltoallv of i32"));
}

TEST_CASE("a time limit of a communicator applies to the operations that follow") {
  const auto errors = errors_of(2, [&](Communicator& group) {
    group.set_timeout(0.1);
    std::vector<int> data(2);
    if (group.rank() == 0) group.gather(std::span<const int>(data).first(1), data, 0);
    if (group.rank() == 1) std::this_thread::sleep_for(std::chrono::milliseconds(400));
  });
  CHECK_THAT(errors[0], ContainsSubstring("timeout") && ContainsSubstring("waits for rank 1"));
}
