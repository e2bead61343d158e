// Makes a typical mistake, or kills a rank, and checks the errors on the other ranks. Run it under mpirun, on
// one host or several. Each rank prints "rank N: right" if its checks pass.
//
// Usage: mpi_faults CASE
#include <fmt/format.h>
#include <mpi.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <csignal>
#include <cstdio>
#include <fstream>
#include <future>
#include <map>
#include <optional>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include "tutti/reducer.hpp"
#include "tutti/tutti.hpp"

using namespace tutti;

namespace {

void check(bool good, const std::string& what) {
  if (!good) throw std::logic_error(what);
}

/// Whether the error has the type Expected.
template <class Expected>
bool is(const Error& error) {
  if constexpr (std::is_same_v<Expected, Error>) return true;
  return dynamic_cast<const Expected*>(&error) != nullptr;
}

/// Calls act(), which must throw an Expected error. Returns its text.
template <class Expected, class Act>
std::string error_of(const Act& act) {
  try {
    act();
  } catch (const Error& error) {
    check(is<Expected>(error), fmt::format("another kind of error: {}", error.what()));
    return error.what();
  }
  throw std::logic_error("no error");
}

void check_contains(const std::string& text, const std::string& part) {
  check(text.find(part) != std::string::npos, fmt::format("'{}' is missing in: {}", part, text));
}

/// Each rank says that it is the root, or calls something else than rank 0.
void roots(Communicator& all) {
  const Rank rank = all.rank();
  for (int kind = 0; kind < 3; ++kind) {
    Communicator world = all.split(0);
    std::vector<float> x(kind == 1 ? 100'000 : 10, static_cast<float>(rank));
    const std::string text = error_of<MismatchError>([&] {
      if (kind == 2 && rank == 0) {
        world.broadcast(x, 0);
      } else if (kind == 2) {
        world.reduce(x, Op::sum, 0);
      } else if (kind == 1) {
        world.reduce(x, Op::sum, rank);
      } else {
        world.broadcast(x, rank);
      }
    });
    check_contains(text, " called ");
    check(std::ranges::all_of(x, [&](float value) { return value == static_cast<float>(rank); }),
          "the buffer was changed");
  }
}

/// Ranks pass other counts: those of the second half, or only the last rank.
void counts(Communicator& all) {
  for (const std::size_t count : {1000, 32'768, 1'048'576}) {
    for (const Rank first : {all.size() / 2, all.size() - 1}) {
      Communicator world = all.split(0);
      const std::size_t mine = world.rank() < first ? count : 2 * count;
      std::vector<float> data(mine, 1.0F);
      const std::string text =
          error_of<MismatchError>([&] { world.allreduce(data, Op::sum, {.name = "weight"}); });
      check_contains(text, fmt::format("allreduce sum of {} f32 'weight'", count));
      check_contains(text, fmt::format("allreduce sum of {} f32 'weight'", 2 * count));
      check(text.find("reduce_scatter") == std::string::npos, "names an inner step: " + text);
      check(std::ranges::all_of(data, [](float value) { return value == 1.0F; }), "the buffer was changed");
    }
  }
}

/// Rank 0 has one more batch than the others.
void uneven(Communicator& world) {
  float x = 1;
  const auto step = [&] { world.allreduce(x, Op::average); };
  for (int i = 0; i < 5; ++i) step();
  if (world.rank() != 0) return;
  check_contains(error_of<PeerLostError>(step), "before this operation");
}

/// The process of rank 1 is killed. The others must learn it within 5 seconds.
void killed(Communicator& world) {
  Communicator part = world.split(0);
  if (world.rank() == 1) std::raise(SIGKILL);
  const auto begin = std::chrono::steady_clock::now();
  std::vector<float> x(1000, 1.0F);
  const auto bytes = std::as_writable_bytes(std::span(x));
  check_contains(error_of<PeerLostError>([&] { part.receive(bytes, 1); }), "rank 1 (");
  const std::vector<std::size_t> counts(3, 100);
  std::vector<float> blocks(300);
  check_contains(error_of<PeerLostError>(
                     [&] { part.alltoallv(std::span<const float>(x).first(300), counts, blocks, counts); }),
                 "rank 1 (");
  check_contains(error_of<PeerLostError>([&] { world.allreduce(x, Op::sum); }), "rank 1 (");
  check(std::chrono::steady_clock::now() - begin < std::chrono::seconds(5), "took more than 5 s");
  check(x[0] == 1.0F, "the buffer was changed");
  std::this_thread::sleep_for(
      std::chrono::seconds(1));  // the other rank must not find the end of this one first
}

/// The process of rank 1 is killed, and the others end without another call.
void killed_at_the_end(Communicator& world) {
  if (world.rank() == 1) std::raise(SIGKILL);
}

/// Rank 1 is killed inside MPI_Finalize, by the delete callback of an attribute on MPI_COMM_SELF. The other
/// ranks must exit without losing their buffered output.
void killed_in_finalize(Communicator& world) {
  if (world.rank() != 1) return fmt::print("rank {}: finalizes\n", world.rank());
  const auto die = [](MPI_Comm, int, void*, void*) { return std::raise(SIGKILL); };
  int key = MPI_KEYVAL_INVALID;
  MPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, die, &key, nullptr);
  MPI_Comm_set_attr(MPI_COMM_SELF, key, nullptr);
}

/// Kills rank 1 once ranks 0 and 2 have reached this call. On those, returns the PeerLostError's message.
std::string kill_rank_1(Communicator& world) {
  char byte = 0;
  if (world.rank() == 1) {
    for (const Rank other : {0, 2}) world.receive(byte, other);
    std::raise(SIGKILL);
  }
  world.send(byte, 1);
  return error_of<PeerLostError>([&] { world.receive(byte, 1); });
}

/// Rank 1 is killed. Rank 0 detects that and destroys the sub-communicators that it shares with rank 2. The
/// errors on rank 2 must name rank 1, although it is not a member.
void killed_outside_the_group(Communicator& world) {
  const int color = world.rank() == 1 ? 1 : 0;
  std::optional<Communicator> for_blocking = world.split(color);
  std::optional<Communicator> for_async = world.split(color);
  float x = 1;
  const auto bytes = std::as_writable_bytes(std::span(&x, 1));
  const std::string direct = kill_rank_1(world);
  check(direct.find("; possible cause: ") == std::string::npos, "names the cause twice: " + direct);
  if (world.rank() == 0) {
    for_blocking.reset();
    for_async.reset();
    return world.receive(bytes, 2);
  }
  const std::string cause = "; possible cause: the process of global rank 1 (";
  check_contains(error_of<PeerLostError>([&] { for_blocking->allreduce(x, Op::sum); }), cause);
  check_contains(
      error_of<PeerLostError>([&] { for_async->allreduce_async(std::span(&x, 1), Op::sum).wait(); }), cause);
  check_contains(error_of<PeerLostError>([&] { for_blocking->receive(bytes, 0); }), cause);
  world.send(bytes, 0);
}

bool exits_in_split = false;  ///< see MPI_Comm_split() below

/// Rank 1 is killed. Rank 0 then exits while it splits the sub-communicator that it shares with rank 2, which
/// is left waiting inside MPI. Its error must name rank 1, too.
void killed_before_a_split(Communicator& world) {
  Communicator pair = world.split(world.rank() == 1 ? 1 : 0);
  kill_rank_1(world);
  exits_in_split = world.rank() == 0;
  const std::string error = error_of<PeerLostError>([&] { pair.split(0); });
  check_contains(error, "waits in MPI_Comm_split");
  check_contains(error, "; possible cause: the process of global rank 1 (");
}

/// A thread holds the stdin lock forever, as it would in a blocking read. Shutdown must not hang.
void reads_input(Communicator& /*world*/) {
  std::promise<void> has_lock;
  std::future<void> locked = has_lock.get_future();
  std::thread([has_lock = std::move(has_lock)]() mutable {
    flockfile(stdin);
    has_lock.set_value();
    for (;;) pause();
  }).detach();
  locked.wait();
}

using Case = void (*)(Communicator&);

const std::map<std::string, Case>& cases() {
  static const std::map<std::string, Case> all{{"roots", roots},
                                               {"counts", counts},
                                               {"uneven", uneven},
                                               {"reads_input", reads_input},
                                               {"killed", killed},
                                               {"killed_at_the_end", killed_at_the_end},
                                               {"killed_before_a_split", killed_before_a_split},
                                               {"killed_in_finalize", killed_in_finalize},
                                               {"killed_outside_the_group", killed_outside_the_group}};
  return all;
}

/// Communicator, work and reducer exist longer than their session.
Rank outlive() {
  std::optional<Communicator> part;
  std::optional<Communicator> failing;  // a failure also ends the earlier calls of its communicator
  std::optional<Reducer> reducer;
  Work work;
  Work lonely;
  std::vector<float> data(50'000, 1.0F);
  std::vector<float> other(50'000, 1.0F);
  float x = 1;
  Rank rank = 0;
  Rank size = 0;
  {
    Session session;
    rank = session.world().rank();
    size = session.world().size();
    part = session.world().split(0);
    failing = session.world().split(0);
    reducer.emplace(*part, std::vector<Reducer::Parameter>{{.name = "weight", .count = 10}});
    work = part->allreduce_async(data, Op::sum);
    if (rank == 0) lonely = failing->allreduce_async(other, Op::sum);
  }
  work.wait();
  check(data[0] == static_cast<float>(size), "the operation under way did not finish");
  if (rank == 0 && size > 1) check_contains(error_of<Error>([&] { lonely.wait(); }), "before this operation");
  check_contains(error_of<Error>([&] { part->allreduce(x, Op::sum); }), "has ended");
  check_contains(error_of<Error>([&] { part->split(0); }), "has ended");
  check_contains(error_of<Error>([&] {
                   reducer->ready(0);
                   reducer->finish();
                 }),
                 "has ended");
  check(part->rank() == rank && part->size() == size, "rank and size are wrong after the end");
  part.reset();
  return rank;
}

/// A program that uses MPI itself sends a long message, and then takes part in an allreduce. The receiver
/// takes the message first. So MPI must transfer it while the sender waits in tutti.
Rank own_messages() {
  int provided = 0;
  MPI_Init_thread(nullptr, nullptr, MPI_THREAD_FUNNELED, &provided);
  Rank rank = 0;
  {
    Session session;
    rank = session.world().rank();
    std::vector<float> data(8 << 20, static_cast<float>(rank));
    MPI_Request request = MPI_REQUEST_NULL;
    const int count = static_cast<int>(data.size());
    if (rank == 0) MPI_Isend(data.data(), count, MPI_FLOAT, 1, 7, MPI_COMM_WORLD, &request);
    if (rank == 1) MPI_Recv(data.data(), count, MPI_FLOAT, 0, 7, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
    float x = 1;
    session.world().allreduce(x, Op::sum);
    check(x == static_cast<float>(session.world().size()), "wrong sum");
    MPI_Wait(&request, MPI_STATUS_IGNORE);
    check(rank > 1 || (data.front() == 0 && data.back() == 0), "wrong message");
  }
  MPI_Finalize();
  return rank;
}

/// Forms a group of the ranks from `first` on, in reverse order, through files in the working directory.
Communicator join_from(Rank first, Session& session, Session* passed) {
  const std::string prefix = fmt::format("group {} {} ", first, session.world().size());
  const Rendezvous rendezvous{
      .rank = session.world().size() - 1 - session.world().rank(),
      .size = session.world().size() - first,
      .put = [&](const std::string& key, const std::string& value) { std::ofstream(prefix + key) << value; },
      .get =
          [&](const std::string& key) {
            std::string value;
            std::getline(std::ifstream(prefix + key), value, '\0');
            return value;
          }};
  return join(rendezvous, {.session = passed});
}

/// Groups of join() use the MPI of a session only if all members pass it, and end with it. A long message is
/// never received. With `finalizes`, the program ends MPI while all of them still exist.
Rank groups(bool finalizes) {
  std::optional<Session> session(std::in_place, SessionOptions{.shares_mpi = true});
  const Rank rank = session->world().rank();
  const Rank size = session->world().size();
  Communicator all = join_from(0, *session, rank == 0 ? nullptr : &*session);
  check(all.network().transport == "TCP", "a group has used MPI without one of its ranks");
  std::optional<Communicator> others;
  std::int64_t sum = rank;
  if (rank > 0) {
    others = join_from(1, *session, &*session);
    check(others->network().transport == "MPI", "the group does not use MPI");
    check(others->allgather_value(rank).front() == size - 1, "the ranks are not in the order of the group");
    others->allreduce(sum, Op::sum);
    check(sum == size * (size - 1) / 2, "wrong sum");
    const std::vector<float> unwanted(others->rank() == 0 ? 1 << 20 : 1);
    static_cast<void>(others->send_async(unwanted, (others->rank() + 1) % others->size()));
  }
  if (finalizes)
    MPI_Finalize();
  else
    session.reset();
  if (others) check_contains(error_of<Error>([&] { others->allreduce(sum, Op::sum); }), "has ended");
  all.barrier();  // it does not depend on MPI
  return rank;
}

/// The session has no background thread. Rank 0 waits in a group without MPI, where the others arrive only
/// after a call of the session that needs its progress.
Rank work_beside_a_group() {
  int provided = 0;
  MPI_Init_thread(nullptr, nullptr, MPI_THREAD_FUNNELED, &provided);
  Rank rank = 0;
  {
    Session session;
    rank = session.world().rank();
    Communicator group = join_from(0, session, nullptr);
    std::vector<Rank> ones(1 << 20, 1);
    Work work = session.world().allreduce_async(ones, Op::sum);
    if (rank > 0) work.wait();
    group.barrier();
    work.wait();
    check(ones == std::vector(ones.size(), group.size()), "wrong sum");
  }
  MPI_Finalize();
  return rank;
}

Rank run(const std::string& name) {
  if (name == "work_beside_a_group") return work_beside_a_group();
  if (name == "groups" || name == "groups_and_finalize") return groups(name != "groups");
  if (name == "outlive") return outlive();
  if (name == "own_messages") return own_messages();
  Session session;
  cases().at(name)(session.world());
  return session.world().rank();
}

}  // namespace

/// Intercepts the library's calls through the profiling interface of MPI.
int MPI_Comm_split(MPI_Comm comm, int color, int key, MPI_Comm* part) {
  if (!exits_in_split) return PMPI_Comm_split(comm, color, key, part);
  fmt::print("rank 0: right\n");
  std::fflush(stdout);
  _exit(0);
}

int main(int argc, char** argv) {
  try {
    const Rank rank = run(argc > 1 ? argv[1] : "");
    fmt::print("rank {}: right\n", rank);
    return 0;
  } catch (const std::exception& error) {
    fmt::print("wrong: {}\n", error.what());
    return 1;
  }
}
