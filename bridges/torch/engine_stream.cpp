#include "engine_stream.hpp"

#include <ATen/ATen.h>
#include <c10/core/Event.h>
#include <c10/core/impl/VirtualGuardImpl.h>

namespace tutti::pytorch {
namespace {

void order(c10::Stream first, c10::Stream second) {
  if (first == second) return;
  c10::Event end(first.device_type());
  end.record(first);
  end.block(second);
}

/// Older versions of PyTorch lack native_handle(). Their ID of a stream is not its handle, except for the
/// default stream.
void* handle_of(const auto& stream) {
  if constexpr (requires { stream.native_handle(); }) return stream.native_handle();
  return nullptr;
}

c10::Stream usable_stream(c10::Device device) {
  const c10::impl::VirtualGuardImpl accelerator(device.type());
  const c10::Stream current = accelerator.getStream(device);
  return handle_of(current) != nullptr ? current : accelerator.getDefaultStream(device);
}

}  // namespace

EngineStream::EngineStream(c10::Device device) : stream_(usable_stream(device)) {}

void* EngineStream::handle() const {
  return handle_of(stream_);
}

std::shared_ptr<void> EngineStream::allocate(std::size_t bytes) const {
  const c10::StreamGuard on_stream(stream_);
  const auto owner = std::make_shared<at::Tensor>(
      at::empty({static_cast<std::int64_t>(bytes)}, at::device(device()).dtype(at::kByte)));
  return {owner, owner->mutable_data_ptr()};
}

EngineStream::Scope::Scope(const std::optional<EngineStream>& engine) {
  if (!engine) return;
  callers_ = c10::impl::VirtualGuardImpl(engine->device().type()).getStream(engine->device());
  order(*callers_, engine->stream_);
  guard_.reset_stream(engine->stream_);
}

EngineStream::Scope::~Scope() {
  try {
    if (callers_) order(*guard_.current_stream(), *callers_);
  } catch (const c10::Error&) {  // NOLINT(bugprone-empty-catch): the next use of the device reports it too
  }
}

}  // namespace tutti::pytorch
