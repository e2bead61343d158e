// torch.ops.tutti: collectives without the wrappers of torch.distributed, which cost several times as much as
// a short allreduce. tutti_torch/operators.py documents them.
#include <torch/library.h>

#include <string_view>
#include <utility>

#include "collectives.hpp"
#include "interrupts.hpp"
#include "types.hpp"
#include "work.hpp"

namespace tutti::pytorch {
namespace {

c10d::ReduceOp reduction_named(std::string_view name) {
  using Op = c10d::ReduceOp;
  static constexpr std::pair<std::string_view, Op::RedOpType> names[] = {
      {"sum", Op::SUM}, {"avg", Op::AVG},   {"product", Op::PRODUCT}, {"min", Op::MIN},
      {"max", Op::MAX}, {"band", Op::BAND}, {"bor", Op::BOR},         {"bxor", Op::BXOR}};
  for (const auto& [known, op] : names) {
    if (name == known) return op;
  }
  C10_THROW_ERROR(ValueError, c10::str("all_reduce_: unknown reduce_op '", name,
                                       "'; expected sum, avg, product, min, max, band, bor or bxor"));
}

void all_reduce_operator(at::Tensor& tensor, std::string_view reduce_op, std::string_view group_name) {
  const c10d::ReduceOp op = reduction_named(reduce_op);
  require_reduction("all_reduce_", op, tensor.scalar_type());
  TORCH_CHECK_VALUE(!(tensor.requires_grad() && at::GradMode::is_enabled()),
                    "all_reduce_: the tensor requires a gradient, but this operator has no derivative; use "
                    "torch.no_grad(), or torch.distributed.nn.functional.all_reduce");
  const std::shared_ptr<Group> group = Group::find(group_name);
  TORCH_CHECK_WITH(
      DistBackendError, group, "all_reduce_: this process has no open group with the backend tutti and ",
      group_name.empty() ? std::string("all ranks") : c10::str("the name '", group_name, "'"),
      "; call init_process_group(\"tutti\"), also in a forked child, or pass the group_name of such a group");
  // As for every operation in place, autograd must notice if it has saved the old values.
  if (!tensor.is_inference()) tensor.unsafeGetTensorImpl()->bump_version();
  const auto work = start(group,
                          {.type = c10d::OpType::ALLREDUCE,
                           .title = "all_reduce",
                           .inputs = {tensor},
                           .outputs = {tensor},
                           .is_async = false},
                          [op](Communicator& communicator, const Operands& on_host) {
                            allreduce(communicator, on_host.output(), op);
                          });
  try {
    work->wait();
  } catch (const c10::DistBackendError&) {
    throw_if_interrupted();  // torch.ops does not use pybind11's translators
    throw;
  }
}

}  // namespace

// The kernel is registered for all devices. It checks for gradients itself, which is faster than PyTorch's
// fallback for autograd. operators.py adds what torch.compile needs.
TORCH_LIBRARY(tutti, library) {
  library.def("all_reduce_(Tensor(a!) tensor, str reduce_op=\"sum\", str group_name=\"\") -> ()",
              torch::dispatch(c10::DispatchKey::CompositeExplicitAutograd, &all_reduce_operator));
  library.impl("all_reduce_", c10::DispatchKey::Autograd, torch::CppFunction::makeFallthrough());
  // allreduce() handles views such as conj(). PyTorch's fallback for them assumes that the operator returns
  // its argument, and would corrupt the heap.
  for (const auto key : {c10::DispatchKey::Conjugate, c10::DispatchKey::Negative})
    library.impl("all_reduce_", key, torch::CppFunction::makeFallthrough());
}

}  // namespace tutti::pytorch
