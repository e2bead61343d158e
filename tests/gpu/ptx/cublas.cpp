// Stands in for libcublas. It checks arguments as cuBLAS does, and multiplies with Eigen, whose matrices are
// column-major too.
#pragma GCC visibility push(default)
#include <cublas_v2.h>
#pragma GCC visibility pop

#include <Eigen/Core>
#include <algorithm>
#include <stdexcept>

#include "gpu/ptx/device.hpp"

/// What cublasHandle_t points to.
struct cublasContext {  // NOLINT(readability-identifier-naming)
  cudaStream_t stream = nullptr;
};

namespace {

/// Equally shaped matrices in device memory, as they are stored, before any transposition.
struct MatrixBatch {
  const float* data;
  int rows;
  int columns;
  int leading_dimension;
  long long stride;

  bool is_valid() const { return rows >= 0 && columns >= 0 && leading_dimension >= std::max(1, rows); }

  /// Throws if the matrix does not lie within one allocation.
  Eigen::Map<Eigen::MatrixXf, 0, Eigen::OuterStride<>> operator[](int index) const {
    float* const first = const_cast<float*>(data) + index * stride;
    if (rows > 0 && columns > 0) {
      const void* const end = first + std::ptrdiff_t{columns - 1} * leading_dimension + rows;
      const std::span<std::byte> allocation = tutti::ptx::allocation_of(first);
      if (allocation.empty() || end > allocation.data() + allocation.size())
        throw std::out_of_range("illegal address in cublasSgemmStridedBatched");
    }
    return {first, rows, columns, Eigen::OuterStride<>(leading_dimension)};
  }
};

/// Returns op(matrix).
Eigen::MatrixXf apply(cublasOperation_t op, const Eigen::MatrixXf& matrix) {
  if (op == CUBLAS_OP_N) return matrix;
  return matrix.transpose();
}

/// Describes an operand for which op(matrix) has the given rows and columns.
MatrixBatch operand(cublasOperation_t op, MatrixBatch batch) {
  if (op != CUBLAS_OP_N) std::swap(batch.rows, batch.columns);
  return batch;
}

}  // namespace

// NOLINTBEGIN(readability-identifier-naming): these are the names of cuBLAS

cublasStatus_t cublasCreate_v2(cublasHandle_t* handle) {
  *handle = new cublasContext;
  return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasDestroy_v2(cublasHandle_t handle) {
  delete handle;
  return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasSetStream_v2(cublasHandle_t handle, cudaStream_t stream) {
  handle->stream = stream;
  return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasSgemmStridedBatched(cublasHandle_t handle, cublasOperation_t op_a,
                                         cublasOperation_t op_b, int m, int n, int k, const float* alpha,
                                         const float* a, int lda, long long stride_a, const float* b, int ldb,
                                         long long stride_b, const float* beta, float* c, int ldc,
                                         long long stride_c, int count) {
  const MatrixBatch left = operand(op_a, {a, m, k, lda, stride_a});
  const MatrixBatch right = operand(op_b, {b, k, n, ldb, stride_b});
  const MatrixBatch result{c, m, n, ldc, stride_c};
  if (!left.is_valid() || !right.is_valid() || !result.is_valid() || count < 0)
    return CUBLAS_STATUS_INVALID_VALUE;
  // cuBLAS computes the products of a batch concurrently, so their results must not overlap.
  if (count > 1 && stride_c == 0) return CUBLAS_STATUS_INVALID_VALUE;

  tutti::ptx::enqueue_kernel(handle->stream, [=, product_scale = *alpha, result_scale = *beta] {
    for (int i = 0; i < count; ++i) {
      Eigen::MatrixXf sum = product_scale * apply(op_a, left[i]).lazyProduct(apply(op_b, right[i]));
      if (result_scale != 0) sum += result_scale * result[i];  // otherwise it may hold anything, even NaN
      result[i] = sum;
    }
  });
  return CUBLAS_STATUS_SUCCESS;
}

// NOLINTEND(readability-identifier-naming)
