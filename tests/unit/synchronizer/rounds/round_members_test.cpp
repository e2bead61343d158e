#include "synchronizer/rounds/participants.hpp"

#include <functional>
#include <memory>
#include <vector>

#include "base/error.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;
using namespace tutti::synchronizer;

namespace {

/// Decides the members of a round of three ranks. `prepare` changes the request of a rank, whose slot is
/// empty.
RoundMembers decide_members(const std::function<void(Rank, RoundMembersRequest&)>& prepare) {
  RoundMembers decided;
  run_local(3, {}, [&](Communicator& world) {
    const base::SteadyClock clock;
    RoundMembersRequest request{.round = 1,
                                .replayed_members = nullptr,
                                .slot = std::make_shared<ContributionSlot>(1, clock),
                                .computed = {0, 0, 0},
                                .result = std::make_shared<RoundMembers>()};
    request.slot->begin({.version = 0, .batch = static_cast<std::uint64_t>(world.rank())});
    prepare(world.rank(), request);
    Work(start_member_decision(collectives::state_of(world), request, clock)).wait();
    const RoundMembers& mine = *request.result;
    base::require(mine.reports.size() == (world.rank() == 0 ? 3U : 0U), "reports are on a wrong rank");
    if (world.rank() == 0) decided = mine;
    std::vector<std::uint8_t> first = mine.members;
    world.broadcast(first, 0);
    base::require(first == mine.members && mine.members.size() == 3, "ranks have other members");
  });
  return decided;
}

void offer_to(const RoundMembersRequest& request) {
  const float value = 1;
  request.slot->offer(std::span(&value, 1));
}

using Members = std::vector<std::uint8_t>;

}  // namespace

TEST_CASE("a round has the ranks that have contributed when the quorum is reached") {
  const RoundMembers all = decide_members([](Rank, RoundMembersRequest& request) { offer_to(request); });
  CHECK(all.members == Members{1, 1, 1});
  CHECK(all.flags == 0);
  CHECK(all.first_to_leave == -1);
  CHECK(all.reports[2].contribution == ContributionId{0, 2});
  // Rank 1 never contributes, but gets the decision and reports its state.
  const RoundMembers two = decide_members([](Rank rank, RoundMembersRequest& request) {
    request.limit.quorum = 2;
    if (rank != 1) offer_to(request);
  });
  CHECK(two.members == Members{1, 0, 1});
  CHECK(two.reports[1].has_offer == 0);
  CHECK(two.reports[1].arrival == 0);
  CHECK(two.reports[2].arrival > 0);
}

TEST_CASE("a deadline ends a round without the quorum") {
  const RoundMembers decided = decide_members([](Rank rank, RoundMembersRequest& request) {
    request.limit.deadline = Seconds(0.001);
    if (rank == 2) offer_to(request);
  });
  CHECK(decided.members == Members{0, 0, 1});
}

TEST_CASE("in a replay, a round has exactly the prescribed members") {
  const Members replayed_members{0, 1, 1};
  const RoundMembers decided = decide_members([&](Rank, RoundMembersRequest& request) {
    request.replayed_members = &replayed_members;
    request.limit.quorum = 1;
    offer_to(request);
  });
  CHECK(decided.members == replayed_members);
}

TEST_CASE("all ranks learn the flags of every rank") {
  const RoundMembers leaving = decide_members([](Rank rank, RoundMembersRequest& request) {
    if (rank == 0) request.flags = flag_stop;  // it came too late for the last round
    if (rank == 2) request.slot->raise_flag(flag_leave);
  });
  CHECK(leaving.first_to_leave == 2);
  CHECK(leaving.flags == (flag_stop | flag_leave));
  CHECK(leaving.members == Members{0, 0, 0});
  // Nobody waits for a rank that makes no further contributions.
  const RoundMembers done = decide_members([](Rank rank, RoundMembersRequest& request) {
    if (rank == 1)
      request.slot->raise_flag(flag_done);
    else
      offer_to(request);
  });
  CHECK(done.members == Members{1, 0, 1});
  CHECK(done.flags == flag_done);
}

TEST_CASE("rank 0 says when all ranks together have made enough contributions") {
  for (const std::uint64_t enough : {0U, 7U, 8U}) {
    const RoundMembers decided = decide_members([&](Rank rank, RoundMembersRequest& request) {
      request.budget = enough;
      request.limit.quorum = 1;
      request.computed = {0, 3, 3};  // the numbers in the last reports of ranks 1 and 2
      if (rank == 0) offer_to(request);
    });
    CHECK(((decided.flags & flag_budget_spent) != 0) == (enough == 7));
    CHECK(decided.members == (enough == 7 ? Members{0, 0, 0} : Members{1, 0, 0}));
  }
}

TEST_CASE("the last contributions are added up if every round needs all ranks") {
  const RoundMembers decided = decide_members([](Rank, RoundMembersRequest& request) {
    request.budget = 3;
    offer_to(request);
  });
  CHECK((decided.flags & flag_budget_spent) != 0);
  CHECK(decided.members == Members{1, 1, 1});
}
