// Tests shared memory between processes that this test forks.
#include "transport/shared_memory.hpp"

#include <sys/wait.h>
#include <unistd.h>

#include <cstring>
#include <functional>
#include <string>
#include <vector>

#include "fork_node.hpp"
#include "support/catch.hpp"
#include "transport/descriptor.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::transport;

TEST_CASE("processes share memory that is zeroed and has no name in the file system") {
  bool own = false;
  const int failed = run_node(
      4,
      [](const LocalRank& place) {
        const auto memory = make_process_memory_factory(0)->allocate(place, 8192);
        auto* const words = reinterpret_cast<volatile std::uint64_t*>(memory->data());
        bool good = memory->bytes() == 4 * 8192;
        for (std::size_t i = 0; i < memory->bytes() / 8; ++i) good = good && words[i] == 0;
        place.gather(SetupRecord{});
        words[static_cast<std::size_t>(place.rank) * 1024] = 100 + static_cast<std::uint64_t>(place.rank);
        place.gather(SetupRecord{});
        for (std::uint64_t r = 0; r < 4; ++r) good = good && words[r * 1024] == 100 + r;
        place.gather(SetupRecord{});
        return good;
      },
      own);
  CHECK(own);
  CHECK(failed == 0);
}

TEST_CASE("if there is too little memory, the error on every rank contains the required bytes") {
  bool own = false;
  const int failed = run_node(
      3,
      [](const LocalRank& place) {
        try {
          make_process_memory_factory(20'000)->allocate(place, 8192);
        } catch (const SystemError& error) {
          const std::string text = error.what();
          return text.find("24576 bytes") != text.npos && text.find("20000") != text.npos;
        }
        return false;
      },
      own);
  CHECK(own);
  CHECK(failed == 0);
}

TEST_CASE("the end of another process is detected") {
  bool own = false;
  const int failed = run_node(
      3,
      [](const LocalRank& place) {
        const ProcessMonitor watch(place);
        if (place.rank == 2) return true;
        for (int i = 0; i < 2000 && !watch.ended_rank(); ++i) usleep(1000);
        return watch.ended_rank() == Rank{2} || watch.ended_rank() == Rank{1};
      },
      own);
  CHECK(own);
  CHECK(failed == 0);
}

TEST_CASE("a descriptor is sent only to a process that knows the name of the server") {
  const DescriptorServer server;
  CHECK_FALSE(connect_to(server.name() + "x"));
  const Descriptor connection = connect_to(server.name());
  REQUIRE(connection);
  PipeEnds pipe;
  server.serve(pipe.ends[0], 1);
  const Descriptor received = receive_from(connection);
  REQUIRE(received);
  CHECK(write(pipe.ends[1], "x", 1) == 1);
  char byte = 0;
  CHECK(read(received.number(), &byte, 1) == 1);
  CHECK(byte == 'x');
}
