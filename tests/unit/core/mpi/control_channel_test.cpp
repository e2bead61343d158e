#include "transport/mpi/control_channel.hpp"

#include <string>
#include <vector>

#include "support/catch.hpp"

using namespace tutti;
using transport::ControlMessage;

TEST_CASE("control messages arrive in order, each at the communicator that it is about") {
  int rank = 0;
  int size = 1;
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &size);
  transport::ControlChannel channel(MPI_COMM_WORLD);
  const Rank next = (rank + 1) % size;
  const Rank before = (rank + size - 1) % size;
  for (std::uint32_t i = 0; i < 100; ++i) {
    const std::string text = i % 3 == 0 ? "" : "message " + std::to_string(i);
    channel.send({next}, i % 2,
                 {.kind = ControlMessage::Kind::closed,
                  .from = rank,
                  .sequence = i,
                  .text = text,
                  .cause = ControlMessage::Kind::timeout});
  }
  for (const std::uint32_t identity : {1U, 0U}) {
    for (std::uint32_t i = identity; i < 100; i += 2) {
      std::optional<ControlMessage> message;
      while (!message) message = channel.receive(identity);
      CHECK(message->from == before);
      CHECK(message->sequence == i);
      CHECK(message->cause == ControlMessage::Kind::timeout);
      CHECK(message->text == (i % 3 == 0 ? "" : "message " + std::to_string(i)));
    }
    CHECK_FALSE(channel.receive(identity));
  }
  CHECK(channel.sent_counts()[static_cast<std::size_t>(next)] == 100);
  CHECK_FALSE(channel.drain(101));
  while (!channel.drain(100)) {
  }
  MPI_Barrier(MPI_COMM_WORLD);
}
