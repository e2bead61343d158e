#include "staging.hpp"

#include <ATen/ATen.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <string>

#include "collectives.hpp"

namespace tutti::pytorch {
namespace {

c10::Stream current_stream(c10::Device device) {
  return c10::impl::VirtualGuardImpl(device.type()).getStream(device);
}

/// Older versions of PyTorch cannot tell.
bool is_capturing(const auto& stream) {
  if constexpr (requires { stream.is_capturing(); }) return stream.is_capturing();
  return false;
}

void wait_for_event(const char* call, const c10::Event& event, const Group& group,
                    Clock::time_point deadline) {
  // Neither the deadline nor abort() could interrupt Event::synchronize() or Stream::synchronize().
  if (!poll([&] { return group.is_aborted() || event.query(); }, deadline)) {
    throw TimeoutError(c10::str(call, " was still waiting for earlier work on ",
                                c10::Device(event.device_type(), event.device_index()),
                                ", such as a collective of another backend"));
  }
  if (group.is_aborted()) throw Error(c10::str("tutti: ", call, " in a process group that was aborted"));
}

void wait_for_stream(const char* call, c10::Stream stream, const Group& group, Clock::time_point deadline) {
  const c10::DeviceGuard on_device(stream.device());  // barrier() may run on a thread that has no device yet
  c10::Event end(stream.device_type());
  end.record(stream);
  wait_for_event(call, end, group, deadline);
}

}  // namespace

Staging::Staging(const char* call, c10::Device device)
    : call_(call),
      call_stream_(current_stream(device)),
      is_ready_(device.type()),
      has_results_(device.type()) {
  TORCH_CHECK_VALUE(!is_capturing(call_stream_), call,
                    ": the current stream is capturing a graph, which cannot contain tutti's work on the "
                    "host; make this call outside of the graph");
  is_ready_.record(call_stream_);
}

void Staging::set_device_of_worker() const noexcept {
  try {
    c10::impl::VirtualGuardImpl(device().type()).setDevice(device());
  } catch (const c10::Error&) {  // NOLINT(bugprone-empty-catch)
    // The device has failed. The first use of it reports that, as an error of the operation.
  }
}

void Staging::switch_to_side_stream(SideStreams& streams, const Group& group, Clock::time_point deadline) {
  wait_for_event(call_, is_ready_, group, deadline);
  const std::string name = device().str();
  if (!streams.contains(name)) {
    // NCCL and the callbacks of futures take their streams from the pool with normal priority.
    const c10::impl::VirtualGuardImpl accelerator(device().type());
    streams[name] = accelerator.getStreamFromGlobalPool(device(), /*isHighPriority=*/true).id();
  }
  side_stream_ = c10::Stream(c10::Stream::UNSAFE, device(), streams[name]);
}

at::Tensor Staging::host_buffer(const at::Tensor& like) {
  return at::empty(like.sizes(), at::dtype(like.scalar_type()).pinned_memory(true));
}

void Staging::record_stream(const at::Tensor& tensor) const {
  c10::impl::VirtualGuardImpl(device().type())
      .recordDataPtrOnStream(tensor.storage().data_ptr(), copy_stream());
}

// Both copies bypass autograd, as the collectives do that write to the memory of a CPU tensor: they accept
// inference tensors, and do not change version counters while the program computes.
// They use plain() on the device, because PyTorch would conjugate on the host before the copy has arrived.

at::Tensor Staging::copy_to_host(const at::Tensor& tensor) {
  const at::AutoDispatchBelowADInplaceOrView no_autograd;
  const c10::StreamGuard on_stream(copy_stream());
  at::Tensor host = host_buffer(tensor);
  if (tensor.numel() == 0) return host;
  record_stream(tensor);
  return host.copy_(plain(tensor), /*non_blocking=*/true);
}

void Staging::copy_to_device(const at::Tensor& host, const at::Tensor& tensor, std::int64_t count) {
  count = std::min(count, tensor.numel());
  if (count == 0) return;
  const at::AutoDispatchBelowADInplaceOrView no_autograd;
  const c10::StreamGuard on_stream(copy_stream());
  record_stream(tensor);
  const at::Tensor data = plain(tensor);
  data.view(-1).narrow(0, 0, count).copy_(host.view(-1).narrow(0, 0, count), /*non_blocking=*/true);
  if (!data.is_same(tensor)) tensor.copy_(data, /*non_blocking=*/true);
  has_results_.record(copy_stream());
}

void Staging::wait_for_copies(const Group& group, Clock::time_point deadline) const {
  wait_for_stream(call_, copy_stream(), group, deadline);
}

bool Staging::has_results() const {
  const c10::DeviceGuard on_device(device());
  return has_results_.query();
}

void Staging::block_current_stream() const {
  has_results_.block(current_stream(device()));
}

void wait_for_side_streams(const char* call, const SideStreams& streams, const Group& group,
                           Clock::time_point deadline) {
  for (const auto& [name, id] : streams)
    wait_for_stream(call, c10::Stream(c10::Stream::UNSAFE, c10::Device(name), id), group, deadline);
}

}  // namespace tutti::pytorch
