#include "communicators.hpp"

#include <algorithm>
#include <array>
#include <atomic>
#include <cstdint>
#include <exception>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "process.hpp"
#include "tutti/error.hpp"
#include "tutti/mpi.hpp"

namespace tutti::preload {
namespace {

/// The counterparts that have a communicator of tutti.
struct Setups {
  std::mutex mutex;
  std::vector<Counterpart*> open;
  unsigned free_left = free_setups;
};

/// The object is never destroyed, since a program may finalize MPI in a handler of exit().
Setups& setups() {
  static auto* const instance = new Setups;
  return *instance;
}

/// Changes whenever a counterpart ends, since MPI may then use the handle of its communicator again.
constinit std::atomic<std::uint64_t> epoch = 1;
constinit std::atomic<bool> has_ended = false;
constinit std::atomic<bool> has_other_jobs = false;
/// What earlier setups have found, so that further ones need not repeat it.
constinit std::atomic<bool> has_unsuitable_network = false;
constinit std::atomic<bool> has_failed = false;

/// A thread's latest result of Counterpart::of(). Asking MPI would take a tenth of a short call.
struct Latest {
  MPI_Comm comm;
  Counterpart* counterpart;
  std::uint64_t epoch;
};

[[gnu::tls_model("initial-exec")]] constinit thread_local Latest latest{};

int delete_counterpart(MPI_Comm /*comm*/, int /*key*/, void* counterpart, void* /*extra*/) {
  ++epoch;
  delete static_cast<Counterpart*>(counterpart);
  return MPI_SUCCESS;
}

int attribute_key() {
  static const int key = [] {
    int created = MPI_KEYVAL_INVALID;
    PMPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, delete_counterpart, &created, nullptr);
    return created;
  }();
  return key;
}

/// The result is the same on all ranks: if there are several jobs, each rank finds one that is not its own.
bool has_processes_of_other_jobs(MPI_Comm comm) {
  if (!has_other_jobs) return false;
  std::array<MPI_Group, 3> groups{};
  auto& [given, world, others] = groups;
  PMPI_Comm_group(comm, &given);
  PMPI_Comm_group(MPI_COMM_WORLD, &world);
  PMPI_Group_difference(given, world, &others);
  int count = 0;
  PMPI_Group_size(others, &count);
  for (MPI_Group& group : groups) {
    if (group != MPI_GROUP_EMPTY) PMPI_Group_free(&group);
  }
  return count > 0;
}

/// What a rank contributes to a decision on a setup. A vote combines the ballots by a bitwise or.
struct Ballot {
  std::uint64_t is_off = 0;
  std::uint64_t has_gpu = 0;
  std::uint64_t has_failed = 0;
  std::uint64_t has_unsuitable_network = 0;
  std::uint64_t is_full = 0;
  std::uint64_t lacks_free_setup = 0;
  std::uint64_t node = hash_of_node();
  std::uint64_t inverted_node = ~hash_of_node();

  bool has_several_nodes() const { return (node & inverted_node) != 0; }
};

/// Whether the nodes use an IP network, on which tutti is faster unless it encrypts. Whether it then sends by
/// TCP or through MPI depends on a measurement, which must not decide who adds the numbers.
bool is_suitable(const NetworkInfo& network) {
  return !network.interface.empty() && !network.address.empty() && !network.transport.ends_with("TLS");
}

/// Combines the ballots of all ranks. A rank without this library is in the program's blocking collective
/// meanwhile. MPI never matches that with a nonblocking one, so such a job hangs instead of getting a wrong
/// result, and the warning names the cause.
Ballot vote(MPI_Comm comm, Ballot ballot) {
  constexpr double seconds_before_warning = 20;
  static std::atomic<bool> has_warned = false;
  MPI_Request request = MPI_REQUEST_NULL;
  int code = PMPI_Iallreduce(MPI_IN_PLACE, &ballot, sizeof ballot, MPI_BYTE, MPI_BOR, comm, &request);
  const double begin = PMPI_Wtime();
  for (int is_done = 0; code == MPI_SUCCESS && is_done == 0;) {
    code = PMPI_Test(&request, &is_done, MPI_STATUS_IGNORE);
    if (PMPI_Wtime() > begin + seconds_before_warning && !has_warned.exchange(true))
      print_warning(
          "this rank is still waiting for the others in the first collective of a communicator. Unless they "
          "are "
          "busy, some lack the library: pass it to all nodes, with mpirun -x LD_PRELOAD=… in Open MPI");
  }
  if (code != MPI_SUCCESS)
    throw Error("MPI_Iallreduce has failed while the ranks decided whether to use tutti");
  return ballot;
}

}  // namespace

Counterpart& Counterpart::of(MPI_Comm comm) {
  const std::uint64_t now = epoch.load(std::memory_order_acquire);
  if (latest.comm == comm && latest.epoch == now) [[likely]]
    return *latest.counterpart;
  static auto* const none = new Counterpart(Verdict::arguments);
  int is_running = 0;
  PMPI_Initialized(&is_running);
  void* value = nullptr;
  int is_found = 0;
  if (is_running == 0 || has_ended || comm == MPI_COMM_NULL || comm == MPI_Comm{} ||
      PMPI_Comm_get_attr(comm, attribute_key(), static_cast<void*>(&value), &is_found) != MPI_SUCCESS)
    return *none;
  if (is_found == 0) {
    value = new Counterpart(comm);
    PMPI_Comm_set_attr(comm, attribute_key(), value);
  }
  latest = {comm, static_cast<Counterpart*>(value), now};
  return *latest.counterpart;
}

void Counterpart::end_all() {
  has_ended = true;
  ++epoch;
  for (Counterpart* const each : std::exchange(setups().open, {})) each->engine_.reset();
}

void Counterpart::note_other_jobs() {
  has_other_jobs = true;
}

Counterpart::Counterpart(MPI_Comm comm) : comm_(comm) {
  int is_inter = 0;
  int size = 0;
  PMPI_Comm_test_inter(comm, &is_inter);
  PMPI_Comm_size(comm, &size);
  if (is_inter != 0 || size == 1 || has_processes_of_other_jobs(comm))
    refusal_ = Verdict::communicator;
  else
    size_ = static_cast<std::size_t>(size);
}

Counterpart::~Counterpart() {
  if (!engine_) return;
  const std::scoped_lock lock(setups().mutex);
  std::erase(setups().open, this);
}

Communicator* Counterpart::choose(Function function, std::optional<std::size_t> bytes) {
  const Verdict verdict = decide(function, bytes);
  count(function, verdict);
  return verdict == Verdict::taken && engine_ ? &*engine_ : nullptr;
}

Verdict Counterpart::decide(Function function, std::optional<std::size_t> bytes) {
  if (refusal_) return *refusal_;
  if (!bytes) return Verdict::arguments;
  const Verdict verdict = verdict_on(function, *bytes, has_several_nodes_);
  if (engine_ || verdict != Verdict::taken) return verdict;
  set_up_if_worthwhile(function, *bytes);
  const Verdict informed = refusal_.value_or(verdict_on(function, *bytes, has_several_nodes_));
  return informed == Verdict::taken && !engine_ ? Verdict::seldom : informed;
}

/// Counts decide, and no clock, so a program gets the same sums in every run.
void Counterpart::set_up_if_worthwhile(Function function, std::size_t bytes) {
  weight_ += weight_of(bytes);
  if (weight_ < next_vote_) return;
  Ballot own{.is_off = !is_enabled(),
             .has_gpu = may_have_gpu_memory(),
             .has_failed = has_failed,
             .has_unsuitable_network = has_unsuitable_network};
  {
    const std::scoped_lock lock(setups().mutex);
    own.is_full = setups().open.size() >= max_setups;
    own.lacks_free_setup = setups().free_left == 0;
  }
  const Ballot all = vote(comm_, own);
  has_several_nodes_ = all.has_several_nodes();
  if (has_several_nodes_ && all.has_unsuitable_network != 0) refusal_ = Verdict::network;
  if (all.has_failed != 0) refusal_ = Verdict::failed;
  if (all.has_gpu != 0) refusal_ = Verdict::gpu;
  if (all.is_off != 0) refusal_ = Verdict::off;
  if (refusal_ || verdict_on(function, bytes, has_several_nodes_) != Verdict::taken) return;
  next_vote_ = std::max(weight_of_setup, 2 * weight_);
  const bool is_due = comm_ == MPI_COMM_WORLD || weight_ >= weight_of_setup;
  if (all.is_full == 0 && (is_due || (all.lacks_free_setup == 0 && !has_several_nodes_))) set_up(!is_due);
}

/// A program that has worked without tutti continues without it if the setup fails, as for lack of a port.
void Counterpart::set_up(bool is_free) {
  std::optional<Communicator> engine;
  Ballot own;
  try {
    engine = from_mpi(comm_);
    has_several_nodes_ = engine->node_count() > 1;
    own.has_unsuitable_network = has_several_nodes_ && !is_suitable(engine->network());
  } catch (const std::exception& error) {
    own.has_failed = 1;
    print_warning(std::string("this and all further communicators stay with MPI: ") + error.what());
  }
  const Ballot all = vote(comm_, own);
  if (all.has_failed != 0) {
    has_failed = true;
    refusal_ = Verdict::failed;
  } else if (all.has_unsuitable_network != 0) {
    has_unsuitable_network = true;
    refusal_ = Verdict::network;
  } else {
    engine_ = std::move(engine);
    const std::scoped_lock lock(setups().mutex);
    setups().open.push_back(this);
    if (is_free && setups().free_left > 0) --setups().free_left;
  }
}

}  // namespace tutti::preload
