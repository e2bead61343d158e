#include "compressed_allreduce/device.hpp"

#include <vector>

#include "base/error.hpp"

namespace tutti::compressed_allreduce {
namespace {

bool has_kernels(const codecs::Codec& codec) {
  if (codec.selection() || codec.rank() > 0) return true;
  return codec.aggregation() == codecs::Aggregation::by_owner &&
         (codec.block_shape() != nullptr || codec.cast_type().has_value());
}

}  // namespace

void require_kernels(std::string_view codec) {
  const bool automatic = codec.substr(0, codec.find(':')) == "auto";
  if (codec.empty() || (!automatic && has_kernels(*codecs::make_codec(codec)))) return;
  std::vector<std::string_view> names;
  for (const codecs::CodecEntry& entry : codecs::codec_table()) {
    if (has_kernels(*codecs::make_codec(entry.name))) names.push_back(entry.name);
  }
  base::fail<InvalidArgument>("codec '{}' is not for gradients on devices; those that have kernels: {}",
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
