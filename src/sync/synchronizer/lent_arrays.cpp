#include "synchronizer/lent_arrays.hpp"

#include <algorithm>
#include <utility>
#include <variant>

namespace tutti::synchronizer {
namespace {

using workspace::Workspace;

/// The deleter of a lent entry's State::Array::data. Its type identifies the entry as lent, even after the
/// entry has been renamed or moved to another State.
struct Loan {
  std::shared_ptr<void> memory;
  bool is_on_gpu;

  void operator()(const void* /*data*/) { memory.reset(); }
};

const Loan* loan_of(const State::Value& value) {
  const auto* const array = std::get_if<State::Array>(&value);
  return array != nullptr ? std::get_deleter<Loan>(array->data) : nullptr;
}

std::shared_ptr<void> copy_in(Workspace& where, const State::Array& array, Workspace* gpu) {
  std::shared_ptr<void> copy = where.allocate(array.bytes().size());
  (where.stream() ? where : home_of(array, gpu))
      .copy_and_wait(static_cast<std::byte*>(copy.get()), array.bytes());
  return copy;
}

}  // namespace

State::Array lent(std::shared_ptr<void> memory, DType type, std::size_t count, const Workspace& where) {
  const void* const data = memory.get();
  return {type, {count}, {data, Loan{std::move(memory), where.stream().has_value()}}};
}

State lend_all(const State& decoded) {
  State state = decoded;
  for (const auto& [name, value] : decoded.entries()) {
    const auto* const array = std::get_if<State::Array>(&value);
    if (array != nullptr && array->shape.size() == 1)
      state.set(name, lent(std::const_pointer_cast<void>(array->data), array->type, array->count(),
                           workspace::host()));
  }
  return state;
}

Workspace& home_of(const State::Value& array, Workspace* gpu) {
  const Loan* const loan = loan_of(array);
  return loan != nullptr && loan->is_on_gpu ? *gpu : workspace::host();
}

std::shared_ptr<void> take_memory(const State::Value& array, Workspace& where, Workspace* gpu) {
  const Loan* const loan = loan_of(array);
  if (loan == nullptr || &home_of(array, gpu) != &where)
    return copy_in(where, std::get<State::Array>(array), gpu);
  where.adopt(loan->memory);
  return loan->memory;
}

State copied_to_host(const State& state, Workspace* gpu) {
  State copy = state;
  for (const auto& [name, value] : state.entries()) {
    if (loan_of(value) == nullptr) continue;
    const auto& array = std::get<State::Array>(value);
    copy.set(name, State::Array{array.type, array.shape, copy_in(workspace::host(), array, gpu)});
  }
  return copy;
}

base::StateEncoder::ArrayReader reader_of_lent(Workspace* gpu) {
  return [gpu](const State::Array& array, const base::ByteWriter& write) {
    if (!home_of(array, gpu).stream()) return write(array.bytes());
    constexpr std::size_t chunk_bytes = 16 << 20;
    workspace::Array<std::byte> chunk;
    for (auto rest = array.bytes(); !rest.empty(); rest = rest.subspan(chunk.span().size())) {
      const std::size_t bytes = std::min(chunk_bytes, rest.size());
      gpu->copy_and_wait(chunk.resize(bytes).data(), rest.first(bytes));
      write(chunk.span());
    }
  };
}

std::string encode_lent(const State& state, Workspace* gpu) {
  return base::StateEncoder(state).text(reader_of_lent(gpu));
}

}  // namespace tutti::synchronizer
