// Checks that a rank which has finished an exchange does not keep its peers from finishing it, whatever it
// waits for next. MPI can hold a message of a completed call, and then delivers it only in a later one.
//
// Usage, under mpirun in an empty folder: mpi_progress EXCHANGE REPEATS WAIT...
// EXCHANGE is `messages` or a codec. It is repeated before each WAIT, which is a key of waits() below.
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <csignal>
#include <cstddef>
#include <filesystem>
#include <fstream>
#include <functional>
#include <iostream>
#include <map>
#include <numeric>
#include <optional>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include "tutti/tutti.hpp"

using namespace tutti;

namespace {

void check(bool good, const std::string& what) {
  if (!good) throw std::logic_error(what);
}

/// Returns the name of a file that no earlier call has returned. It is the same on all ranks.
std::string next_file() {
  static int count = 0;
  return "file-" + std::to_string(++count);
}

/// Lets rank 1 receive long messages while rank 0 is stopped, as if it had lost its core. Their
/// acknowledgements overflow the queue between the two, so MPI keeps some of them in rank 1, and rank 0 has
/// to wait for these.
void exchange_messages(Communicator& world) {
  constexpr int count = 400;
  constexpr std::size_t elements = 2048;
  std::vector<Work> sends;
  for (int i = 0; i < count && world.rank() == 0; ++i)
    sends.push_back(world.send_async(std::vector(elements, i), 1));
  // The messages of this call arrive after MPI's announcements of those above.
  pid_t sender = world.rank() == 0 ? getpid() : 0;
  world.allreduce(sender, Op::sum, {.algorithm = "ring"});
  for (Work& send : sends) send.wait();
  if (world.rank() != 1) return;
  std::vector<int> received(elements);
  bool are_right = true;
  kill(sender, SIGSTOP);
  for (int i = 0; i < count; ++i) {
    try {
      world.receive(received, 0, 0, {.timeout = 0.05});
    } catch (const TimeoutError&) {  // this MPI library needs the sender to copy a message
      kill(sender, SIGCONT);
      world.receive(received, 0);
    }
    are_right = are_right && received == std::vector(elements, i);
  }
  kill(sender, SIGCONT);
  check(are_right, "a message is wrong");
}

/// Exchanges enough buckets to fill that queue if the ranks share a core.
class Gradients {
 public:
  Gradients(Communicator& world, const std::string& codec)
      : reducer_(world, parameters(), {.codec = codec}) {}

  void exchange() {
    std::ranges::fill(reducer_.buffer(), 1.0F);
    for (std::size_t i = tensors; i-- > 0;) reducer_.ready(i);
    reducer_.finish();
  }

  double sum() { return std::accumulate(reducer_.buffer().begin(), reducer_.buffer().end(), 0.0); }

 private:
  static constexpr std::size_t tensors = 12;

  static std::vector<Reducer::Parameter> parameters() {
    std::vector<Reducer::Parameter> all;
    for (std::size_t i = 0; i < tensors; ++i) all.push_back({.name = std::to_string(i), .count = 1 << 20});
    return all;
  }

  Reducer reducer_;
};

/// Forms a group of all ranks that does not use MPI.
Communicator join_all(const Communicator& world) {
  const std::string prefix = next_file() + " ";
  const auto put = [&](const std::string& key, const std::string& value) {
    std::ofstream(prefix + "new") << value;
    std::filesystem::rename(prefix + "new", prefix + key);
  };
  const auto get = [&](const std::string& key) {
    std::string value;
    std::getline(std::ifstream(prefix + key), value, '\0');
    return value;
  };
  return join({.rank = world.rank(), .size = world.size(), .put = put, .get = get});
}

void count_ranks(Communicator& ranks, std::size_t elements = 1) {
  std::vector<int> ones(elements, 1);
  ranks.allreduce(ones, Op::sum);
  check(ones == std::vector(elements, ranks.size()), "a sum is wrong");
}

void count_ranks_async(Communicator& ranks) {
  int one = 1;
  ranks.allreduce_async(one, Op::sum).wait();
  check(one == ranks.size(), "a sum is wrong");
}

void pass_around(Communicator& ranks) {
  const Rank before = (ranks.rank() + ranks.size() - 1) % ranks.size();
  ranks.send(ranks.rank(), (ranks.rank() + 1) % ranks.size());
  Rank received = -1;
  ranks.receive(received, before);
  check(received == before, "a message is wrong");
}

void meet_in_files(const Communicator& world) {
  const std::string prefix = next_file() + " ";
  check(std::ofstream(prefix + std::to_string(world.rank())).good(), "cannot create a file");
  const auto deadline = std::chrono::steady_clock::now() + std::chrono::minutes(2);
  for (Rank rank = 0; rank < world.size(); ++rank) {
    while (!std::filesystem::exists(prefix + std::to_string(rank))) {
      check(std::chrono::steady_clock::now() < deadline, "a rank has not arrived");
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
    }
  }
}

/// The ways in which a rank waits for the others. `part` is a split of `world`, and `group` is from join().
std::map<std::string, std::function<void()>> waits(Communicator& world, Communicator& part,
                                                   Communicator& group) {
  return {{"allreduce", [&] { count_ranks(world); }},
          {"long-allreduce", [&] { count_ranks(world, 1 << 18); }},
          {"async-allreduce", [&] { count_ranks_async(world); }},
          {"barrier", [&] { world.barrier(); }},
          {"split", [&] { world.split(0).barrier(); }},
          {"part-allreduce", [&] { count_ranks(part); }},
          {"part-receive", [&] { pass_around(part); }},
          {"join", [&] { join_all(world).barrier(); }},
          {"group-allreduce", [&] { count_ranks(group); }},
          {"group-async-allreduce", [&] { count_ranks_async(group); }},
          {"group-receive", [&] { pass_around(group); }},
          {"file", [&] { meet_in_files(world); }}};
}

void run(const std::vector<std::string>& words) {
  Session session;
  Communicator& world = session.world();
  Communicator part = world.split(0);
  Communicator group = join_all(world);
  const auto all_waits = waits(world, part, group);
  std::optional<Gradients> gradients;
  if (words.at(0) != "messages") gradients.emplace(world, words[0]);
  for (std::size_t i = 2; i < words.size(); ++i) {
    for (int left = std::stoi(words[1]); left > 0; --left) {
      gradients ? gradients->exchange() : exchange_messages(world);
      all_waits.at(words[i])();
    }
    if (world.rank() == 0) std::cout << words[i] << ": complete" << std::endl;
  }
  if (gradients) {
    const std::vector<double> sums = world.allgather_value(gradients->sum());
    check(sums[0] > 0 && sums == std::vector(sums.size(), sums[0]), "the ranks have different gradients");
  }
  // The last wait is the end of the session.
  gradients ? gradients->exchange() : exchange_messages(world);
}

}  // namespace

int main(int argc, char** argv) {
  try {
    run({argv + 1, argv + argc});
    return 0;
  } catch (const std::exception& error) {
    std::cout << "wrong: " << error.what() << std::endl;
    return 1;
  }
}
