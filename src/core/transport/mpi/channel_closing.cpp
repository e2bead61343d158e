#include "transport/mpi/channel_closing.hpp"

#include <algorithm>
#include <array>
#include <chrono>
#include <cstdint>
#include <exception>
#include <list>
#include <mutex>
#include <ranges>
#include <thread>
#include <utility>
#include <vector>

#include "base/wait.hpp"
#include "transport/mpi/control_channel.hpp"
#include "transport/mpi/message_channel.hpp"

namespace tutti::transport {

struct Closing {
  SessionLinks links;
  std::function<void()> end_job;  ///< empty once the job has ended
  bool is_abandoned = false;
  std::vector<std::int64_t> sent = {};  ///< control and other messages for each rank; empty before counting
  std::array<std::int64_t, 2> expected{};  ///< their sums for this rank, once `counting` is complete
  MPI_Request counting = MPI_REQUEST_NULL;
};

namespace {

struct Closings {
  std::mutex mutex;
  std::list<Closing> all;  ///< oldest first
  bool is_scheduled = false;
  bool has_several_nodes = false;
};

/// The object is never destroyed, since a program may call exit() while it has a job.
Closings& closings() {
  static auto* const instance = new Closings;
  return *instance;
}

void start_counting(Closing& closing) {
  const std::vector<std::int64_t> controls = closing.links.control->sent_counts();
  const std::vector<std::int64_t> messages = closing.links.messages->sent_counts();
  for (const auto [control, message] : std::views::zip(controls, messages))
    closing.sent.insert(closing.sent.end(), {control, message});
  mpi_check(MPI_Ireduce_scatter_block(closing.sent.data(), closing.expected.data(), 2, MPI_INT64_T, MPI_SUM,
                                      closing.links.control->world(), &closing.counting),
            "MPI_Ireduce_scatter_block");
}

/// Receives what has arrived, and returns whether that was all.
bool has_drained(Closing& closing) {
  if (closing.is_abandoned) return false;
  try {
    if (closing.sent.empty()) start_counting(closing);
    int has_counts = 0;
    mpi_check(MPI_Test(&closing.counting, &has_counts, MPI_STATUS_IGNORE), "MPI_Test");
    // A slower rank may need this one to receive before it can end its own job.
    const bool has_controls = closing.links.control->drain(has_counts != 0 ? closing.expected[0] : 0);
    const bool has_messages = closing.links.messages->drain(has_counts != 0 ? closing.expected[1] : 0);
    if (has_counts == 0 || !has_controls || !has_messages) return false;
  } catch (const std::exception&) {
    closing.is_abandoned = true;  // MPI_Finalize has the last word
    return false;
  }
  return true;
}

bool is_unused(const Closing& closing) {
  return !closing.end_job && closing.links.control.use_count() == 1 &&
         closing.links.messages.use_count() == 1;
}

/// MPI_Finalize calls this function first, when it deletes the attributes of MPI_COMM_SELF (MPI 3.1, 8.7.1).
/// No other thread may call MPI or tutti meanwhile.
int close_all(MPI_Comm /*comm*/, int /*key*/, void* /*value*/, void* /*extra*/) {
  std::list<Closing>& all = closings().all;
  for (Closing& closing : std::views::reverse(all)) {
    try {
      if (const auto end_job = std::exchange(closing.end_job, {})) end_job();
    } catch (const std::exception&) {
      closing.is_abandoned = true;
    }
  }
  for (base::Backoff backoff({.yields = 100});; backoff.wait_once()) {
    all.remove_if(has_drained);
    if (std::ranges::all_of(all, &Closing::is_abandoned)) break;
  }
#ifdef MPICH
  // Before version 4.2, MPICH with UCX over TCP often hangs in MPI_Finalize if one rank begins to
  // disconnect while another is still in its last call (https://github.com/pmodels/mpich/pull/6596).
  // This module also runs with other versions than the one that it was compiled for, so it always pauses.
  if (closings().has_several_nodes) std::this_thread::sleep_for(std::chrono::milliseconds(100));
#endif
  return MPI_SUCCESS;
}

}  // namespace

Closing& close_later(SessionLinks links, std::function<void()> end_job) {
  const std::scoped_lock lock(closings().mutex);
  if (!std::exchange(closings().is_scheduled, true)) {
    int key = MPI_KEYVAL_INVALID;
    mpi_check(MPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, close_all, &key, nullptr),
              "MPI_Comm_create_keyval");
    mpi_check(MPI_Comm_set_attr(MPI_COMM_SELF, key, nullptr), "MPI_Comm_set_attr");
    MPI_Comm_free_keyval(&key);
  }
  return closings().all.emplace_back(std::move(links), std::move(end_job));
}

void note_end(Closing& closing, bool has_lost_rank, bool has_several_nodes) {
  const std::scoped_lock lock(closings().mutex);
  closing.end_job = {};
  closing.is_abandoned = has_lost_rank;
  closings().has_several_nodes = closings().has_several_nodes || has_several_nodes;
}

void close_unused_channels() {
  const std::scoped_lock lock(closings().mutex);
  closings().all.remove_if([](Closing& closing) {
    if (!is_unused(closing) || !has_drained(closing)) return false;
    for (MPI_Comm comm : {closing.links.control->world(), closing.links.messages->world()})
      MPI_Comm_free(&comm);
    return true;
  });
}

}  // namespace tutti::transport
