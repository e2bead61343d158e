#include "reducer/device_states.hpp"

#include <utility>

#include "base/error.hpp"
#include "codecs/arithmetic/select.hpp"

namespace tutti::reducer {

using codecs::DeviceArray;
using codecs::Key;

namespace {

base::Range part_on_device(const DeviceStates::Content& content, const DeviceArray& kept) {
  return kept.name == residual_name ? content.residual : base::Range{0, kept.size};
}

/// The numbers stay, since the host uses some of them in every step.
void drop_arrays(CodecState& state) {
  CodecState numbers(state.size());
  for (const auto& [name, value] : state.numbers()) numbers.number(name) = value;
  state = std::move(numbers);
}

}  // namespace

void DeviceStates::get_array(std::span<float> whole, base::Range part, const std::byte* from) {
  gpu_.copy_bytes(whole.data() + part.first, from, part.size() * sizeof(float));
}

void DeviceStates::copy_to_host(std::span<compressed_allreduce::ParameterCodecState* const> states) {
  // Numbers are keys on the device. They are converted when all copies are complete.
  std::vector<std::pair<double*, std::unique_ptr<Key>>> numbers;
  for (std::size_t i = 0; i < states_.size(); ++i) {
    if (states[i] == nullptr) continue;
    const auto& [content, local, owner] = states_[i];
    CodecState& state = states[i]->local;
    for (const DeviceArray& kept : content.kept) {
      if (!kept.saved) continue;
      const std::byte* const from = local.at(kept.name).get();
      if (kept.size > 0) {
        get_array(state.array(kept.name, kept.size), part_on_device(content, kept), from);
      } else {
        numbers.emplace_back(&state.number(kept.name), std::make_unique<Key>());
        gpu_.copy_bytes(numbers.back().second.get(), from, sizeof(Key));
      }
    }
    if (owner) get_array(states[i]->owner.array(residual_name), content.owner_residual, owner.get());
  }
  gpu_.wait();
  for (const auto& [number, key] : numbers) *number = *key;
}

std::shared_ptr<std::byte> DeviceStates::put_array(const CodecState& state, std::string_view name,
                                                   base::Range part) {
  const std::size_t bytes = part.size() * sizeof(float);
  auto memory = std::static_pointer_cast<std::byte>(gpu_.allocate(bytes));
  const auto found = state.arrays().find(name);
  if (found == state.arrays().end()) {
    gpu_.zero_bytes(memory.get(), bytes);
  } else {
    base::require(found->second.size() >= part.last, "the codec state '{}' has {} values; expected {}", name,
                  found->second.size(), part.last);
    gpu_.copy_bytes(memory.get(), found->second.data() + part.first, bytes);
  }
  return memory;
}

std::shared_ptr<std::byte> DeviceStates::put_number(double value) {
  const auto key = static_cast<Key>(value);
  auto memory = std::static_pointer_cast<std::byte>(gpu_.allocate(sizeof key));
  gpu_.copy_bytes(memory.get(), &key, sizeof key);
  gpu_.wait();  // the copy must finish before `key` is destroyed
  return memory;
}

void DeviceStates::copy_to_device(std::span<compressed_allreduce::ParameterCodecState* const> states,
                                  std::span<const Content> contents) {
  states_.assign(states.size(), {});
  for (std::size_t i = 0; i < states.size(); ++i) {
    if (states[i] == nullptr) continue;
    compressed_allreduce::ParameterCodecState& state = *states[i];
    auto& [content, local, owner] = states_[i];
    content = contents[i];
    state.device_local.clear();
    for (const DeviceArray& kept : content.kept) {
      local[kept.name] = kept.size > 0 ? put_array(state.local, kept.name, part_on_device(content, kept))
                                       : put_number(kept.saved ? state.local.number(kept.name) : 0);
      state.device_local[kept.name] = local[kept.name].get();
    }
    if (content.owner_residual.size() > 0)
      owner = put_array(state.owner, residual_name, content.owner_residual);
    state.device_owner = reinterpret_cast<float*>(owner.get());
    state.first_of_local = content.residual.first;
    state.first_of_owner = content.owner_residual.first;
  }
  gpu_.wait();
  drop_copies(states);
}

std::shared_ptr<std::byte> DeviceStates::residual(std::size_t parameter, bool of_owner) const {
  const DeviceState& state = states_[parameter];
  if (of_owner) return state.owner;
  const auto found = state.local.find(residual_name);
  return found != state.local.end() ? found->second : nullptr;
}

void DeviceStates::drop_copies(std::span<compressed_allreduce::ParameterCodecState* const> states) {
  for (compressed_allreduce::ParameterCodecState* const state : states) {
    if (state == nullptr) continue;
    drop_arrays(state->local);
    drop_arrays(state->owner);
  }
}

}  // namespace tutti::reducer
