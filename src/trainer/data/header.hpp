#pragma once

#include <cstddef>
#include <span>
#include <string>
#include <vector>

#include "data/format.hpp"

namespace tutti::data {

/// A row of a table as it is in the file.
struct TextRow {
  std::size_t line = 0;
  std::vector<std::string> cells;
};

/// The number of cells that most rows have; 0 if there are no rows.
std::size_t usual_length(std::span<const TextRow> rows);

/// Returns the names of the columns if the first row is a header, otherwise an empty list.
///
/// A header has texts where the rows below have numbers, or other texts that repeat. It may also consist of
/// numbers that count up, as pandas writes them for columns without names, if the rows below look different.
/// A first row with a few texts among numbers is no header, but a damaged row. The column names and
/// categories in `known` take precedence over this guess.
std::vector<std::string> header_of(std::span<const TextRow> rows, std::size_t columns, const Format& known);

}  // namespace tutti::data
