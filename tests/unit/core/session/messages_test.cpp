#include "tutti/communicator.hpp"

#include <unistd.h>

#include <optional>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "support/variable.hpp"
#include "unit/core/session/exchanges.hpp"
#include "unit/core/session/processes.hpp"

using namespace tutti;

TEST_CASE("messages reach their ranks, between processes and over an emulated link", "[real-time]") {
  for (const Rank size : {1, 2, 5}) {
    const Folder folder;
    CHECK(failed_processes(size, [&](Rank rank) {
            Communicator group = join(in_folder(folder, rank, size), {.timeout = 30});
            Communicator part = group.split(rank % 2);
            const std::string wrong = wrong_exchange(group) + wrong_exchange(part);
            base::require(wrong.empty(), "{}", wrong);
            return true;
          }).empty());
  }
  run_local(3, {.link = base::EmulatedLink{.bytes_per_second = 1e9, .delay = Seconds(1e-4)}},
            [](Communicator& group) {
              const std::string wrong = wrong_exchange(group);
              base::require(wrong.empty(), "{}", wrong);
            });
}

TEST_CASE("long messages reach their ranks through sockets alone", "[real-time]") {
  const Variable no_shared_memory("TUTTI_SHM", "off");
  const Folder folder;
  CHECK(failed_processes(3, [&](Rank rank) {
          Communicator group = join(in_folder(folder, rank, 3), {.timeout = 60});
          std::string wrong = wrong_parts(group);
          wrong += wrong_chain(group);
          base::require(wrong.empty(), "{}", wrong);
          return true;
        }).empty());
}

TEST_CASE("a message from a process that has ended or left does not come", "[real-time]") {
  const Folder folder;
  const auto failed = failed_processes(3, [&](Rank rank) {
    Communicator group = join(in_folder(folder, rank, 3), {.timeout = 30});
    if (!adds_up(group, 10)) return false;
    if (rank == 1) _exit(7);
    if (rank == 2) return true;  // it leaves the group
    std::byte data{};
    for (const std::optional<Rank> from :
         {std::optional<Rank>(1), std::optional<Rank>(2), std::optional<Rank>()}) {
      try {
        group.receive(data, from);
        return false;
      } catch (const PeerLostError& error) {
        fmt::print(stderr, "{}\n", error.what());
      }
    }
    return true;
  });
  CHECK(failed == std::vector<Rank>{1});
}

TEST_CASE("a complete send survives the end of its process, also if the receiver is late and answers first",
          "[real-time]") {
  for (const std::size_t bytes : {8, 1 << 20}) {
    const Folder folder;
    CHECK(failed_processes(2, [&](Rank rank) {
            const Rendezvous place = in_folder(folder, rank, 2);
            Communicator group = join(place, {.timeout = 30});
            const std::vector<std::byte> sent(bytes, std::byte{5});
            if (rank == 0) {
              Work work = group.send_async(sent, 1);
              // The socket buffers could hold all of it. If the send claims to be complete, it must be safe
              // to end.
              if (!work.test()) place.put("ready", "waits");
              work.wait();
              place.put("ready", "ends");
              _exit(0);
            }
            place.get("ready");
            static_cast<void>(group.send_async({}, 0, 1));
            std::vector<std::byte> received(bytes);
            group.receive(received, 0);
            return received == sent;
          }).empty());
  }
}

TEST_CASE("a long send completes while its receiver waits in shared memory", "[real-time]") {
  const Folder folder;
  CHECK(failed_processes(2, [&](Rank rank) {
          Communicator group = join(in_folder(folder, rank, 2), {.timeout = 30});
          std::vector<std::byte> data(16 << 20);
          if (rank == 0) group.send(data, 1);
          group.barrier();
          if (rank == 1) group.receive(data, 0);
          return true;
        }).empty());
}
