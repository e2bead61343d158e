#include "cuda/devices.hpp"

#include <algorithm>
#include <array>
#include <cstring>
#include <exception>
#include <functional>
#include <limits>
#include <utility>

#include "base/error.hpp"
#include "base/options.hpp"
#include "compressed_allreduce/device.hpp"
#include "cuda/coded.hpp"
#include "cuda/message_transfer.hpp"
#include "cuda/nccl_group.hpp"
#include "simd/simd.hpp"

namespace tutti::cuda {
namespace {

using collectives::Call;
using collectives::CommunicatorState;
using collectives::NumberedCall;
using collectives::Status;

/// A task on GPU memory. It is complete when all ranks have started the call and the work has ended.
class DeviceWork final : public collectives::Task {
 public:
  DeviceWork(std::shared_ptr<DeviceApi> api, int device) : api_(std::move(api)), device_(device) {}

  /// Calls create(), which sets `work`. Its errors are thrown by advance(), so that all ranks get them.
  template <class Create>
  void start(const Create& create) {
    try {
      const DeviceGuard use(*api_, device_);
      create();
    } catch (...) {
      error_ = std::current_exception();
    }
  }

  Status advance() override {
    if (error_) std::rethrow_exception(error_);
    const DeviceGuard use(*api_, device_);
    const bool moved = advance(arrival);
    const bool worked = advance(work);
    if (!arrival && !work) return Status::complete;
    return moved || worked ? Status::progressed : Status::waiting;
  }

  std::string waiting_for() const override { return work ? work->waiting_for() : "waits for nothing"; }

  std::vector<collectives::Operation*> children() const override {
    if (arrival) return {arrival.get()};
    return work ? work->children() : std::vector<collectives::Operation*>();
  }

  void check(Seconds idle) override {
    if (work) work->check(idle);
  }

  std::function<void()> stream_order() override { return order; }

  void cancel(const std::string& reason) noexcept override {
    if (work) work->cancel(reason);
  }

  /// Completes when all ranks have started the call. Null when complete.
  std::unique_ptr<collectives::Operation> arrival;
  std::unique_ptr<collectives::Task> work;  ///< null when complete
  std::function<void()> order;              ///< see stream_order()

 private:
  /// Deletes a part that is complete. Returns whether it has made progress.
  template <class Part>
  static bool advance(std::unique_ptr<Part>& part) {
    if (!part) return false;
    const Status turn = part->advance();
    if (turn == Status::complete) part.reset();
    return turn != Status::waiting;
  }

  std::shared_ptr<DeviceApi> api_;
  int device_;
  std::exception_ptr error_;
};

/// Carries out a call on GPU buffers in host memory: copies them to pinned memory, calls the collective of
/// the host, and copies the result back. For calls that the kernels do not support.
class HostTask final : public collectives::Task {
 public:
  /// All ranks must create the task in the same order, since it numbers the call on the host.
  HostTask(const std::shared_ptr<DeviceApi>& api, MemoryPool& pinned, collectives::CommunicatorState& whole,
           const collectives::NumberedCall& numbered)
      : api_(api),
        stream_(api),
        copied_(api),
        program_call_{.sequence = numbered.sequence, .signature = numbered.signature} {
    Call call = numbered.call;
    const Rank rank = whole.rank();
    const std::size_t size = call.element_bytes();
    const std::size_t input_bytes = call.input_count(rank, whole.size()) * size;
    const std::size_t output_bytes = call.output_count(whole.size()) * size;
    const std::size_t all = std::max(input_bytes, output_bytes);
    const bool separate = call.collective == schedule::Collective::alltoall;  // it cannot be called in place
    const std::size_t own_block = call.block_start(rank) * size;
    memory_ = pinned.take(separate ? 2 * all : all);
    std::byte* const input = memory_.get() + (input_bytes < all ? own_block : 0);
    std::byte* const output = memory_.get() + (separate ? all : output_bytes < all ? own_block : 0);

    if (call.stream) {
      const EventHandle ready(api);
      api->record(ready.get(), *call.stream);
      api->wait(stream_.get(), ready.get());
    }
    if (input_bytes > 0 && (call.collective != schedule::Collective::broadcast || rank == call.root))
      api->copy(input, call.input, input_bytes, stream_.get());
    api->record(copied_.get(), stream_.get());
    if (call.collective != schedule::Collective::reduce || rank == call.root)
      result_ = {.device = static_cast<std::byte*>(call.output), .host = output, .bytes = output_bytes};

    call.input = input;
    call.output = result_.host;
    call.on_device = false;
    call.stream = {};
    call.algorithm = {};
    call.program_call = &program_call_;
    operation_ = whole.make(call);
  }

  /// After a timeout, the copy of the result may still be writing to the caller's buffer. By then the stream
  /// waits for nothing else. An unfinished copy of the input only writes to the pool, and a communicator that
  /// has failed takes nothing from that any more.
  ~HostTask() override {
    try {
      if (started_ && !operation_) api_->synchronize(stream_.get());
    } catch (const SystemError&) {  // NOLINT(bugprone-empty-catch): the next CUDA call reports the same error
    }
  }

  collectives::Status advance() override {
    if (!operation_ || !started_) {
      if (!api_->done(copied_.get())) return Status::waiting;
      if (!operation_) return Status::complete;
      started_ = true;
    }
    const Status turn = operation_->advance();
    if (turn != Status::complete) return turn;
    operation_.reset();
    if (result_.bytes > 0) api_->copy(result_.device, result_.host, result_.bytes, stream_.get());
    api_->record(copied_.get(), stream_.get());
    return Status::progressed;
  }

  std::string waiting_for() const override { return "waits for copies between host and device"; }

  std::vector<collectives::Operation*> children() const override {
    return started_ && operation_ ? std::vector{operation_.get()} : std::vector<collectives::Operation*>();
  }

 private:
  struct Copy {
    std::byte* device = nullptr;
    std::byte* host = nullptr;
    std::size_t bytes = 0;
  };

  std::shared_ptr<DeviceApi> api_;
  StreamHandle stream_;
  EventHandle copied_;  ///< after the last copy
  std::shared_ptr<std::byte> memory_;
  Copy result_;
  collectives::ProgramCall program_call_;
  std::unique_ptr<collectives::Operation> operation_;  ///< null when it is complete
  bool started_ = false;                               ///< whether the input is in host memory
};

/// The ways to carry out a call: a collective of NCCL, an exchange whose parts are sent by NCCL or as
/// messages, or a collective in host memory.
enum class Way : std::uint8_t { nccl_collective, nccl, messages, host };

/// Collectives of one communicator on GPU memory. The first call decides, for all ranks together, whether
/// they use NCCL or messages.
class CommunicatorDevices final : public collectives::DeviceBackend,
                                  public compressed_allreduce::DeviceExchange {
 public:
  CommunicatorDevices(std::shared_ptr<DeviceApi> api, std::shared_ptr<NcclApi> nccl, std::string no_nccl,
                      bool aware, CommunicatorState& communicator)
      : api_(std::move(api)),
        nccl_(std::move(nccl)),
        no_nccl_(std::move(no_nccl)),
        aware_(aware),
        communicator_(communicator) {}

  bool is_device_call(const Call& call) override {
    if (call.count == 0) return false;
    // A buffer that this rank does not use may point anywhere.
    const Rank rank = communicator_.rank();
    const void* const input = call.input_count(rank, communicator_.size()) > 0 ? call.input : nullptr;
    const void* const output =
        call.collective != schedule::Collective::reduce || rank == call.root ? call.output : nullptr;
    const Place in = place_of(input);
    const Place out = place_of(output);
    const bool in_there = in.device >= 0;
    const bool out_there = out.device >= 0;
    if (!in_there && !out_there) return false;
    const bool both = input != nullptr && output != nullptr;
    base::require(
        !both || in.device == out.device,
        "{} on {}: the input is {}, but the output is {}; both must be on the same device or on the host",
        schedule::name_of(call.collective), communicator_.transport().describe(communicator_.rank()),
        text_of(in), text_of(out));
    const int device = in_there ? in.device : out.device;
    base::require(
        device_ < 0 || device == device_,
        "{} on {}: the buffers are on device {}, but earlier calls used device {}; on each rank, use one "
        "device for all calls of a communicator",
        schedule::name_of(call.collective), communicator_.transport().describe(communicator_.rank()), device,
        device_);
    checked_device_ = device;
    return true;
  }

  void set_up() override {
    if (device_ >= 0) return;
    agree_on_nccl();
    const DeviceGuard use(*api_, device_);
    api_->kernels().load();
  }

  std::string unsupported(const Call& call) const override;

  Seconds predict(const Call& /*call*/) override { return Seconds(std::numeric_limits<double>::infinity()); }

  std::string_view reason() const override { return "the buffers are in GPU memory"; }

  std::unique_ptr<collectives::Operation> start(const NumberedCall& numbered) override {
    const Call& call = numbered.call;
    auto whole = make_task(numbered, [&](DeviceWork& task) {
      const Way way = way_of(call);
      if (way == Way::host) {
        task.work = std::make_unique<HostTask>(api_, pinned_, communicator_, numbered);
      } else if (way == Way::nccl_collective) {
        start_exchange(task, numbered, group_->own_collective(call), false);
      } else {
        auto exchange = make_dense_exchange(*api_, call, communicator_.rank(), communicator_.size());
        start_exchange(task, numbered, std::move(exchange), way == Way::messages);
      }
    });
    return std::make_unique<collectives::TaskOperation>(call, numbered.sequence, communicator_.detector(),
                                                        std::move(whole));
  }

  std::unique_ptr<collectives::Task> make_coded_task(
      const Call& call, std::uint32_t sequence,
      const compressed_allreduce::CompressedAllreduce& request) override {
    const NumberedCall numbered{
        .call = call, .sequence = sequence, .signature = communicator_.detector().calls().at(sequence)};
    return make_task(numbered, [&](DeviceWork& task) {
      auto exchange = make_coded_exchange(*api_, request, communicator_.rank(), communicator_.size());
      start_exchange(task, numbered, std::move(exchange), !group_);
    });
  }

  std::shared_ptr<std::byte> allocate(std::size_t bytes) override {
    const DeviceGuard use = use_memory_device();
    auto memory = std::make_shared<Memory>(api_, Memory::Kind::device, bytes);
    std::byte* const data = memory->data();
    return {std::move(memory), data};
  }

  void zero(void* memory, std::size_t bytes, void* stream) override {
    const DeviceGuard use = use_memory_device();
    api_->fill(memory, 0, bytes, stream);
  }

  void copy(void* to, const void* from, std::size_t bytes, void* stream) override {
    const DeviceGuard use = use_memory_device();
    api_->copy(to, from, bytes, stream);
  }

  void copy_many(std::span<const simd::Copy> copies, float factor, void* stream) override {
    const DeviceGuard use = use_memory_device();
    api_->kernels().copy_many(copies, factor, stream);
  }

  void add(float* to, const float* values, std::size_t count, void* stream) override {
    const Messages both{{reinterpret_cast<const std::byte*>(to), reinterpret_cast<const std::byte*>(values)},
                        2};
    const DeviceGuard use = use_memory_device();
    api_->kernels().reduce_many({}, both, to, count, stream);
  }

  void synchronize(void* stream) override { api_->synchronize(stream); }

  std::string connection() const override {
    if (device_ < 0) return {};
    if (communicator_.size() == 1) return fmt::format("device {}, alone", device_);
    if (group_) return fmt::format("device {}, NCCL {}", device_, nccl_->version());
    return fmt::format("device {}, messages from {} memory (no NCCL: {})", device_,
                       aware_ ? "device" : "pinned host", no_nccl_);
  }

 private:
  /// Selects the device on which this communicator allocates memory and works on it, whatever thread calls.
  /// It is the current device of the first call.
  DeviceGuard use_memory_device() {
    if (memory_device_ < 0) memory_device_ = api_->device();
    return {*api_, memory_device_};
  }

  Place place_of(const void* memory) { return memory == nullptr ? Place{} : api_->place(memory); }

  static std::string text_of(const Place& place) {
    return place.device < 0 ? "in host memory" : fmt::format("on device {}", place.device);
  }

  Way way_of(const Call& call) const;
  template <class Create>
  std::unique_ptr<collectives::Task> make_task(const NumberedCall& numbered, const Create& create);
  void start_exchange(DeviceWork& task, const NumberedCall& numbered, std::unique_ptr<Exchange> exchange,
                      bool by_messages);
  std::string why_no_group(const std::vector<std::string>& devices,
                           const std::vector<std::string>& nccls) const;
  void agree_on_nccl();
  void join_group();

  std::shared_ptr<DeviceApi> api_;
  std::shared_ptr<NcclApi> nccl_;
  std::string no_nccl_;
  bool aware_;  ///< whether MPI reads device memory; after set-up, whether it does so on all ranks
  CommunicatorState& communicator_;
  int device_ = -1;                                ///< device of all calls; -1 before the first one
  int checked_device_ = -1;                        ///< device of the call that is being checked
  int memory_device_ = -1;                         ///< device of allocated memory; -1 before the first use
  MemoryPool pinned_{api_, Memory::Kind::pinned};  ///< for HostTask
  std::unique_ptr<NcclGroup> group_;
  std::unique_ptr<MessageGroup> messages_;
};

std::string CommunicatorDevices::why_no_group(const std::vector<std::string>& devices,
                                              const std::vector<std::string>& nccls) const {
  for (std::size_t r = 0; r < nccls.size(); ++r) {
    const auto rank = static_cast<Rank>(r);
    if (nccls[r].empty()) return fmt::format("{} has no NCCL", communicator_.transport().describe(rank));
    const auto same = std::ranges::find(devices, devices[r]);
    if (same != devices.begin() + rank)
      return fmt::format("{} and {} use the same device, which NCCL refuses",
                         communicator_.transport().describe(static_cast<Rank>(same - devices.begin())),
                         communicator_.transport().describe(rank));
    if (nccls[r] != nccls[0])
      return fmt::format("{} has {}, {} has {}", communicator_.transport().describe(0), nccls[0],
                         communicator_.transport().describe(rank), nccls[r]);
  }
  return {};
}

void CommunicatorDevices::agree_on_nccl() {
  // NCCL refuses ranks that use the same device of one host. It identifies a host by this variable if it is
  // set.
  const std::string host = base::environment("NCCL_HOSTID").value_or("");
  const std::vector<Rank>& nodes = communicator_.topology().node_of;
  const Rank node = nodes.empty() ? 0 : nodes[static_cast<std::size_t>(communicator_.rank())];
  const std::string mine = fmt::format("{} {} {}", node, api_->bus_id(checked_device_), host);
  const auto devices = communicator_.gather_texts(mine, "device");
  const auto nccls = communicator_.gather_texts(nccl_ ? nccl_->version() : std::string(), "NCCL");
  device_ = checked_device_;
  if (communicator_.size() == 1) return;
  aware_ = std::ranges::count(communicator_.gather_texts(aware_ ? "" : "no", "CUDA-aware"), "") ==
           communicator_.size();
  std::string reason = why_no_group(devices, nccls);
  if (reason.empty()) {
    try {
      join_group();
    } catch (const SystemError& error) {
      reason = error.what();
    } catch (const TimeoutError& error) {
      reason = error.what();
    }
    // NCCL is used only if all ranks have joined the communicator.
    const auto reasons = communicator_.gather_texts(reason, "NCCL joined");
    for (std::size_t r = 0; r < reasons.size() && reason.empty(); ++r) {
      if (!reasons[r].empty())
        reason = fmt::format("{}: {}", communicator_.transport().describe(static_cast<Rank>(r)), reasons[r]);
    }
    if (!reason.empty()) group_.reset();
  }
  if (reason.empty()) return;
  no_nccl_ = reason;
  if (communicator_.rank() != 0) return;
  if (aware_)
    communicator_.runtime().log(base::Level::info, "without NCCL, GPU buffers are sent as MPI messages: {}",
                                no_nccl_);
  else
    communicator_.runtime().log(
        base::Level::warning, "without NCCL, GPU buffers are copied to host memory and sent as messages: {}",
        no_nccl_);
}

void CommunicatorDevices::join_group() {
  std::string id(sizeof(NcclId), '\0');
  std::string problem;
  if (communicator_.rank() == 0) {
    try {
      const NcclId made = nccl_->make_id();
      std::memcpy(id.data(), made.data(), made.size());
    } catch (const SystemError& error) {
      problem = error.what();
    }
  }
  const auto ids = communicator_.gather_texts(problem.empty() ? id : std::string(), "NCCL id");
  if (ids[0].empty()) throw SystemError(problem.empty() ? "rank 0 could not create an NCCL id" : problem);
  NcclId shared;
  std::memcpy(shared.data(), ids[0].data(), shared.size());
  const DeviceGuard use(*api_, device_);
  group_ = std::make_unique<NcclGroup>(api_, nccl_, communicator_, shared);
}

/// Whether only the host can add the elements, or has an algorithm for the collective. GPU kernels add
/// integers in 64 bits, but averages of 64-bit integers need 128.
bool needs_host(const Call& call) {
  if (!schedule::is_reduction(call.collective)) return call.collective == schedule::Collective::alltoall;
  return simd::accumulator(call.type, call.op) == detail::i128;
}

std::string CommunicatorDevices::unsupported(const Call& call) const {
  if (!call.on_device) return "only for GPUs";
  const std::string_view named = call.algorithm.backend;
  if (named.empty() || named == "host") return {};
  if (needs_host(call))
    return fmt::format("only 'host' has {} of {} on a device; use it, or name no algorithm",
                       schedule::is_reduction(call.collective) ? "averages" : "alltoall", name_of(call.type));
  if (call.prescale != 1.0 || communicator_.size() == 1) return {};
  if (named == "nccl" && !group_) return no_nccl_;
  if (way_of(call) != Way::host) return {};
  return fmt::format("GPU kernels add the buffers of at most {} ranks; use 'host'", most_peers);
}

Way CommunicatorDevices::way_of(const Call& call) const {
  const std::string_view named = call.algorithm.backend;
  if (named == "host" || call.prescale != 1.0 || needs_host(call)) return Way::host;
  if (communicator_.size() == 1) return Way::messages;
  const bool by_nccl = group_ && named != "mpi";
  // Integer sums wrap, so their bits do not depend on the order. Integer averages must not wrap before they
  // are divided.
  const bool adds = schedule::is_reduction(call.collective);
  const bool free = !adds || call.any_order || (!is_floating(call.type) && call.op != Op::average);
  if (by_nccl && free && call.counts.empty()) return Way::nccl_collective;
  if (adds && communicator_.size() > static_cast<Rank>(most_peers)) return Way::host;
  return by_nccl ? Way::nccl : Way::messages;
}

/// Creates the task of a call. create(task) creates the work.
template <class Create>
std::unique_ptr<collectives::Task> CommunicatorDevices::make_task(const NumberedCall& numbered,
                                                                  const Create& create) {
  const Call nothing{.type = DType::u8, .op = Op::max};
  auto task = std::make_unique<DeviceWork>(api_, device_);
  task->arrival = communicator_.arrival_barrier(
      {.call = nothing, .sequence = numbered.sequence, .signature = numbered.signature});
  task->start([&] { create(*task); });
  return task;
}

void CommunicatorDevices::start_exchange(DeviceWork& task, const NumberedCall& numbered,
                                         std::unique_ptr<Exchange> exchange, bool by_messages) {
  const std::optional<void*> stream = numbered.call.stream;
  if (by_messages && !messages_) messages_ = std::make_unique<MessageGroup>(api_, communicator_, aware_);
  auto transfer =
      by_messages ? messages_->transfer(numbered, *exchange) : group_->transfer(stream, task.arrival);
  const auto finished = transfer->finished();
  const bool on_stream = transfer->on_stream();
  task.work = std::make_unique<compressed_allreduce::ExchangeTask>(
      std::move(exchange), std::move(transfer), communicator_.rank(), communicator_.size());
  if (!on_stream) return;
  while (task.work->advance() == Status::progressed) {
  }
  if (stream) task.order = [api = api_, finished, stream] { api->wait(*stream, finished->get()); };
}

/// Creates the CommunicatorDevices of each communicator of the process.
class ProcessDevices final : public collectives::Devices {
 public:
  ProcessDevices(std::shared_ptr<DeviceApi> api, std::shared_ptr<NcclApi> nccl, std::string no_nccl,
                 bool aware)
      : api_(std::move(api)), nccl_(std::move(nccl)), no_nccl_(std::move(no_nccl)), aware_(aware) {}

  std::unique_ptr<collectives::DeviceBackend> attach(CommunicatorState& communicator) override {
    return std::make_unique<CommunicatorDevices>(api_, nccl_, no_nccl_, aware_, communicator);
  }

 private:
  std::shared_ptr<DeviceApi> api_;
  std::shared_ptr<NcclApi> nccl_;
  std::string no_nccl_;
  bool aware_;
};

}  // namespace

std::shared_ptr<collectives::Devices> make_devices(std::shared_ptr<DeviceApi> api,
                                                   std::shared_ptr<NcclApi> nccl, std::string no_nccl,
                                                   bool aware) {
  return std::make_shared<ProcessDevices>(std::move(api), std::move(nccl), std::move(no_nccl), aware);
}

}  // namespace tutti::cuda
