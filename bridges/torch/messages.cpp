// Backend's operations that only move data: gather, scatter, alltoall, point-to-point, and barriers.
#include <ATen/ATen.h>

#include <limits>
#include <thread>

#include "backend.hpp"
#include "checks.hpp"
#include "collectives.hpp"

namespace tutti::pytorch {
namespace {

/// Returns the bytes of each rank's part of a tensor, which is divided along its first dimension. `sizes` may
/// be empty if all parts are equal.
std::vector<std::size_t> part_bytes(const at::Tensor& tensor, std::vector<std::int64_t> sizes, int ranks) {
  require_readable("all_to_all_single", tensor);
  TORCH_CHECK_VALUE(tensor.dim() > 0, "all_to_all_single: a tensor without dimensions cannot be divided");
  const std::int64_t length = tensor.size(0);
  if (sizes.empty()) {
    TORCH_CHECK_VALUE(length % ranks == 0, "all_to_all_single: a dimension of ", length,
                      " cannot be divided by ", ranks, " ranks; pass the sizes of the parts");
    sizes.assign(static_cast<std::size_t>(ranks), length / ranks);
  }
  require_length("all_to_all_single", sizes.size(), static_cast<std::size_t>(ranks),
                 "sizes, one for each rank");
  const std::size_t row_bytes = length == 0 ? 0 : tensor.nbytes() / static_cast<std::size_t>(length);
  std::vector<std::size_t> bytes;
  std::int64_t sum = 0;
  for (const std::int64_t size : sizes) {
    TORCH_CHECK_VALUE(size >= 0 && size <= length, "all_to_all_single: invalid size ", size,
                      " of a part; expected 0 to ", length);
    sum += size;
    bytes.push_back(row_bytes * static_cast<std::size_t>(size));
  }
  TORCH_CHECK_VALUE(sum == length, "all_to_all_single: the sizes add up to ", sum, ", but the tensor has ",
                    length);
  return bytes;
}

void require_own_part(const char* call, std::size_t sent, std::size_t received) {
  TORCH_CHECK_VALUE(sent == received, call, ": this rank sends ", sent,
                    " bytes to itself, but its output has ", received,
                    " for them; the sizes of input and output must fit");
}

/// Returns the list that the root passes to gather or scatter. Other ranks must pass none.
Tensors list_of_root(const char* call, const std::vector<Tensors>& lists, const at::Tensor& block,
                     bool is_root, int ranks) {
  if (is_root) return list_of_blocks(call, lists, block, ranks);
  TORCH_CHECK_VALUE(lists.empty(), call, ": only the root may pass a list of tensors");
  return {};
}

/// Lets the program's own MPI requests advance, as in a wait of libtutti, by testing a receive that no send
/// matches: the tags of PyTorch have only 31 bits.
void advance_mpi_requests(Group& group) {
  const auto post = [](Communicator& communicator) {
    return communicator.receive_async(View(), communicator.rank(), std::numeric_limits<std::uint32_t>::max());
  };
  try {
    group.start_message("monitored_barrier", post, [](const std::exception_ptr&) {})->test();
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch): the barrier itself needs only the store
  }
}

}  // namespace

Backend::Handle Backend::gather(std::vector<Tensors>& outputs, Tensors& inputs,
                                const c10d::GatherOptions& options) {
  const Rank root = valid_root("gather", options.rootRank, size_);
  const at::Tensor& input = only_tensor("gather", inputs);
  const Tensors list = list_of_root("gather", outputs, input, rank_ == root, size_);
  return start({c10d::OpType::GATHER, "gather", inputs, list}, options,
               [root](Connection& group, const Operands& on_host) {
                 pytorch::gather(group, on_host.input(), on_host.outputs, root);
               });
}

Backend::Handle Backend::scatter(Tensors& outputs, std::vector<Tensors>& inputs,
                                 const c10d::ScatterOptions& options) {
  const Rank root = valid_root("scatter", options.rootRank, size_);
  const at::Tensor& output = only_tensor("scatter", outputs);
  const Tensors list = list_of_root("scatter", inputs, output, rank_ == root, size_);
  return start({c10d::OpType::SCATTER, "scatter", list, outputs}, options,
               [root](Connection& group, const Operands& on_host) {
                 pytorch::scatter(group, on_host.inputs, on_host.output(), root);
               });
}

Backend::Handle Backend::alltoall(Tensors& outputs, Tensors& inputs, const c10d::AllToAllOptions& options) {
  for (const Tensors* list : {&inputs, &outputs}) {
    require_length("all_to_all", list->size(), static_cast<std::size_t>(size_), "tensors, one for each rank");
    for (const at::Tensor& tensor : *list) {
      require_readable("all_to_all", tensor);
      require_same_type("all_to_all", tensor, inputs[0]);
    }
  }
  const auto own = static_cast<std::size_t>(rank_);
  require_own_part("all_to_all", inputs[own].nbytes(), outputs[own].nbytes());
  return start({c10d::OpType::ALLTOALL, "all_to_all", inputs, outputs}, options,
               [](Connection& group, const Operands& on_host) {
                 pytorch::alltoall(group, on_host.inputs, on_host.outputs);
               });
}

Backend::Handle Backend::alltoall_base(at::Tensor& output, at::Tensor& input,
                                       std::vector<std::int64_t>& output_sizes,
                                       std::vector<std::int64_t>& input_sizes,
                                       const c10d::AllToAllOptions& options) {
  require_same_type("all_to_all_single", output, input);
  std::vector<std::size_t> sent = part_bytes(input, input_sizes, size_);
  std::vector<std::size_t> received = part_bytes(output, output_sizes, size_);
  const auto own = static_cast<std::size_t>(rank_);
  require_own_part("all_to_all_single", sent[own], received[own]);
  if (input_sizes.empty() && output_sizes.empty()) {  // equal parts have a faster algorithm
    sent.clear();
    received.clear();
  }
  return start(
      {c10d::OpType::ALLTOALL_BASE, "all_to_all", {input}, {output}}, options,
      [sent = std::move(sent), received = std::move(received)](Connection& group, const Operands& on_host) {
        pytorch::alltoall(group, on_host.input(), sent, on_host.output(), received);
      });
}

c10::intrusive_ptr<MessageWork> Backend::message(c10d::OpType type, const char* title, const Tensors& tensors,
                                                 int tag) {
  const at::Tensor& tensor = only_tensor(title, tensors);
  type == c10d::OpType::SEND ? require_readable(title, tensor) : require_writable(title, tensor);
  TORCH_CHECK_VALUE(tag >= 0, title, ": the tag must not be negative, but is ", tag);
  // A forked child can use neither the accelerator nor the send queue.
  with_errors_for_pytorch([&] { group_->require_own(title); });
  auto work = c10::make_intrusive<MessageWork>(group(), type, title, tensor);
  work->set_sequence_number(operations_);
  return work;
}

Backend::Handle Backend::send(Tensors& tensors, int to, int tag) {
  auto work = message(c10d::OpType::SEND, "send", tensors, tag);
  TORCH_CHECK_VALUE(to >= 0 && to < size_, "send: invalid rank ", to, "; expected 0 to ", size_ - 1);
  work->send(to, static_cast<std::uint32_t>(tag));
  return work;
}

Backend::Handle Backend::recv(Tensors& tensors, int from, int tag) {
  auto work = message(c10d::OpType::RECV, "recv", tensors, tag);
  work->receive(from, static_cast<std::uint32_t>(tag));
  return work;
}

Backend::Handle Backend::recvAnysource(Tensors& tensors, int tag) {
  auto work = message(c10d::OpType::RECVANYSOURCE, "recvAnySource", tensors, tag);
  work->receive({}, static_cast<std::uint32_t>(tag));
  return work;
}

Backend::Handle Backend::barrier(const c10d::BarrierOptions& options) {
  const auto deadline = deadline_after(timeout_of(options));
  return start({c10d::OpType::BARRIER, "barrier", {}, {}}, options,
               [group = group(), deadline](Connection& connection, const Operands&) {
                 connection.barrier();
                 wait_for_side_streams("barrier", connection.collective_streams, *group, deadline);
               });
}

std::chrono::milliseconds Backend::timeout_of(const c10d::BarrierOptions& options) const {
  return options.timeout == c10d::kUnsetTimeout ? group_->timeout() : options.timeout;
}

void Backend::announce(const std::string& key) {
  store_->set(key, std::vector<std::uint8_t>{1});
}

bool Backend::is_announced(Group& group, const std::string& key, Clock::time_point deadline) {
  const Group::Busy busy(group);
  while (!store_->check({key})) {
    TORCH_CHECK_WITH(DistBackendError, !group.is_aborted(),
                     "monitored_barrier: the communicator was aborted");
    if (Clock::now() > deadline) return false;
    advance_mpi_requests(group);
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
  return true;
}

void Backend::monitoredBarrier(const c10d::BarrierOptions& options, bool wait_all_ranks) {
  const std::shared_ptr<Group> group = group_.get();
  // A forked child would use the parent's connection to the store, and arrive in its place.
  with_errors_for_pytorch([&] { group->connection("monitored_barrier"); });
  const auto timeout = timeout_of(options);
  const auto deadline = timeout.count() > 0 ? deadline_after(timeout) : Clock::now();
  const std::string barrier =
      group->identity().generation + "monitored barrier " + std::to_string(monitored_barriers_++) + " ";
  if (rank_ != 0) {
    announce(barrier + std::to_string(rank_));
    // The message starts like Gloo's, because programs may match on it.
    TORCH_CHECK(
        is_announced(*group, barrier + "complete", deadline), "Rank ", rank_,
        " successfully reached monitoredBarrier, but received errors while waiting for send/recv from "
        "rank 0. Rank ",
        rank_, " timed out in monitoredBarrier after ", timeout.count(),
        " ms; the error of rank 0 names the missing ranks");
    return;
  }
  TORCH_CHECK(timeout.count() > 0, "Rank 0 timed out in monitoredBarrier after 0 ms");
  std::vector<int> missing;
  for (int rank = 1; rank < size_ && (missing.empty() || wait_all_ranks); ++rank) {
    if (!is_announced(*group, barrier + std::to_string(rank), deadline)) missing.push_back(rank);
  }
  TORCH_CHECK(missing.empty(), missing.size() > 1 ? "Ranks " : "Rank ", c10::Join(", ", missing),
              " failed to pass monitoredBarrier in ", timeout.count(), " ms");
  announce(barrier + "complete");
}

}  // namespace tutti::pytorch
