#include "types.hpp"

#include <algorithm>
#include <cstdint>
#include <functional>
#include <optional>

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

Op op_for(ReduceOp op) {
  switch (op) {
    case ReduceOp::AVG: return Op::average;
    case ReduceOp::PRODUCT: return Op::product;
    case ReduceOp::MIN: return Op::min;
    case ReduceOp::MAX: return Op::max;
    case ReduceOp::BAND: return Op::bit_and;
    case ReduceOp::BOR: return Op::bit_or;
    case ReduceOp::BXOR: return Op::bit_xor;
    default: return Op::sum;
  }
}

/// Returns a commutative reduction of a type that tutti lacks.
template <class T, class Function>
Reduction custom_reduction(Function function) {
  return {.type = DType::u8,
          .op = custom_op<T>([=](T a, T b) { return static_cast<T>(function(a, b)); }, true)};
}

Reduction int16_reduction(Op op) {
  switch (op) {
    case Op::product: return custom_reduction<std::int16_t>(std::multiplies());
    case Op::min: return custom_reduction<std::int16_t>([](int a, int b) { return std::min(a, b); });
    case Op::max: return custom_reduction<std::int16_t>([](int a, int b) { return std::max(a, b); });
    default: return custom_reduction<std::int16_t>(std::plus());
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

Reduction reduction_for(const c10d::ReduceOp& op, at::ScalarType type) {
  const Op known = op_for(op.op_);
  if (is_bitwise(known)) return {.type = DType::u8, .op = known};
  // Booleans are bytes with the value 0 or 1, so a logical or is their maximum.
  if (type == at::kBool)
    return {.type = DType::u8, .op = known == Op::sum || known == Op::max ? Op::max : Op::min};
  if (type == at::kShort) return int16_reduction(known);
  if (known == Op::product && type == at::kComplexFloat)
    return custom_reduction<c10::complex<float>>(std::multiplies());
  if (known == Op::product && type == at::kComplexDouble)
    return custom_reduction<c10::complex<double>>(std::multiplies());
  // Complex numbers are added as twice as many real ones.
  return {.type = dtype_for(c10::toRealValueType(type)).value(),
          .op = known,
          .prescale = op.op_ == ReduceOp::PREMUL_SUM ? factor_of(op) : 1};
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
