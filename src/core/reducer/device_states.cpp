#include "reducer/device_states.hpp"

#include <utility>

#include "codecs/arithmetic/select.hpp"

namespace tutti::reducer {

using codecs::DeviceArray;
using codecs::Key;

void DeviceStates::copy_to_host(std::span<compressed_allreduce::ParameterCodecState* const> states) {
  // Numbers are keys on the device. They are converted when all copies are complete.
  std::vector<std::pair<double*, std::unique_ptr<Key>>> numbers;
  for (std::size_t i = 0; i < states_.size(); ++i) {
    if (states[i] == nullptr) continue;
    CodecState& state = states[i]->local;
    for (const DeviceArray& kept : states_[i].content.kept) {
      if (!kept.saved) continue;
      const std::byte* const from = states_[i].local.at(kept.name).get();
      if (kept.size > 0) {
        const std::span<float> to = state.array(kept.name, kept.size);
        device_.copy(to.data(), from, to.size_bytes(), stream_);
      } else {
        numbers.emplace_back(&state.number(kept.name), std::make_unique<Key>());
        device_.copy(numbers.back().second.get(), from, sizeof(Key), stream_);
      }
    }
    if (!states_[i].content.has_owner_residual) continue;
    const std::span<float> to = states[i]->owner.array(residual_name);
    device_.copy(to.data(), states_[i].owner.get(), to.size_bytes(), stream_);
  }
  device_.synchronize(stream_);
  for (const auto& [number, key] : numbers) *number = *key;
}

std::byte* DeviceStates::put_local(CodecState& state, const DeviceArray& kept,
                                   std::shared_ptr<std::byte>& to) {
  const std::size_t bytes = kept.size > 0 ? kept.size * sizeof(float) : sizeof(Key);
  if (!to) to = device_.allocate(bytes);
  if (!kept.saved) {
    device_.zero(to.get(), bytes, stream_);
  } else if (kept.size > 0) {
    device_.copy(to.get(), state.array(kept.name, kept.size).data(), bytes, stream_);
  } else {
    const auto key = static_cast<Key>(state.number(kept.name));
    device_.copy(to.get(), &key, bytes, stream_);
    device_.synchronize(stream_);  // the copy must finish before `key` is destroyed
  }
  return to.get();
}

void DeviceStates::copy_to_device(std::span<compressed_allreduce::ParameterCodecState* const> states,
                                  std::span<const Content> contents) {
  states_.resize(states.size());
  for (std::size_t i = 0; i < states.size(); ++i) {
    DeviceState& place = states_[i];
    place.content = states[i] == nullptr || states[i]->local.size() == 0 ? Content() : contents[i];
    for (const DeviceArray& kept : place.content.kept)
      states[i]->device_local[kept.name] = put_local(states[i]->local, kept, place.local[kept.name]);
    if (!place.content.has_owner_residual) continue;
    const std::span<const float> from = states[i]->owner.array(residual_name);
    if (!place.owner) place.owner = device_.allocate(from.size_bytes());
    device_.copy(place.owner.get(), from.data(), from.size_bytes(), stream_);
    states[i]->device_owner = reinterpret_cast<float*>(place.owner.get());
  }
  device_.synchronize(stream_);
}

}  // namespace tutti::reducer
