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

}  // namespace

Staging::Staging(const char* call, c10::Device device)
    : call_(call), stream_(current_stream(device)), is_ready_(device.type()), has_results_(device.type()) {
  TORCH_CHECK_VALUE(!is_capturing(stream_), call,
                    ": the current stream is capturing a graph, which cannot contain tutti's work on the "
                    "host; make this call outside of the graph");
  is_ready_.record(stream_);
}

c10::Stream Staging::stream_from_pool() const {
  // Programs rarely use the streams with high priority, so the copies will not queue up behind their kernels.
  return c10::impl::VirtualGuardImpl(device().type()).getStreamFromGlobalPool(device(), true);
}

c10::Stream Staging::stream_of(Connection& connection) const {
  const std::string name = device().str();
  if (!connection.side_streams.contains(name)) connection.side_streams[name] = stream_from_pool().id();
  return c10::Stream(c10::Stream::UNSAFE, device(), connection.side_streams[name]);
}

void Staging::switch_to(c10::Stream side_stream, Group& group, Clock::time_point deadline) {
  wait_for(is_ready_, group, deadline);
  stream_ = side_stream;
}

at::Tensor Staging::host_buffer(const at::Tensor& like) {
  return at::empty(like.sizes(), at::dtype(like.scalar_type()).pinned_memory(true));
}

void Staging::record_stream(const at::Tensor& tensor) const {
  c10::impl::VirtualGuardImpl(device().type()).recordDataPtrOnStream(tensor.storage().data_ptr(), stream_);
}

// Both copies bypass autograd, as the collectives do that write to the memory of a CPU tensor: they accept
// inference tensors, and do not change version counters while the program computes.
// They use plain() on the device, because PyTorch would conjugate on the host before the copy has arrived.

at::Tensor Staging::copy_to_host(const at::Tensor& tensor) {
  const at::AutoDispatchBelowADInplaceOrView no_autograd;
  const c10::StreamGuard on_stream(stream_);
  at::Tensor host = host_buffer(tensor);
  if (tensor.numel() == 0) return host;
  record_stream(tensor);
  return host.copy_(plain(tensor), /*non_blocking=*/true);
}

void Staging::copy_to_device(const at::Tensor& host, const at::Tensor& tensor, std::int64_t count) {
  count = std::min(count, tensor.numel());
  if (count == 0) return;
  const at::AutoDispatchBelowADInplaceOrView no_autograd;
  const c10::StreamGuard on_stream(stream_);
  record_stream(tensor);
  const at::Tensor data = plain(tensor);
  data.view(-1).narrow(0, 0, count).copy_(host.view(-1).narrow(0, 0, count), /*non_blocking=*/true);
  if (!data.is_same(tensor)) tensor.copy_(data, /*non_blocking=*/true);
  has_results_.record(stream_);
}

void Staging::wait_for_copies(Group& group, Clock::time_point deadline) const {
  c10::Event is_copied(device().type());
  is_copied.record(stream_);
  wait_for(is_copied, group, deadline);
}

void Staging::wait_for(const c10::Event& event, Group& group, Clock::time_point deadline) const {
  const c10::DeviceGuard on_device(device());  // a new thread would otherwise create a context on device 0
  // Neither the deadline nor abort() could interrupt Event::synchronize().
  if (!poll([&] { return group.is_aborted() || event.query(); }, deadline)) {
    throw TimeoutError(c10::str(call_, " was still waiting for earlier work on ", device(),
                                ", such as a collective of another backend"));
  }
  if (group.is_aborted()) throw Error(c10::str("tutti: ", call_, " in a process group that was aborted"));
}

bool Staging::has_results() const {
  const c10::DeviceGuard on_device(device());
  return has_results_.query();
}

void Staging::block_current_stream() const {
  has_results_.block(current_stream(device()));
}

void synchronize_side_streams(const Connection& connection) {
  for (const auto& [name, id] : connection.side_streams)
    c10::Stream(c10::Stream::UNSAFE, c10::Device(name), id).synchronize();
}

}  // namespace tutti::pytorch
