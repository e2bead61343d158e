#include "types.hpp"

namespace tutti::pytorch {
namespace {

using ReduceOp = c10d::ReduceOp::RedOpType;

std::optional<DType> dtype_for(at::ScalarType type) {
  switch (type) {
    case at::kFloat: return DType::f32;
    case at::kDouble: return DType::f64;
    case at::kHalf: return DType::f16;
    case at::kBFloat16: return DType::bf16;
    case at::kChar: return DType::i8;
    case at::kByte: return DType::u8;
    case at::kInt: return DType::i32;
    case at::kLong: return DType::i64;
    default: return {};
  }
}

std::optional<Op> op_for(ReduceOp op) {
  switch (op) {
    case ReduceOp::SUM:
    case ReduceOp::PREMUL_SUM: return Op::sum;
    case ReduceOp::AVG: return Op::average;
    case ReduceOp::PRODUCT: return Op::product;
    case ReduceOp::MIN: return Op::min;
    case ReduceOp::MAX: return Op::max;
    default: return {};
  }
}

/// Booleans are bytes with the value 0 or 1, so a logical or is their maximum.
std::optional<Op> boolean_op_for(ReduceOp op) {
  switch (op) {
    case ReduceOp::SUM:
    case ReduceOp::MAX:
    case ReduceOp::BOR: return Op::max;
    case ReduceOp::PRODUCT:
    case ReduceOp::MIN:
    case ReduceOp::BAND: return Op::min;
    default: return {};
  }
}

double factor_of(const c10d::ReduceOp& op) {
  // The name of this type depends on the version of PyTorch; see CMakeLists.txt.
  const auto* factor = dynamic_cast<const c10d::TUTTI_TORCH_FACTOR*>(op.supplement_.get());
  if (factor == nullptr) return 1;
  return factor->tensor_factor.defined() ? factor->tensor_factor.item<double>() : factor->double_factor;
}

bool is_defined(ReduceOp op, at::ScalarType type) {
  const bool is_integer = type == at::kShort || (dtype_for(type) && !at::isFloatingType(type));
  const bool is_real = is_integer || dtype_for(type);
  switch (op) {
    case ReduceOp::SUM: return is_real || at::isComplexType(type) || type == at::kBool;
    case ReduceOp::AVG: return is_real || at::isComplexType(type);
    case ReduceOp::PREMUL_SUM: return (is_real && !is_integer) || at::isComplexType(type);
    case ReduceOp::PRODUCT:
      return is_real || type == at::kComplexFloat || type == at::kComplexDouble || type == at::kBool;
    case ReduceOp::MIN:
    case ReduceOp::MAX: return is_real || type == at::kBool;
    case ReduceOp::BAND:
    case ReduceOp::BOR:
    case ReduceOp::BXOR: return is_integer || type == at::kBool;
    default: return false;
  }
}

}  // namespace

std::optional<Reduction> reduction_for(const c10d::ReduceOp& op, at::ScalarType type) {
  const bool is_boolean = type == at::kBool;
  const std::optional<DType> known_type = is_boolean ? DType::u8 : dtype_for(type);
  const std::optional<Op> known_op = is_boolean ? boolean_op_for(op.op_) : op_for(op.op_);
  if (!known_type || !known_op) return {};
  return Reduction{
      .type = *known_type, .op = *known_op, .prescale = op.op_ == ReduceOp::PREMUL_SUM ? factor_of(op) : 1};
}

void require_reduction(const char* call, const c10d::ReduceOp& op, at::ScalarType type) {
  TORCH_CHECK_VALUE(is_defined(op.op_, type), call, ": cannot use ReduceOp.", name_of_reduction(op),
                    " with tensors of type ", type, "; convert them to another type");
}

const char* name_of_reduction(const c10d::ReduceOp& op) {
  switch (op.op_) {
    case ReduceOp::SUM: return "SUM";
    case ReduceOp::AVG: return "AVG";
    case ReduceOp::PREMUL_SUM: return "PREMUL_SUM";
    case ReduceOp::PRODUCT: return "PRODUCT";
    case ReduceOp::MIN: return "MIN";
    case ReduceOp::MAX: return "MAX";
    case ReduceOp::BAND: return "BAND";
    case ReduceOp::BOR: return "BOR";
    case ReduceOp::BXOR: return "BXOR";
    default: return "UNUSED";
  }
}

}  // namespace tutti::pytorch
