#include "collectives/communicator/mpi_in_place.hpp"

#include <cstring>
#include <span>
#include <string_view>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "collectives/aligned_bytes.hpp"
#include "collectives/communicator/state.hpp"

namespace tutti::collectives {
namespace {

/// A call that reads a copy of the program's buffer.
class CallWithCopy final : public Awaitable {
 public:
  CallWithCopy(std::vector<std::byte> copy, std::shared_ptr<Awaitable> call)
      : copy_(std::move(copy)), call_(std::move(call)) {}

  void wait() override { call_->wait(); }

  bool test() override { return call_->test(); }

  void release(bool unwinding) override { call_->release(unwinding); }

 private:
  std::vector<std::byte> copy_;
  std::shared_ptr<Awaitable> call_;
};

void require_of_in_place(bool holds, CommunicatorState& state, const Call& call, std::string_view rule) {
  if (holds) return;
  base::fail<InvalidArgument>("{} on {}: MPI_IN_PLACE {}", call.operation(),
                              state.transport().describe(state.rank()), rule);
}

/// Replaces the constant by the address that it stands for. Returns false if the input has a block for each
/// rank, and the output begins at the same address. tutti's own calls in place have no such form.
bool resolve_in_place(CommunicatorState& state, Call& call) {
  const auto& layout = schedule::properties_of(call.collective);
  const bool is_scatter = call.collective == schedule::Collective::scatter;
  if (!call.has_input(state.rank())) call.input = nullptr;
  if (!call.has_output(state.rank())) call.output = nullptr;
  if (!is_mpi_in_place(call.input) && !is_mpi_in_place(call.output)) return true;
  const void* const buffer = is_scatter ? call.input : call.output;
  require_of_in_place(buffer != nullptr && !is_mpi_in_place(buffer), state, call,
                      is_scatter ? "can replace only the output of the root, and needs an input"
                                 : "can replace only the input, and needs an output on this rank");
  // The root of a scatter writes nothing to its own block.
  auto* const first = static_cast<std::byte*>(const_cast<void*>(buffer));
  const auto own_block = [&] { return first + call.block_start(state.rank()) * call.element_bytes(); };
  if (is_scatter) {
    call.output = own_block();
    return true;
  }
  const bool has_blocks = layout.input_by_rank || !call.sent_counts.empty();
  call.input = layout.output_by_rank && !has_blocks ? own_block() : first;
  return !has_blocks;
}

/// Returns the input of a call for which resolve_in_place() has returned false.
std::span<const std::byte> input_on_host(CommunicatorState& state, const Call& call) {
  const std::size_t count = call.input_count(state.rank(), state.size());
  require_of_in_place(call.count <= max_elements && count <= max_elements, state, call,
                      "has more elements than fit in memory");
  const std::span input(static_cast<const std::byte*>(call.input), count * call.element_bytes());
  require_of_in_place(!state.is_device_memory(input), state, call,
                      "needs host memory in this operation; pass separate buffers");
  return input;
}

std::vector<std::byte> use_copy_of_input(CommunicatorState& state, Call& call) {
  const std::span<const std::byte> input = input_on_host(state, call);
  std::vector<std::byte> copy(input.begin(), input.end());
  call.input = copy.data();
  return copy;
}

}  // namespace

void run_in_place(CommunicatorState& state, Call call, const std::function<void(Call&&)>& run) {
  if (resolve_in_place(state, call)) {
    run(Call(call));
  } else if (call.collective == schedule::Collective::reduce_scatter) {
    // Copying one block of the result is cheaper than copying the input. Programs expect that the rest of the
    // buffer stays as it is, so the result cannot wait in this rank's own block.
    input_on_host(state, call);
    const std::size_t bytes = call.block_count(state.rank()) * call.element_bytes();
    const AlignedBytes result(call.block_start(state.rank()) == 0 ? 0 : bytes);
    void* const first = call.output;
    if (result.data() != nullptr) call.output = result.data();
    run(Call(call));
    if (result.data() != nullptr) std::memcpy(first, result.data(), bytes);
  } else {
    const std::vector<std::byte> copy = use_copy_of_input(state, call);
    run(Call(call));
  }
}

std::shared_ptr<Awaitable> start_in_place(CommunicatorState& state, Call call,
                                          const std::function<std::shared_ptr<Awaitable>(Call&&)>& start) {
  if (resolve_in_place(state, call)) return start(Call(call));
  std::vector<std::byte> copy = use_copy_of_input(state, call);
  std::shared_ptr<Awaitable> pending = start(Call(call));
  return pending ? std::make_shared<CallWithCopy>(std::move(copy), std::move(pending)) : nullptr;
}

}  // namespace tutti::collectives
