// An accelerator for tests without a GPU: a PrivateUse1 device of PyTorch, which fake_device.py loads. It
// does what a GPU may do to code that lacks a wait:
//
// - The host cannot access device memory.
// - Each stream has its own queue, which runs only when the host waits for it, directly or through events.
//   So a read without synchronization sees stale data. Producer streams run ahead as far as possible, so a
//   write without synchronization overwrites data that is still needed.
// - The first query of a pending event returns false.
// - Streams come from two pools, one for each priority, which hand them out in turn.
// - Freed memory is overwritten and reused as early as PyTorch's caching allocators could do it.
//
// Operators run on the CPU. They read their arguments at once, after the work of the current stream, and
// write their results as work of that stream.
#include <ATen/EmptyTensor.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/view_as_real_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <c10/util/ScopeExit.h>
#include <pthread.h>
#include <sys/mman.h>
#include <torch/library.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cstring>
#include <deque>
#include <functional>
#include <list>
#include <map>
#include <mutex>
#include <set>

namespace {

constexpr auto device_type = c10::DeviceType::PrivateUse1;
const c10::Device device(device_type, 0);

/// Guards the streams, the allocators and the mode.
std::mutex mutex;

/// How the device deviates from a correct one; see fake_device.py. Empty if it does not.
std::string mode;

/// There is only device 0, but in one mode new threads begin with another one, as they do in a process that
/// uses a GPU other than the first. PyTorch 2.7 creates a context there if they record or destroy an event.
std::atomic<c10::DeviceIndex> device_of_new_threads = 0;
thread_local c10::DeviceIndex current_device = device_of_new_threads;
std::atomic<int> events_on_other_device = 0;

// ---- Streams

/// A position in a stream, as a number of completed tasks.
struct Mark {
  c10::StreamId stream = 0;
  std::size_t tasks = 0;
};

struct Event {
  Mark mark;
  bool was_queried = false;
};

struct Stream {
  struct Task {
    Mark after = {};
    std::function<void()> run = {};
  };

  std::deque<Task> pending;
  std::size_t completed = 0;
};

/// The default stream comes first, then the pool with normal priority, then the one with high priority.
constexpr c10::StreamId pool_size = 32;
std::array<Stream, 1 + 2 * pool_size> streams;
thread_local c10::StreamId current_stream = 0;

Stream& stream_at(c10::StreamId id) {
  return streams.at(static_cast<std::size_t>(id));
}

Mark end_of(c10::StreamId id) {
  return {id, stream_at(id).completed + stream_at(id).pending.size()};
}

bool is_reached(Mark mark) {
  return stream_at(mark.stream).completed >= mark.tasks;
}

void run_until(Mark mark) {
  Stream& stream = stream_at(mark.stream);
  std::vector<Mark> awaited;
  for (std::size_t i = 0; stream.completed + i < mark.tasks; ++i) awaited.push_back(stream.pending[i].after);
  for (const Mark other : awaited) run_until(other);
  const at::AutoDispatchBelowADInplaceOrView no_autograd;
  for (; !is_reached(mark); ++stream.completed) {
    if (const auto& run = stream.pending.front().run) run();
    stream.pending.pop_front();
  }
}

void wait_on_host(Mark mark) {
  TORCH_CHECK(mode != "hang", "the host waits for a device that hangs");
  run_until(mark);
}

// ---- Memory

/// One mapping has three regions of this size: device addresses, which fault on host access; the backing
/// store that holds their data; and pinned host memory.
constexpr std::size_t range = std::size_t{8} << 30U;
char* const device_memory = [] {
  void* const all = mmap(nullptr, 3 * range, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  TORCH_CHECK(
      all != MAP_FAILED && mprotect(static_cast<char*>(all) + range, 2 * range, PROT_READ | PROT_WRITE) == 0,
      "cannot reserve the addresses of the fake device");
  return static_cast<char*>(all);
}();
char* const pinned_memory = device_memory + 2 * range;

bool is_pinned(const void* address) {
  return address >= pinned_memory && address < pinned_memory + range;
}

/// As in PyTorch, a freed block can be reused at once on the stream of its allocation, and pinned memory at
/// once by the host. Only the streams that were recorded for a block delay that.
class CachingAllocator final : public c10::Allocator {
 public:
  CachingAllocator(char* first, c10::Device where) : next_(first), end_(first + range), where_(where) {}

  c10::DataPtr allocate(std::size_t bytes) override {
    if (bytes == 0) return {nullptr, where_};
    const std::scoped_lock lock(mutex);
    TORCH_CHECK_WITH(OutOfMemoryError, mode != "out of memory", "the fake device is out of memory");
    release_unused();
    bytes = (bytes + 255) / 256 * 256;
    const c10::StreamId stream = where_.is_cpu() ? 0 : current_stream;
    std::vector<Block*>& cached = free_[{stream, bytes}];
    if (cached.empty()) {
      TORCH_CHECK(bytes <= static_cast<std::size_t>(end_ - next_), "the fake device has no addresses left");
      cached.push_back(
          &(blocks_[next_] = {.owner = this, .address = next_, .bytes = bytes, .stream = stream}));
      poison(*cached.back());
      next_ += bytes;
    }
    Block* const block = cached.back();
    cached.pop_back();
    return {block->address, block, &free_block, where_};
  }

  void copy_data(void*, const void*, std::size_t) const override { TORCH_CHECK(false, "not supported"); }

  /// `address` may be anywhere in a block.
  void record_stream(const void* address, c10::StreamId stream) {
    Block& block = std::prev(blocks_.upper_bound(address))->second;
    if (where_.is_cpu() || stream != block.stream) block.users.insert(stream);
  }

 private:
  struct Block {
    CachingAllocator* owner = nullptr;
    char* address = nullptr;
    std::size_t bytes = 0;
    c10::StreamId stream = 0;
    std::set<c10::StreamId> users = {};
    std::vector<Mark> last_uses = {};  ///< the ends of `users` when the block was freed
  };

  static void free_block(void* context) {
    const std::scoped_lock lock(mutex);
    Block& block = *static_cast<Block*>(context);
    block.last_uses.clear();
    for (const c10::StreamId user : std::exchange(block.users, {})) block.last_uses.push_back(end_of(user));
    block.owner->freed_.push_back(&block);
    block.owner->release_unused();
  }

  void release_unused() {
    std::erase_if(freed_, [this](Block* block) {
      if (!std::ranges::all_of(block->last_uses, is_reached)) return false;
      poison(*block);
      free_[{block->stream, block->bytes}].push_back(block);
      return true;
    });
  }

  /// Poisons a freed block. The byte pattern is NaN in all floating-point types.
  void poison(const Block& block) const {
    if (where_.is_cpu())
      std::memset(block.address, 0xFF, block.bytes);
    else
      stream_at(block.stream).pending.push_back({.run = [&block] {
        std::memset(block.address + range, 0xFF, block.bytes);
      }});
  }

  char* next_;
  char* end_;
  c10::Device where_;
  std::map<const void*, Block> blocks_;
  std::list<Block*> freed_;  ///< still in use by a recorded stream
  std::map<std::pair<c10::StreamId, std::size_t>, std::vector<Block*>> free_;
};

// They are never destroyed, since tensors may be freed at any time during exit.
CachingAllocator& device_allocator = *new CachingAllocator(device_memory, device);
CachingAllocator& pinned_allocator = *new CachingAllocator(pinned_memory, c10::kCPU);

// ---- Operators

thread_local bool is_in_operator = false;

/// Returns a CPU tensor for the memory of any tensor. It does not keep that memory alive.
at::Tensor contents(const at::Tensor& tensor) {
  char* const address = static_cast<char*>(const_cast<void*>(tensor.const_data_ptr()));
  at::Tensor view = at::from_blob(tensor.is_cpu() ? address : address + range, tensor.sizes(),
                                  tensor.strides(), at::dtype(tensor.scalar_type()));
  view._set_conj(tensor.is_conj());
  view._set_neg(tensor.is_neg());
  return view;
}

at::Tensor copy(const at::Tensor& from, const at::Tensor& to, bool non_blocking) {
  if (to.numel() == 0) return to;
  const at::Tensor& host = from.is_cpu() ? from : to;
  const bool is_async_on_host = non_blocking && is_pinned(host.const_data_ptr());
  const bool is_result = is_in_operator && from.is_cpu();
  const at::Tensor source = is_result ? contents(from).clone() : contents(from);
  const std::scoped_lock lock(mutex);
  stream_at(current_stream).pending.push_back({.run = [source, target = contents(to)] {
    if (target.data_ptr() != source.data_ptr() || target.strides() != source.strides()) target.copy_(source);
  }});
  if (is_async_on_host && mode != "reuse pinned memory")
    pinned_allocator.record_stream(host.const_data_ptr(), current_stream);
  if (host.is_cpu() && !is_async_on_host && !is_result) wait_on_host(end_of(current_stream));
  return to;
}

at::Tensor empty(at::IntArrayRef sizes, std::optional<at::ScalarType> type, std::optional<at::Layout>,
                 std::optional<at::Device>, std::optional<bool>, std::optional<at::MemoryFormat> format) {
  return at::detail::empty_generic(sizes, &device_allocator,
                                   c10::DispatchKeySet(c10::DispatchKey::PrivateUse1),
                                   c10::dtype_or_default(type), format);
}

at::Tensor empty_strided(at::IntArrayRef sizes, at::IntArrayRef strides, std::optional<at::ScalarType> type,
                         std::optional<at::Layout>, std::optional<at::Device>, std::optional<bool>) {
  return at::detail::empty_strided_generic(sizes, strides, &device_allocator,
                                           c10::DispatchKeySet(c10::DispatchKey::PrivateUse1),
                                           c10::dtype_or_default(type));
}

/// Returns a sparse tensor without elements, which is all that a test of its refusal needs.
at::Tensor empty_sparse(at::IntArrayRef sizes, std::optional<at::ScalarType> type, std::optional<at::Layout>,
                        std::optional<at::Device>, std::optional<bool>, std::optional<at::MemoryFormat>) {
  TORCH_CHECK(sizes.equals({0}), "sparse tensors of the fake device must have the shape (0,)");
  return at::detail::make_tensor<c10::TensorImpl>(c10::DispatchKeySet(c10::DispatchKey::SparsePrivateUse1),
                                                  c10::scalarTypeToTypeMeta(c10::dtype_or_default(type)),
                                                  device);
}

/// Keeps the bytes that fit.
void resize_storage(const c10::Storage& storage, std::size_t bytes) {
  c10::DataPtr memory = device_allocator.allocate(bytes);
  if (const std::size_t kept = std::min(bytes, storage.nbytes()); kept > 0) {
    const std::scoped_lock lock(mutex);
    stream_at(current_stream)
        .pending.push_back(
            {.run = [to = static_cast<char*>(memory.get()), from = static_cast<const char*>(storage.data()),
                     kept] { std::memcpy(to + range, from + range, kept); }});
  }
  storage.set_data_ptr_noswap(std::move(memory));
  storage.set_nbytes(bytes);
}

const at::Tensor& resize(const at::Tensor& tensor, at::IntArrayRef sizes, std::optional<at::MemoryFormat>) {
  if (tensor.sizes() == sizes) return tensor;
  tensor.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  const std::size_t bytes =
      static_cast<std::size_t>(tensor.storage_offset()) * tensor.itemsize() + tensor.nbytes();
  if (bytes > tensor.storage().nbytes()) resize_storage(tensor.storage(), bytes);
  return tensor;
}

at::Tensor copy_and_resize(const at::Tensor& from, const at::Tensor& to) {
  return copy(from, resize(to, from.sizes(), {}), false);
}

void run_on_cpu(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto restore =
      c10::make_scope_exit([before = std::exchange(is_in_operator, true)] { is_in_operator = before; });
  at::native::cpu_fallback(op, stack);
}

// ---- PyTorch's interfaces for devices

struct Guard final : c10::impl::DeviceGuardImplInterface {
  static c10::Stream stream_with(c10::StreamId id) { return c10::Stream(c10::Stream::UNSAFE, device, id); }

  c10::DeviceType type() const override { return device_type; }

  c10::DeviceIndex deviceCount() const noexcept override { return 1; }

  c10::Device getDevice() const override { return {device_type, current_device}; }

  c10::Device exchangeDevice(c10::Device next) const override {
    return {device_type, std::exchange(current_device, next.index())};
  }

  void setDevice(c10::Device next) const override { current_device = next.index(); }

  void uncheckedSetDevice(c10::Device next) const noexcept override { current_device = next.index(); }

  c10::Stream getStream(c10::Device) const override { return stream_with(current_stream); }

  c10::Stream getDefaultStream(c10::Device) const override { return stream_with(0); }

  c10::Stream getNewStream(c10::Device, int priority) const override {
    return getStreamFromGlobalPool(device, priority < 0);
  }

  c10::Stream exchangeStream(c10::Stream stream) const override {
    return stream_with(std::exchange(current_stream, stream.id()));
  }

  c10::Stream getStreamFromGlobalPool(c10::Device, bool has_high_priority) const override {
    static std::atomic<c10::StreamId> taken_normal = 0;
    static std::atomic<c10::StreamId> taken_high = 0;
    return stream_with(
        1 + (has_high_priority ? pool_size + taken_high++ % pool_size : taken_normal++ % pool_size));
  }

  // Older versions of PyTorch do not declare this function.
  bool isStreamCapturing(const c10::Stream&) const {
    const std::scoped_lock lock(mutex);
    return mode == "capture";
  }

  void record(void** event, const c10::Stream& stream, c10::DeviceIndex, c10::EventFlag) const override {
    const std::scoped_lock lock(mutex);
    if (current_device != 0) ++events_on_other_device;
    if (*event == nullptr) *event = new Event;
    *static_cast<Event*>(*event) = {.mark = end_of(stream.id())};
  }

  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override {
    if (current_device != 0) ++events_on_other_device;
    delete static_cast<Event*>(event);
  }

  void block(void* event, const c10::Stream& stream) const override {
    const std::scoped_lock lock(mutex);
    if (mode == "streams do not wait") return;
    stream_at(stream.id()).pending.push_back({.after = static_cast<Event*>(event)->mark});
  }

  bool queryEvent(void* handle) const override {
    const std::scoped_lock lock(mutex);
    Event& event = *static_cast<Event*>(handle);
    const bool is_side_stream = event.mark.stream > pool_size;
    if (mode == (is_side_stream ? "the host does not wait for side streams"
                                : "the host does not wait for the caller"))
      return true;
    if (mode != "hang" && std::exchange(event.was_queried, true)) run_until(event.mark);
    return is_reached(event.mark);
  }

  void synchronizeEvent(void* event) const override {
    const std::scoped_lock lock(mutex);
    wait_on_host(static_cast<Event*>(event)->mark);
  }

  void synchronizeStream(const c10::Stream& stream) const override {
    const std::scoped_lock lock(mutex);
    wait_on_host(end_of(stream.id()));
  }

  void synchronizeDevice(c10::DeviceIndex) const override {
    for (c10::StreamId id = 0; id < std::ssize(streams); ++id) synchronizeStream(stream_with(id));
  }

  void recordDataPtrOnStream(const c10::DataPtr& memory, const c10::Stream& stream) const override {
    const std::scoped_lock lock(mutex);
    if (memory && mode != "reuse device memory") device_allocator.record_stream(memory.get(), stream.id());
  }
};

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }

  bool isAvailable() const override { return true; }

  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }

  bool isPinnedPtr(const void* address) const override { return is_pinned(address); }

  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }

  void resizePrivateUse1Bytes(const c10::Storage& storage, std::size_t bytes) const override {
    resize_storage(storage, bytes);
  }
};

C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

[[maybe_unused]] const bool is_registered = [] {
  c10::SetAllocator(device_type, &device_allocator);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  // Unlike a GPU, this device works in a forked child, where tests prepare the calls that tutti must refuse.
  pthread_atfork([] { mutex.lock(); }, [] { mutex.unlock(); }, [] { mutex.unlock(); });
  return true;
}();

}  // namespace

extern "C" __attribute__((visibility("default"))) void set_fake_device_mode(const char* name) {
  const std::scoped_lock lock(mutex);
  mode = name;
  current_device = 0;
  device_of_new_threads = mode == "new threads have another device" ? 1 : 0;
}

extern "C" __attribute__((visibility("default"))) int count_events_on_other_device() {
  return events_on_other_device;
}

TORCH_LIBRARY_IMPL(aten, SparsePrivateUse1, library) {
  library.impl("empty.memory_format", empty_sparse);
}

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("resize_", resize);
  library.impl("_copy_from", copy);
  library.impl("_copy_from_and_resize", copy_and_resize);
  library.impl("as_strided", at::native::as_strided_tensorimpl);
  library.impl("view", at::native::view);
  library.impl("view_as_real", at::native::view_as_real);
  library.impl("_reshape_alias", at::native::_reshape_alias);
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) {
  library.fallback(torch::CppFunction::makeFromBoxedFunction<&run_on_cpu>());
}

// copy() handles views such as conj(). PyTorch's fallback for them would call it recursively.
TORCH_LIBRARY_IMPL(aten, Conjugate, library) {
  library.impl("_copy_from", torch::CppFunction::makeFallthrough());
}

TORCH_LIBRARY_IMPL(aten, Negative, library) {
  library.impl("_copy_from", torch::CppFunction::makeFallthrough());
}
