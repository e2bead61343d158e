#pragma once

#include <ATen/core/Tensor.h>

#include <vector>

/// A model may have hundreds of tiny tensors, for which a call of PyTorch's dispatcher takes far longer than
/// the copy that it makes.
namespace tutti::pytorch {

/// Returns the memory of a contiguous fp32 tensor in host memory, if it is too small for PyTorch to copy it
/// with several threads. Returns null for other tensors, and for those that need more than a copy of their
/// memory, such as subclasses.
float* memory_if_small(const at::Tensor& tensor);

/// Concatenates vectors of any floating-point types to a new fp32 vector, on the device of the first.
at::Tensor concatenate_as_float(std::vector<at::Tensor> vectors);

}  // namespace tutti::pytorch
