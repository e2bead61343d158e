#pragma once

#include <c10/core/ScalarType.h>

#include <torch/csrc/distributed/c10d/Types.hpp>
#include <variant>

#include "tutti/custom_op.hpp"
#include "tutti/types.hpp"

namespace tutti::pytorch {

/// A reduction of PyTorch in the terms of tutti.
struct Reduction {
  DType type = DType::f32;  ///< an element of the tensor may consist of several of these
  std::variant<Op, CustomOp> op = Op::sum;
  double prescale = 1;  ///< see CallOptions
};

/// Returns the reduction of tutti that gives the result of `op` for elements of this type. It must be one
/// that require_reduction() accepts, and no average of int16.
Reduction reduction_for(const c10d::ReduceOp& op, at::ScalarType type);

/// Throws ValueError unless the reduction is defined for this type. `call` is for the message.
void require_reduction(const char* call, const c10d::ReduceOp& op, at::ScalarType type);

/// Returns the name that a reduction has in Python, such as "SUM".
const char* name_of_reduction(const c10d::ReduceOp& op);

}  // namespace tutti::pytorch
