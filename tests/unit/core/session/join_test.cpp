// Tests groups of processes that were started without MPI. The test forks them; a folder is their store.
#include "tutti/join.hpp"

#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <csignal>
#include <string>
#include <thread>
#include <vector>

#include "collectives/communicator/state.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "tutti/communicator.hpp"
#include "unit/core/session/processes.hpp"

using namespace tutti;

TEST_CASE("processes form a group without MPI, with and without shared memory", "[real-time]") {
  for (const char* shared : {"on", "off"}) {
    for (const Rank size : {1, 2, 3, 5}) {
      const Folder folder;
      const auto failed = failed_processes(size, [&](Rank rank) {
        setenv("TUTTI_SHM", shared, 1);
        Communicator group = join(in_folder(folder, rank, size), {.timeout = 30});
        bool ok = group.rank() == rank && group.size() == size;
        for (const std::size_t count : {1, 1000, 300'000}) ok = ok && adds_up(group, count);
        Communicator part = group.split(rank % 2);
        return ok && part.size() == (size + 1 - rank % 2) / 2 && adds_up(part, 10) && adds_up(group, 10);
      });
      INFO(size << " processes, shared memory " << shared);
      CHECK(failed.empty());
    }
  }
}

TEST_CASE("a process can be in several groups, and others need not take part", "[real-time]") {
  const Folder all;
  const Folder pair;
  CHECK(failed_processes(3, [&](Rank rank) {
          Communicator group = join(in_folder(all, rank, 3), {.timeout = 30});
          if (rank == 0) return adds_up(group, 5);
          Communicator two = join(in_folder(pair, 2 - rank, 2), {.timeout = 30});
          return adds_up(two, 7) && adds_up(group, 5) && two.rank() == 2 - rank;
        }).empty());
}

TEST_CASE("the last message of a process arrives, even if the process ends with unread messages",
          "[real-time]") {
  const Folder folder;
  CHECK(failed_processes(2, [&](Rank rank) {
          setenv("TUTTI_SHM", "off", 1);
          std::vector<float> data(500'000, rank == 0 ? 3.0F : 0.0F);
          {
            Communicator group = join(in_folder(folder, rank, 2), {.timeout = 30});
            group.barrier();
            // Rank 1 waits so long that it asks rank 0 for its operation.
            if (rank == 0) std::this_thread::sleep_for(std::chrono::milliseconds(500));
            group.broadcast(data, 0);
          }
          return std::ranges::count(data, 3.0F) == 500'000;
        }).empty());
}

TEST_CASE("the reason of a failure arrives, even if the process that reports it ends at once",
          "[real-time]") {
  for (int attempt = 0; attempt < 5; ++attempt) {
    const Folder folder;
    CHECK(failed_processes(2, [&](Rank rank) {
            setenv("TUTTI_SHM", "off", 1);
            std::vector<float> data(rank == 0 ? 5'000'000 : 4'000'000);
            Communicator group = join(in_folder(folder, rank, 2), {.timeout = 30});
            try {
              group.allreduce(data, Op::sum);
            } catch (const MismatchError&) {
              return true;
            }
            return false;
          }).empty());
  }
}

TEST_CASE("a process that freezes at any moment of join() makes the others time out", "[real-time]") {
  // The moments at which the group forms differ from run to run, so later and later ones are tried.
  for (const Rank frozen : {0, 2}) {
    for (const int microseconds : {0, 500, 1500, 4000}) {
      INFO("rank " << frozen << " after " << microseconds << " us");
      const Folder folder;
      const auto failed = failed_processes(3, [&](Rank rank) {
        const Rendezvous place = in_folder(folder, rank, 3);
        if (rank == frozen) {
          place.put("pid", std::to_string(getpid()));
          std::thread([&] {
            place.get("rank 0");
            std::this_thread::sleep_for(std::chrono::microseconds(microseconds));
            raise(SIGSTOP);
          }).detach();
        }
        bool has_failed = false;
        try {
          Communicator group = join(place, {.timeout = 0.3});
          while (true) group.split(0).barrier();
        } catch (const TimeoutError&) {
          has_failed = true;
        } catch (const PeerLostError&) {  // the other one has timed out first
          has_failed = true;
        }
        if (rank == frozen) pause();
        place.put(fmt::format("done {}", rank), "");
        if (rank != 1) return has_failed;
        place.get(fmt::format("done {}", 2 - frozen));
        kill(std::stoi(place.get("pid")), SIGKILL);
        return has_failed;
      });
      CHECK(failed == std::vector<Rank>{frozen});
    }
  }
}

TEST_CASE("the end of a process is an error for the others", "[real-time]") {
  const Folder folder;
  const auto failed = failed_processes(3, [&](Rank rank) {
    Communicator group = join(in_folder(folder, rank, 3), {.timeout = 30});
    if (!adds_up(group, 10)) return false;
    if (rank == 1) _exit(7);
    const auto begin = std::chrono::steady_clock::now();
    try {
      while (true) adds_up(group, 10);
    } catch (const PeerLostError& error) {
      return std::string(error.what()).find("rank 1") != std::string::npos &&
             std::chrono::steady_clock::now() - begin < std::chrono::seconds(10);
    }
  });
  CHECK(failed == std::vector<Rank>{1});
}

TEST_CASE("a split names a lost process, whether a lower rank is late, has left or has ended",
          "[real-time]") {
  for (const std::string lower_rank : {"is late", "has left", "has ended"}) {
    INFO("rank 1 " << lower_rank);
    const Folder folder;
    const auto failed = failed_processes(3, [&](Rank rank) {
      const Rendezvous place = in_folder(folder, rank, 3);
      Communicator group = join(place, {.timeout = 30});
      place.put(fmt::format("joined {}", rank), "");
      for (const char* key : {"joined 0", "joined 1", "joined 2"}) place.get(key);
      if (rank == 2) _exit(7);
      if (rank == 1) {
        std::byte data{};
        try {
          group.receive(data, 2);
        } catch (const PeerLostError&) {
          place.put("noticed", "");
        }
        if (lower_rank == "has ended") _exit(0);
        if (lower_rank == "is late") place.get("named");
        return true;
      }
      place.get("noticed");
      std::this_thread::sleep_for(std::chrono::milliseconds(100));  // lets rank 1 end first
      try {
        // Communicator::split() begins with a collective. This is the step after it.
        collectives::state_of(group).transport().split(0, 0);
      } catch (const PeerLostError& error) {
        place.put("named", "");
        if (std::string(error.what()).find("the process of rank 2") != std::string::npos) return true;
        throw;
      }
      return false;
    });
    CHECK(failed == std::vector<Rank>{2});
  }
}

TEST_CASE("a process that does not come is named, and wrong arguments are refused", "[real-time]") {
  const Folder folder;
  Rendezvous place = in_folder(folder, 0, 2);
  CHECK_THROWS_WITH(join(place, {.timeout = 0.2}), ContainsSubstring("waiting for rank 1 to join"));
  place.rank = 2;
  CHECK_THROWS_WITH(join(place), ContainsSubstring("rank 2 of 2"));
  place.rank = 0;
  place.size = 1;
  Communicator alone = join(place);
  CHECK_THROWS_WITH(alone.receive_async({}, 1), ContainsSubstring("not a rank"));
  CHECK_THROWS_WITH(join(Rendezvous{}), ContainsSubstring("`put` and `get`"));
}
