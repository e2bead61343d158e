#pragma once

#include <ATen/core/Tensor.h>

#include <optional>
#include <span>
#include <vector>

/// A model may have hundreds of tiny tensors, for which a call of PyTorch's dispatcher takes far longer than
/// the copy that it makes.
namespace tutti::pytorch {

/// Returns the values of a contiguous fp32 tensor in host memory, if it is too small for PyTorch to copy it
/// with several threads. Tensors that need more than a copy of their memory, such as subclasses, do not
/// count.
std::optional<std::span<float>> values_if_small(const at::Tensor& tensor);

/// Concatenates vectors of any floating-point types to a new fp32 vector, on the device of the first.
at::Tensor concatenate_as_float(std::vector<at::Tensor> vectors);

}  // namespace tutti::pytorch
