#include "cuda/nccl_group.hpp"

#include <cstdint>
#include <cstring>
#include <optional>
#include <thread>
#include <utility>

#include "base/error.hpp"
#include "base/wait.hpp"
#include "cuda/nccl_api.hpp"

namespace tutti::cuda {
namespace {

/// A rank's state in one stage of the set-up. The communicator's state is the maximum over all ranks.
enum class Progress : std::int32_t { done, busy, failed };

constexpr Seconds first_warning{60};
/// Time for the kernel of the trial allreduce, once all ranks have launched it. If peer-to-peer access over
/// PCIe is broken, it never ends, and NCCL reports no error.
constexpr Seconds kernel_timeout{30};
/// Time for each of the earlier stages between nodes, where a firewall may drop NCCL's connections silently.
constexpr Seconds network_timeout{120};

bool is_over(const std::future<void>& call) {
  return call.wait_for(Seconds(0)) == std::future_status::ready;
}

/// A call of NcclApi::join() on a thread of its own. Nothing can abort it, since there is no communicator
/// yet. So if a peer never comes, the thread is left behind, and discards a communicator that it gets later.
class Joining : private base::NonCopyable {
 public:
  Joining(const Gpu& gpu, const std::shared_ptr<NcclApi>& nccl, const NcclId& id, Rank rank, Rank ranks)
      : result_(std::make_shared<Result>(nccl)) {
    std::packaged_task<void()> task([=, api = gpu.api, device = gpu.number, result = result_] {
      api->use(device);
      result->comm = nccl->join(id, rank, ranks);
    });
    end_ = task.get_future();
    std::thread(std::move(task)).detach();
  }

  /// Returns the communicator once there is one, and then no more. Throws the error of the call.
  NcclComm take() {
    if (!is_over(end_)) return nullptr;
    end_.get();
    return std::exchange(result_->comm, nullptr);
  }

 private:
  struct Result : private base::NonCopyable {
    explicit Result(std::shared_ptr<NcclApi> library) : nccl(std::move(library)) {}

    ~Result() {
      if (comm != nullptr) nccl->abort(comm);
    }

    std::shared_ptr<NcclApi> nccl;
    NcclComm comm = nullptr;
  };

  std::shared_ptr<Result> result_;
  std::future<void> end_;
};

}  // namespace

NcclGroup::~NcclGroup() {
  if (comm_ == nullptr) return;
  gpu_.wait_until_idle(*communicator_.runtime().progress);
  // ncclCommDestroy would wait for the other ranks of the node, without a timeout. An abort loses nothing:
  // a call completes only after the kernels of all ranks have ended.
  nccl_->abort(comm_);
}

std::string NcclGroup::connect() {
  NcclId id{};
  std::string problem = await_on_all_ranks(
      "creating an NCCL id", [&] { id = communicator_.rank() == 0 ? nccl_->make_id() : id; },
      [] { return true; });
  if (!problem.empty()) return problem;
  communicator_.run({.collective = schedule::Collective::broadcast,
                     .input = id.data(),
                     .output = id.data(),
                     .count = id.size(),
                     .type = DType::u8,
                     .name = "NCCL id"});
  LaunchQueue::Slot slot(gpu_.launches, &communicator_);
  communicator_.runtime().progress->advance_until([&] { return slot.try_begin(); });
  try {
    problem = join(id);
    if (problem.empty()) problem = try_allreduce();
    if (!problem.empty()) abort(problem);
    return problem;
  } catch (const std::exception& error) {
    abort(error.what());
    throw;
  }
}

std::string NcclGroup::join(const NcclId& id) {
  std::optional<Joining> joining;
  return await_on_all_ranks(
      "joining NCCL", [&] { joining.emplace(gpu_, nccl_, id, communicator_.rank(), communicator_.size()); },
      [&] { return comm_ != nullptr || (comm_ = joining->take()) != nullptr; });
}

std::string NcclGroup::try_allreduce() {
  DeviceApi& api = *gpu_.api;
  const Stream stream = gpu_.nccl_stream.get();
  std::shared_ptr<std::byte> on_device;
  std::shared_ptr<std::byte> on_host;
  std::optional<EventHandle> copied;
  const auto start_sum = [&] {
    on_device = gpu_.nccl_scratch.take(sizeof(std::uint32_t));
    on_host = gpu_.pinned.take(sizeof(std::uint32_t));
    copied.emplace(gpu_.api);
    api.fill(on_device.get(), 1, sizeof(std::uint32_t), stream);
    const auto add_up = [value = on_device.get()](NcclApi& nccl, NcclComm comm, Stream on) {
      nccl.all_reduce(value, value, 1, DType::u32, Op::sum, comm, on);
    };
    enqueue(add_up, 0);
  };
  const auto fetch_sum = [&] {
    api.copy(on_host.get(), on_device.get(), sizeof(std::uint32_t), stream);
    api.record(copied->get(), stream);
  };
  const auto has_right_sum = [&] {
    if (!is_ready() || !api.done(copied->get())) return false;
    const std::uint32_t expected = 0x01010101U * static_cast<std::uint32_t>(communicator_.size());
    if (std::memcmp(on_host.get(), &expected, sizeof expected) != 0) throw SystemError("its sum is wrong");
    return true;
  };
  const std::string problem = await_on_all_ranks("connecting NCCL", start_sum, [this] { return is_ready(); });
  return problem.empty() ? await_on_all_ranks("the first allreduce of NCCL", fetch_sum, has_right_sum, true)
                         : problem;
}

/// Calls start(), and polls is_done() until it is true on all ranks. Returns the first error of any rank, or
/// an empty string. NCCL would wait forever for a rank that has failed or died, so the ranks compare their
/// progress after each poll.
std::string NcclGroup::await_on_all_ranks(const char* what, const std::function<void()>& start,
                                          const std::function<bool()>& is_done, bool awaits_kernel) {
  const base::SteadyClock clock;
  const Seconds begin = clock.now();
  Seconds timeout = communicator_.timeout();
  std::string_view advice = "if this is normal here, increase TUTTI_TIMEOUT";
  const auto is_shorter = [&](Seconds limit) { return timeout == Seconds(0) || limit < timeout; };
  if (awaits_kernel) {
    if (is_shorter(kernel_timeout)) timeout = kernel_timeout;
    advice =
        "peer-to-peer access between the GPUs may be broken: try NCCL_P2P_DISABLE=1, or turn off PCIe ACS";
  } else if (communicator_.topology().nodes() > 1 && !communicator_.runtime().options.nccl.has_value() &&
             is_shorter(network_timeout)) {
    timeout = network_timeout;
    advice = "a firewall may block NCCL. If such a time is normal here, set TUTTI_NCCL=on";
  }
  Seconds next_warning = first_warning;
  base::Backoff backoff({.longest_sleep = Seconds(20e-3)});
  for (bool is_first = true;; is_first = false) {
    Progress progress = Progress::failed;
    std::string problem;
    try {
      if (is_first) start();
      progress = is_done() ? Progress::done : Progress::busy;
    } catch (const Error& error) {
      problem = error.what();
    }
    const Seconds waited = clock.now() - begin;
    if (progress == Progress::busy && timeout > Seconds(0) && waited > timeout) {
      progress = Progress::failed;
      problem = fmt::format("it did not complete within {} s; {}", timeout.count(), advice);
    }
    if (progress == Progress::busy && waited > next_warning) {
      communicator_.runtime().log(base::Level::warning,
                                  "{} has taken {:.0f} s so far; NCCL_DEBUG=INFO shows why", what,
                                  waited.count());
      next_warning *= 2;
    }
    communicator_.run({.input = &progress,
                       .output = &progress,
                       .count = 1,
                       .type = DType::i32,
                       .op = Op::max,
                       .name = what});
    if (progress == Progress::done) return {};
    if (progress == Progress::failed)
      return fmt::format("{} has failed on {}", what, communicator_.first_problem(problem));
    backoff.wait_once();
  }
}

void NcclGroup::enqueue(NcclCalls calls, std::uint64_t kind) {
  if (!known_kinds_.insert(kind).second) return launch(calls, comm_);
  first_use_ = std::async(std::launch::async, [this, calls = std::move(calls), comm = comm_] {
    gpu_.api->use(gpu_.number);
    launch(calls, comm);
  });
}

void NcclGroup::launch(const NcclCalls& calls, NcclComm comm) {
  nccl_->group_start();
  try {
    calls(*nccl_, comm, gpu_.nccl_stream.get());
  } catch (...) {
    // A group belongs to the thread. If it stayed open, none of the program's own NCCL calls would be
    // launched.
    try {
      nccl_->group_end();
    } catch (const SystemError&) {  // NOLINT(bugprone-empty-catch): it repeats the first error
    }
    throw;
  }
  nccl_->group_end();
}

bool NcclGroup::is_ready() {
  if (comm_ == nullptr) base::fail<PeerLostError>("NCCL was aborted: {}", abort_reason_);
  if (first_use_.valid()) {
    if (!is_over(first_use_)) return false;
    first_use_.get();
  }
  if (const std::string state = nccl_->state(comm_); !state.empty())
    base::fail<PeerLostError>("NCCL reports: {}; a rank or its network may be gone", state);
  return true;
}

void NcclGroup::abort(const std::string& reason) noexcept {
  // An abort frees the communicator. The other thread must have ended by then, or be waiting for a peer.
  constexpr Seconds time_to_reach_wait{0.5};
  if (first_use_.valid()) first_use_.wait_for(time_to_reach_wait);
  if (comm_ != nullptr) {
    abort_reason_ = reason;
    nccl_->abort(std::exchange(comm_, nullptr));
  }
  first_use_ = {};  // waits for the thread
  drain(*gpu_.api, gpu_.nccl_stream.get());
}

}  // namespace tutti::cuda
