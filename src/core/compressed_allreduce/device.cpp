#include "compressed_allreduce/device.hpp"

#include <fmt/ranges.h>

#include <utility>
#include <vector>

#include "base/error.hpp"

namespace tutti::compressed_allreduce {

namespace {

DeviceCodecs& codecs_of(collectives::CommunicatorState& communicator, std::string_view user) {
  return dynamic_cast<DeviceCodecs&>(communicator.require_devices(user));
}

}  // namespace

std::unique_ptr<workspace::Workspace> make_gpu_workspace(Communicator& communicator, std::string_view user,
                                                         void* stream, GpuAllocator allocate) {
  return codecs_of(collectives::state_of(communicator), user).make_workspace(stream, std::move(allocate));
}

bool has_kernels(std::string_view codec) {
  return codec.empty() || codecs::make_codec(codec)->device_format() != nullptr;
}

void require_kernels(std::string_view codec) {
  if (has_kernels(codec)) return;
  std::vector<std::string_view> names;
  for (const CodecDescriptor& descriptor : codecs::codec_table()) {
    if (codecs::make_codec(descriptor.name)->device_format() != nullptr) names.push_back(descriptor.name);
  }
  base::fail<InvalidArgument>(
      "codec '{}' cannot run on a GPU; keep the gradients in host memory, or use one of those that have "
      "kernels: {}",
      codec, fmt::join(names, ", "));
}

std::shared_ptr<collectives::AsyncOperation> start_on_device(collectives::CommunicatorState& communicator,
                                                             const collectives::Call& call,
                                                             const CompressedAllreduce& request) {
  DeviceCodecs& device = codecs_of(communicator, call.operation());
  return communicator.start(call, [&](collectives::FailureDetector&, std::uint32_t sequence) {
    return device.make_coded_task(call, sequence, request);
  });
}

}  // namespace tutti::compressed_allreduce
