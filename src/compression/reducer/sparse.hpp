#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "compressed_allreduce/sparse_rows.hpp"
#include "tutti/communicator.hpp"
#include "tutti/reducer.hpp"

namespace tutti::reducer {

/// The gradient of one matrix of which each step changes only some rows, such as an embedding.
///
/// Ranks exchange only these rows, unless a dense allreduce of the whole matrix is cheaper. Both give the
/// same bits. All ranks choose by the number of rows in the previous step.
class SparseGradient {
 public:
  /// `name` is used in error messages; `width` is the number of elements in a row.
  SparseGradient(std::string name, std::size_t rows, std::size_t width);

  /// Adds rows to this rank's gradient, in any order. Rows may be repeated. `values` has `width`
  /// elements for each row. Throws InvalidArgument if sizes or row numbers are wrong.
  void add(std::span<const std::uint32_t> rows, std::span<const float> values);

  /// Returns whether nothing was added since start().
  bool empty() const { return numbers_.empty(); }

  /// Removes everything that was added since start().
  void clear();

  /// Starts the allreduce of everything that was added since the previous one. `order` must be a
  /// fixed one, so that the bits do not depend on whether rows or the whole matrix are sent.
  Work start(Communicator& communicator, Op op, Order order = Order::levels);
  /// Must be called when the allreduce is complete, before result().
  void finish();
  /// Returns the rows that any rank had, in ascending order. Valid until the next start().
  SparseRows result() const;
  /// Divides the result by `divisor`.
  void divide(Rank divisor);

  /// Returns whether the next allreduce is dense.
  bool dense() const { return dense_; }

 private:
  /// Returns the added rows in ascending order, with repeated rows added up.
  std::shared_ptr<compressed_allreduce::RowSet> merged();

  std::string name_;
  std::size_t rows_;
  std::size_t width_;
  bool dense_ = false;
  Rank divisor_ = 1;                    ///< number by which the allreduce divides
  std::vector<std::uint32_t> numbers_;  ///< row numbers in the order of add()
  std::vector<float> values_;           ///< their values
  std::shared_ptr<compressed_allreduce::RowSet> result_;
  std::shared_ptr<std::uint64_t> row_count_;  ///< number of rows that all ranks had in the last step
  /// Operand of the dense allreduce. Each row has an additional element that counts the ranks with this row.
  std::vector<float> dense_operand_;
};

}  // namespace tutti::reducer
