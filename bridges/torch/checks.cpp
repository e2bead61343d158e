#include "checks.hpp"

#include <ATen/ATen.h>
#include <ATen/DeviceAccelerator.h>

#include <algorithm>
#include <utility>

namespace tutti::pytorch {
namespace {

/// Returns the number of elements from the first one of a tensor to its last one, with the gaps.
std::int64_t extent_of(const at::Tensor& tensor) {
  std::int64_t extent = 1;
  for (std::int64_t i = 0; i < tensor.dim(); ++i) extent += (tensor.size(i) - 1) * tensor.stride(i);
  return extent;
}

bool overlaps_itself(const at::Tensor& tensor) {
  if (tensor.is_non_overlapping_and_dense() || tensor.numel() == 0) return false;
  if (tensor.numel() > extent_of(tensor)) return true;
  // In slices and transposes, each stride exceeds the extent of the dimensions with smaller strides.
  std::vector<std::pair<std::int64_t, std::int64_t>> dimensions;
  for (std::int64_t i = 0; i < tensor.dim(); ++i) {
    if (tensor.size(i) > 1) dimensions.emplace_back(tensor.stride(i), tensor.size(i));
  }
  std::ranges::sort(dimensions);
  std::int64_t extent = 1;
  bool is_nested = true;
  for (const auto& [stride, size] : dimensions) {
    if (stride == 0) return true;
    is_nested = is_nested && stride >= extent;
    extent += (size - 1) * stride;
  }
  if (is_nested) return false;
  // Only as_strided() and unfold() get here. Count the places that the elements occupy.
  const at::Tensor places = at::zeros({extent}, at::kBool);
  places.as_strided(tensor.sizes(), tensor.strides()).fill_(true);
  return places.count_nonzero().item<std::int64_t>() < tensor.numel();
}

}  // namespace

void require_readable(const char* call, const at::Tensor& tensor) {
  TORCH_CHECK_VALUE(tensor.defined(), call, ": expected a tensor, but got None");
  TORCH_CHECK_VALUE(tensor.is_cpu() || at::isAccelerator(tensor.device().type()), call,
                    ": expected a tensor on the CPU or on an accelerator, but got one on ", tensor.device());
  TORCH_CHECK_VALUE(
      tensor.layout() == at::kStrided && !tensor.is_nested() && !tensor.is_quantized(), call,
      ": expected a dense tensor, but got a ", tensor.toString(),
      "; only torch.distributed.all_reduce accepts sparse tensors, one at a time and in COO format");
  if (tensor.numel() == 0) return;
  const auto needed =
      static_cast<std::size_t>(tensor.storage_offset() + extent_of(tensor)) * tensor.itemsize();
  TORCH_CHECK_VALUE(needed <= tensor.storage().nbytes(), call, ": a tensor of shape ", tensor.sizes(),
                    " needs ", needed, " bytes, but its storage has ", tensor.storage().nbytes(),
                    "; was it freed or resized?");
}

void require_writable(const char* call, const at::Tensor& tensor) {
  require_readable(call, tensor);
  TORCH_CHECK_VALUE(!overlaps_itself(tensor), call, ": elements of the output share their memory (shape ",
                    tensor.sizes(), ", strides ", tensor.strides(), "); pass a clone() of it");
}

c10::Device common_device(const char* call, const std::vector<at::Tensor>& inputs,
                          const std::vector<at::Tensor>& outputs) {
  if (inputs.empty() && outputs.empty()) return at::kCPU;
  const c10::Device device = (inputs.empty() ? outputs : inputs).front().device();
  for (const auto* tensors : {&inputs, &outputs}) {
    for (const at::Tensor& tensor : *tensors)
      TORCH_CHECK_VALUE(tensor.device() == device, call, ": the tensors are on different devices, ", device,
                        " and ", tensor.device(), "; move them to one");
  }
  return device;
}

void require_length(const char* call, std::size_t length, std::size_t expected, const char* what) {
  TORCH_CHECK_VALUE(length == expected, call, ": expected ", expected, " ", what, ", but got ", length);
}

const at::Tensor& only_tensor(const char* call, const std::vector<at::Tensor>& tensors) {
  require_length(call, tensors.size(), 1, "tensor");
  return tensors[0];
}

void require_same_type(const char* call, const at::Tensor& a, const at::Tensor& b) {
  TORCH_CHECK_VALUE(a.scalar_type() == b.scalar_type(), call, ": the tensors have different types, ",
                    a.scalar_type(), " and ", b.scalar_type());
}

void require_blocks(const char* call, const at::Tensor& all, const at::Tensor& block, int blocks) {
  require_same_type(call, all, block);
  if (all.numel() == block.numel() * blocks) return;
  TORCH_CHECK_VALUE(blocks > 1, call, ": the tensors must have equal sizes, but have ", all.numel(), " and ",
                    block.numel(), " elements");
  TORCH_CHECK_VALUE(false, call, ": a tensor of ", all.numel(), " elements is not as large as those of all ",
                    blocks, " ranks, of ", block.numel(), " elements each");
}

const std::vector<at::Tensor>& list_for_ranks(const char* call,
                                              const std::vector<std::vector<at::Tensor>>& lists,
                                              const at::Tensor& block, int rank, int ranks) {
  require_length(call, lists.size(), 1, "list of tensors");
  require_length(call, lists[0].size(), static_cast<std::size_t>(ranks), "tensors, one for each rank");
  for (const at::Tensor& tensor : lists[0]) require_same_type(call, tensor, block);
  require_blocks(call, lists[0][static_cast<std::size_t>(rank)], block, 1);
  return lists[0];
}

const std::vector<at::Tensor>& list_of_blocks(const char* call,
                                              const std::vector<std::vector<at::Tensor>>& lists,
                                              const at::Tensor& block, int ranks) {
  for (const at::Tensor& tensor : list_for_ranks(call, lists, block, 0, ranks))
    require_blocks(call, tensor, block, 1);
  return lists[0];
}

Rank valid_root(const char* call, std::int64_t root, int ranks) {
  TORCH_CHECK_VALUE(root >= 0 && root < ranks, call, ": invalid root rank ", root, "; expected 0 to ",
                    ranks - 1);
  return static_cast<Rank>(root);
}

}  // namespace tutti::pytorch
