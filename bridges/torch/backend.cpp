#include "backend.hpp"

#include <ATen/ATen.h>
#include <ATen/Parallel.h>
#include <c10/util/ScopeExit.h>
#include <c10/util/hash.h>
#include <pybind11/pybind11.h>

#include <algorithm>
#include <memory>
#include <random>
#include <utility>
#include <variant>

#include "checks.hpp"
#include "collectives.hpp"
#include "job.hpp"
#include "tutti/join.hpp"
#include "types.hpp"

namespace tutti::pytorch {
namespace {

/// Returns the communicator for `group`. Aborting or closing the group, as Ctrl-C does, ends the wait.
Communicator join_through(const Backend::Place& place, Group& group) {
  const auto put = [&place](const std::string& key, const std::string& value) {
    place.store->set(place.identity.generation + key, std::vector<std::uint8_t>(value.begin(), value.end()));
  };
  const auto get = [&place](const std::string& key) {
    // get() alone would block, with the store's timeout, which comes from the first group.
    if (!place.store->check({place.identity.generation + key})) return std::string();
    const std::vector<std::uint8_t> value = place.store->get(place.identity.generation + key);
    return std::string(value.begin(), value.end());
  };
  const std::chrono::duration<double> timeout = place.timeout;
  const auto on_wait = [&] {
    group.require_connectable();
    if (place.parent != nullptr) place.parent->require_connectable();
  };
  const Group::Busy busy(group);
  Session* const session = place.identity.is_elastic ? nullptr : current_session();
  return join({.rank = place.rank, .size = place.size, .put = put, .get = get},
              {.common_host = place.common_host,
               .timeout = timeout.count(),
               .on_wait = on_wait,
               .session = session,
               .compute_threads = place.identity.spans_world ? at::get_num_threads() : 0});
}

constexpr std::string_view member_prefix = "tutti:";

std::string random_member_name() {
  std::random_device random;
  return c10::str(member_prefix, getpid(), ":", random(), ":", random(), ":", random());
}

#ifdef C10D_BACKEND_HAS_RECONFIGURE
/// Returns the checked handles in the order of ranks.
std::vector<std::string> members_of(const c10d::ReconfigureOptions& options) {
  auto members =
      std::visit([](const auto& given) { return std::vector<std::string>(given.begin(), given.end()); },
                 options.handles);
  if (!std::holds_alternative<std::vector<std::string>>(options.handles)) std::ranges::sort(members);
  std::set<std::string_view> seen;
  for (const std::string& member : members) {
    TORCH_CHECK_VALUE(
        member.starts_with(member_prefix), "reconfigure: '", member,
        "' is not a handle of the backend tutti; pass the result of get_reconfigure_handle() of each member");
    TORCH_CHECK_VALUE(seen.insert(member).second, "reconfigure: the handle '", member,
                      "' appears twice; pass one for each member");
  }
  return members;
}
#endif

/// Releases the GIL while the result lives. Pending operations may need it to finish.
std::unique_ptr<pybind11::gil_scoped_release> release_gil_if_held() {
  const bool is_held = Py_IsInitialized() != 0 && PyGILState_Check() != 0;
  return is_held ? std::make_unique<pybind11::gil_scoped_release>() : nullptr;
}

/// Checks the two lists of a coalesced call, in which all[i] has a block like blocks[i] for each rank.
void require_pairs(const char* call, const Tensors& all, const Tensors& blocks, int ranks) {
  TORCH_CHECK_VALUE(!blocks.empty() && all.size() == blocks.size(), call,
                    ": expected as many outputs as inputs, and at least one, but the lists have ", all.size(),
                    " and ", blocks.size(), " tensors");
  for (std::size_t i = 0; i < all.size(); ++i) require_blocks(call, all[i], blocks[i], ranks);
}

}  // namespace

Backend::Backend(const Place& place)
    : c10d::Backend(place.rank, place.size),
      common_host_(place.common_host),
      options_(c10::make_intrusive<Options>(place.identity.backend, place.timeout)),
      store_(place.store),
      group_(Group::create(place.rank, place.timeout, place.identity)),
      member_name_(random_member_name()) {
  if (place.waits_for_reconfigure) return;
  with_errors_for_pytorch([&] { group_->connect(join_through(place, *group())); });
}

Backend::~Backend() {
  if (group_->is_inherited()) {
    never_destroy(group());
    never_destroy(std::move(store_));  // its destructor would stop the parent's server, or delete its file
  } else {
    close();
  }
}

void Backend::close() {
  const auto unlocked = release_gil_if_held();
  group_->close();
}

void Backend::shutdown() {
  if (group_->is_inherited()) return;
  close();
  const std::shared_ptr<Disagreement> found = group_->disagreement();
  TORCH_CHECK_WITH(DistBackendError, !found || found->is_read.exchange(true),
                   "tutti: an operation failed that the program did not wait for: ", found->text);
}

void Backend::abort() {
  with_errors_for_pytorch([this] { group_->abort("the program has called abort()"); });
}

c10::intrusive_ptr<c10d::Backend> Backend::split(const c10::intrusive_ptr<c10d::Store>& store,
                                                 const std::vector<int>& ranks,
                                                 const c10::intrusive_ptr<Options>& options) {
  with_errors_for_pytorch([this] { group_->connection("split_group"); });
  for (const int rank : ranks)
    TORCH_CHECK_VALUE(rank >= 0 && rank < size_, "split_group: invalid rank ", rank, "; expected 0 to ",
                      size_ - 1);
  const auto own = std::ranges::find(ranks, rank_);
  if (own == ranks.end()) return nullptr;
  const auto name_in = [](const auto& given) {
    if constexpr (requires { given.group_name; }) return given.group_name;
    return std::string();
  };
  const std::shared_ptr<Group> parent = group();
  // Unlike Communicator::split(), this needs no other ranks, and the new group survives an abort() of this
  // one.
  return c10::make_intrusive<Backend>(Place{.store = store,
                                            .rank = static_cast<int>(own - ranks.begin()),
                                            .size = static_cast<int>(ranks.size()),
                                            .timeout = options->timeout,
                                            .common_host = common_host_,
                                            .identity = {.backend = group_->identity().backend,
                                                         .name = name_in(*options),
                                                         .is_elastic = group_->identity().is_elastic},
                                            .parent = parent.get()});
}

#ifdef C10D_BACKEND_HAS_RECONFIGURE
Backend::Handle Backend::reconfigure(const c10d::ReconfigureOptions& options) {
  with_errors_for_pytorch([this] { group_->require_own("reconfigure"); });
  const std::vector<std::string> members = members_of(options);
  const auto own = std::ranges::find(members, member_name_);
  TORCH_CHECK_VALUE(own != members.end(), "reconfigure: the ", members.size(),
                    " handles lack that of this process, '", member_name_,
                    "'; only the new members may call it");
  const std::chrono::milliseconds timeout = options.timeout.value_or(group_->timeout());
  TORCH_CHECK_VALUE(timeout.count() >= 0, "reconfigure: the timeout is ", timeout.count(),
                    " ms; expected a positive one");
  TORCH_CHECK_WITH(DistBackendError, !is_reconfiguring_.exchange(true),
                   "reconfigure: another thread is in this call; wait until it has returned");
  const auto end = c10::make_scope_exit([this] { is_reconfiguring_ = false; });
  TORCH_CHECK_VALUE(used_uuids_.insert(options.uuid).second, "reconfigure: the uuid ", options.uuid,
                    " was already used; pass a new one, also after a failed attempt");

  // A failed communicator is never repaired: the members join anew, under keys of their own. These depend on
  // the handles too, so that processes with different lists time out instead of forming a group that nobody
  // has asked for.
  const std::string generation =
      c10::str("generation ", options.uuid, " ", c10::sha1(c10::Join(" ", members)).str(), "/");
  const auto unlocked = release_gil_if_held();
  with_errors_for_pytorch([&] {
    const int rank = static_cast<int>(own - members.begin());
    const int size = static_cast<int>(members.size());
    const std::shared_ptr<Group> successor = group_.replace(rank, generation);
    Communicator communicator = join_through({.store = store_,
                                              .rank = rank,
                                              .size = size,
                                              .timeout = timeout,
                                              .common_host = common_host_,
                                              .identity = successor->identity()},
                                             *successor);
    rank_ = rank;
    size_ = size;
    operations_ = 0;  // as on a newcomer
    monitored_barriers_ = 0;
    successor->connect(std::move(communicator));
  });
  return start(
      {.type = c10d::OpType::UNKNOWN, .title = "reconfigure", .inputs = {}, .outputs = {}, .is_async = false},
      [](Connection&, const Operands&) {});  // a handle that is complete
}
#endif

at::Tensor Backend::allocate(std::size_t bytes) {
  const auto memory = std::make_shared<Buffer<std::uint8_t>>();
  start(
      {.type = c10d::OpType::UNKNOWN, .title = "allocate", .inputs = {}, .outputs = {}, .is_async = false},
      [memory, bytes](Connection& group, const Operands&) { *memory = group.allocate<std::uint8_t>(bytes); })
      ->wait();
  return at::from_blob(
      memory->data(), {static_cast<std::int64_t>(bytes)}, [memory](void*) {}, at::kByte);
}

Backend::Handle Backend::start(Operation operation, Body body) {
  const bool counts = operation.type != c10d::OpType::UNKNOWN;  // those of tutti itself do not
  auto work = pytorch::start(group(), std::move(operation), std::move(body));
  if (counts) work->set_sequence_number(++operations_);
  return work;
}

Backend::Handle Backend::broadcast(Tensors& tensors, const c10d::BroadcastOptions& options) {
  require_length("broadcast", tensors.size(), 1, "tensor");
  const Rank root = valid_root("broadcast", options.rootRank, size_);
  return start({c10d::OpType::BROADCAST, "broadcast", tensors, tensors, rank_ != root}, options,
               [root](Connection& group, const Operands& on_host) {
                 pytorch::broadcast(group, on_host.output(), root);
               });
}

Backend::Handle Backend::allreduce(Tensors& tensors, const c10d::AllreduceOptions& options) {
  const at::Tensor& tensor = only_tensor("all_reduce", tensors);
  if (tensor.layout() == at::kSparse) return allreduce_sparse(tensors, options);
  require_reduction("all_reduce", options.reduceOp, tensor.scalar_type());
  return start({c10d::OpType::ALLREDUCE, "all_reduce", tensors, tensors}, options,
               [op = options.reduceOp](Connection& group, const Operands& on_host) {
                 pytorch::allreduce(group, on_host.output(), op);
               });
}

Backend::Handle Backend::allreduce_sparse(Tensors& tensors, const c10d::AllreduceOptions& options) {
  const at::Tensor& tensor = only_tensor("all_reduce", tensors);
  TORCH_CHECK_VALUE(tensor.layout() == at::kSparse && tensor.is_cpu(),
                    "all_reduce: expected a sparse tensor on the CPU, but got a ", tensor.toString(),
                    "; use cpu() or to_dense()");
  TORCH_CHECK_VALUE(options.reduceOp.op_ == c10d::ReduceOp::SUM,
                    "tutti: unsupported reduction operation for sparse tensors; they can only be summed");
  require_reduction("all_reduce", options.reduceOp, tensor.scalar_type());
  return start(
      {c10d::OpType::_ALLREDUCE_SPARSE, "sparse_all_reduce", tensors, tensors}, options,
      [](Connection& group, const Operands& on_host) { pytorch::allreduce_sparse(group, on_host.output()); });
}

Backend::Handle Backend::allreduce_coalesced(Tensors& tensors,
                                             const c10d::AllreduceCoalescedOptions& options) {
  TORCH_CHECK_VALUE(!tensors.empty(), "all_reduce_coalesced: expected at least one tensor");
  for (const at::Tensor& tensor : tensors)
    require_reduction("all_reduce_coalesced", options.reduceOp, tensor.scalar_type());
  return start({c10d::OpType::ALLREDUCE, "all_reduce", tensors, tensors}, options,
               [op = options.reduceOp](Connection& group, const Operands& on_host) {
                 require_same_lists(group, on_host.outputs);
                 for (const at::Tensor& tensor : on_host.outputs) pytorch::allreduce(group, tensor, op);
               });
}

Backend::Handle Backend::reduce(Tensors& tensors, const c10d::ReduceOptions& options) {
  const at::Tensor& tensor = only_tensor("reduce", tensors);
  const Rank root = valid_root("reduce", options.rootRank, size_);
  require_reduction("reduce", options.reduceOp, tensor.scalar_type());
  return start({c10d::OpType::REDUCE, "reduce", tensors, tensors, rank_ == root}, options,
               [op = options.reduceOp, root](Connection& group, const Operands& on_host) {
                 pytorch::reduce(group, on_host.output(), op, root);
               });
}

Backend::Handle Backend::allgather(std::vector<Tensors>& outputs, Tensors& inputs,
                                   const c10d::AllgatherOptions& options) {
  const at::Tensor& input = only_tensor("all_gather", inputs);
  const Tensors& list = list_for_ranks("all_gather", outputs, input, rank_, size_);
  return start({c10d::OpType::ALLGATHER, "all_gather", inputs, list}, options,
               [](Connection& group, const Operands& on_host) {
                 pytorch::allgather(group, on_host.input(), on_host.outputs);
               });
}

Backend::Handle Backend::allgather_coalesced(std::vector<Tensors>& outputs, Tensors& inputs,
                                             const c10d::AllgatherOptions& options) {
  require_length("all_gather_coalesced", outputs.size(), static_cast<std::size_t>(size_),
                 "lists of outputs, one for each rank");
  Tensors all;
  for (const Tensors& of_rank : outputs) {
    require_pairs("all_gather_coalesced", of_rank, inputs, 1);
    all.insert(all.end(), of_rank.begin(), of_rank.end());
  }
  return start({c10d::OpType::ALLGATHER_COALESCED, "all_gather", inputs, std::move(all)}, options,
               [](Connection& group, const Operands& on_host) {
                 require_same_lists(group, on_host.inputs);
                 const std::size_t count = on_host.inputs.size();
                 for (std::size_t i = 0; i < count; ++i) {
                   Tensors list;
                   for (std::size_t at = i; at < on_host.outputs.size(); at += count)
                     list.push_back(on_host.outputs[at]);
                   pytorch::allgather(group, on_host.inputs[i], list);
                 }
               });
}

Backend::Handle Backend::_allgather_base(at::Tensor& output, at::Tensor& input,
                                         const c10d::AllgatherOptions& options) {
  require_blocks("all_gather_into_tensor", output, input, size_);
  return start({c10d::OpType::_ALLGATHER_BASE, "_all_gather_base", {input}, {output}}, options,
               [](Connection& group, const Operands& on_host) {
                 pytorch::allgather(group, on_host.input(), on_host.output());
               });
}

Backend::Handle Backend::allgather_into_tensor_coalesced(Tensors& outputs, Tensors& inputs,
                                                         const c10d::AllgatherOptions& options) {
  require_pairs("all_gather_into_tensor_coalesced", outputs, inputs, size_);
  return start({c10d::OpType::COALESCED, "all_gather_into_tensor", inputs, outputs}, options,
               [](Connection& group, const Operands& on_host) {
                 require_same_lists(group, on_host.inputs);
                 for (std::size_t i = 0; i < on_host.inputs.size(); ++i)
                   pytorch::allgather(group, on_host.inputs[i], on_host.outputs[i]);
               });
}

Backend::Handle Backend::reduce_scatter(Tensors& outputs, std::vector<Tensors>& inputs,
                                        const c10d::ReduceScatterOptions& options) {
  const at::Tensor& output = only_tensor("reduce_scatter", outputs);
  const Tensors& list = list_for_ranks("reduce_scatter", inputs, output, rank_, size_);
  require_reduction("reduce_scatter", options.reduceOp, output.scalar_type());
  return start({c10d::OpType::REDUCE_SCATTER, "reduce_scatter", list, outputs}, options,
               [op = options.reduceOp](Connection& group, const Operands& on_host) {
                 pytorch::reduce_scatter(group, on_host.inputs, on_host.output(), op);
               });
}

Backend::Handle Backend::_reduce_scatter_base(at::Tensor& output, at::Tensor& input,
                                              const c10d::ReduceScatterOptions& options) {
  require_blocks("reduce_scatter_tensor", input, output, size_);
  require_reduction("reduce_scatter_tensor", options.reduceOp, output.scalar_type());
  return start({c10d::OpType::_REDUCE_SCATTER_BASE, "_reduce_scatter_base", {input}, {output}}, options,
               [op = options.reduceOp](Connection& group, const Operands& on_host) {
                 pytorch::reduce_scatter(group, on_host.input(), on_host.output(), op);
               });
}

Backend::Handle Backend::reduce_scatter_tensor_coalesced(Tensors& outputs, Tensors& inputs,
                                                         const c10d::ReduceScatterOptions& options) {
  require_pairs("reduce_scatter_tensor_coalesced", inputs, outputs, size_);
  for (const at::Tensor& output : outputs)
    require_reduction("reduce_scatter_tensor_coalesced", options.reduceOp, output.scalar_type());
  return start({c10d::OpType::COALESCED, "reduce_scatter_tensor", inputs, outputs}, options,
               [op = options.reduceOp](Connection& group, const Operands& on_host) {
                 require_same_lists(group, on_host.inputs);
                 for (std::size_t i = 0; i < on_host.inputs.size(); ++i)
                   pytorch::reduce_scatter(group, on_host.inputs[i], on_host.outputs[i], op);
               });
}

}  // namespace tutti::pytorch
