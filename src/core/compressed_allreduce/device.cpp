#include "compressed_allreduce/device.hpp"

#include <fmt/ranges.h>

#include <vector>

#include "base/error.hpp"
#include "base/named_options.hpp"

namespace tutti::compressed_allreduce {

void require_kernels(std::string_view codec) {
  if (codec.empty()) return;
  if (base::split_spec(codec).first != "auto" && codecs::make_codec(codec)->device_format() != nullptr)
    return;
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
  auto* const coder = dynamic_cast<DeviceCodecs*>(communicator.devices());
  base::require(coder != nullptr, "encoded gradients on a device, but this process has none with kernels");
  return communicator.start(call, [&](collectives::FailureDetector&, std::uint32_t sequence) {
    return coder->make_coded_task(call, sequence, request);
  });
}

}  // namespace tutti::compressed_allreduce
