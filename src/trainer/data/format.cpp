#include "data/format.hpp"

#include <algorithm>
#include <cmath>
#include <map>
#include <numeric>
#include <set>
#include <utility>

#include "base/error.hpp"
#include "base/host.hpp"
#include "data/dataset.hpp"
#include "data/libsvm.hpp"
#include "data/table.hpp"
#include "data/text.hpp"
#include "data/words.hpp"

namespace tutti::data {
namespace {

/// Maps the columns that the model uses from their position in the training data to that in a new table.
using ColumnMap = std::map<std::size_t, std::size_t>;

ColumnMap match_by_name(const Table& table, const Format& format, const std::set<std::size_t>& used) {
  std::multimap<std::string, std::size_t> unmatched;  // equal names are matched in their order
  for (std::size_t c = 0; c < table.columns.size(); ++c) unmatched.emplace(table.columns[c].name, c);
  ColumnMap map;
  std::vector<std::string> absent;
  for (const std::size_t c : used) {
    const auto [first, last] = unmatched.equal_range(format.columns[c]);
    if (first == last) {
      absent.push_back(shown(format.columns[c]));
    } else {
      map[c] = unmatched.extract(first).mapped();
    }
  }
  base::require(absent.empty(), "{}: there is no column '{}', which the model needs; found {}", table.file,
                fmt::join(absent, "' or '"), shown_list(table.names()));
  return map;
}

ColumnMap match_by_position(const Table& table, const Format& format, const std::set<std::size_t>& used) {
  const std::size_t all = format.columns.size();
  const std::size_t found = table.columns.size();
  const bool without_label = format.label < all && found + 1 == all;
  base::require(found == all || without_label || found == used.size(),
                "{}: found {} columns; expected the {} columns of the training data, with or without the "
                "label, or the {} that the model uses",
                table.file, found, all, used.size());
  ColumnMap map;
  for (const std::size_t c : used) {
    if (without_label) {
      map.emplace(c, c > format.label ? c - 1 : c);
    } else {
      map.emplace(c, found == all ? c : map.size());
    }
  }
  return map;
}

/// The features of a categorical column, by category.
using CategoryFeatures = std::map<std::string, std::size_t>;

std::map<std::size_t, CategoryFeatures> categories_by_column(std::span<const std::size_t> columns,
                                                             const Format& format) {
  std::map<std::size_t, CategoryFeatures> all;
  for (std::size_t f = 0; f < columns.size(); ++f) {
    if (format.is_categorical(f)) all[columns[f]].emplace(format.categories[f], f);
  }
  return all;
}

std::string describe_unknown_categories(const Table& table, std::span<const std::size_t> rows,
                                        std::span<const std::size_t> columns, const Format& format) {
  std::vector<std::string> counts;
  for (const auto& known : categories_by_column(columns, format)) {
    const Column& column = table.columns[known.first];
    const auto is_unknown = [&](std::size_t row) {
      const std::string category = column.category(row);
      return !category.empty() && !known.second.contains(category);
    };
    if (const auto first = std::ranges::find_if(rows, is_unknown); first != rows.end())
      counts.push_back(fmt::format("{} in {} such as '{}' in line {}",
                                   std::ranges::count_if(rows, is_unknown), column.title,
                                   shown(column.category(*first)), table.lines[*first]));
  }
  return shown_list(counts);
}

Inputs inputs_from_table(std::string_view text, const Format& format, const std::string& file) {
  base::require(format.libsvm || !is_libsvm(text),
                "{} has LIBSVM format; expected a CSV file with the columns of the training data", file);
  const auto max_bytes = static_cast<double>(base::find_memory().available);
  Table table =
      format.libsvm ? parse_libsvm(text, file, max_bytes, format.columns) : parse_table(text, file, format);
  const std::set<std::size_t> used(format.features.begin(), format.features.end());
  const bool named = table.has_names() &&
                     std::ranges::any_of(used, [&](std::size_t c) { return !format.columns[c].empty(); });
  const ColumnMap map = named ? match_by_name(table, format, used) : match_by_position(table, format, used);
  std::vector<std::size_t> columns;
  std::vector<std::size_t> numeric;
  for (std::size_t f = 0; f < format.features.size(); ++f) {
    columns.push_back(map.at(format.features[f]));
    if (!format.is_categorical(f)) numeric.push_back(columns.back());
  }
  require_numbers(table, numeric, "correct or empty such cells");
  require_memory(table, columns.size(), sizeof(float), max_bytes);
  std::vector<std::size_t> rows(table.rows());
  std::iota(rows.begin(), rows.end(), std::size_t{0});

  Inputs inputs;
  inputs.x = encode_rows(table, rows, columns, format);
  for (const std::size_t row : rows) inputs.rows.push_back(row + 1);
  const auto warn = [&](std::string_view topic, const std::string& details) {
    if (!details.empty()) inputs.warnings.push_back(fmt::format("{}: {}: {}", file, topic, details));
  };
  warn("filled in missing values", describe_missing(table, numeric));
  warn("categories that were not in the training data count as missing",
       describe_unknown_categories(table, rows, columns, format));
  if (format.libsvm) {
    std::vector<std::string> unknown = table.names();
    const std::set<std::string> known(format.columns.begin(), format.columns.end());
    std::erase_if(unknown, [&](const std::string& index) { return known.contains(index); });
    warn("ignored indices that were not in the training data", shown_list(unknown));
  }
  return inputs;
}

Inputs inputs_from_images(const std::string& content, const Format& format, const std::string& path) {
  const Images images = parse_images(content, path);
  base::require(images.height == format.height && images.width == format.width,
                "'{}' has images of {} × {} pixels; the model needs {} × {}", path, images.height,
                images.width, format.height, format.width);
  Inputs inputs;
  const std::size_t pixels = images.height * images.width;
  for (std::size_t i = 0; i < images.pixels.size(); ++i)
    inputs.x.push_back(format.scaled(i % pixels, static_cast<unsigned char>(images.pixels[i])));
  for (std::size_t i = 0; i < images.count; ++i) inputs.rows.push_back(i + 1);
  return inputs;
}

}  // namespace

base::Json to_json(const Format& format) {
  return {{"columns", format.columns},
          {"features", format.features},
          {"label", format.label},
          {"classes", format.classes},
          {"mean", format.mean},
          {"scale", format.scale},
          {"height", format.height},
          {"width", format.width},
          {"target_mean", format.target_mean},
          {"target_scale", format.target_scale},
          {"labels_per_sample", format.labels_per_sample},
          {"words", format.words},
          {"categories", format.categories},
          {"fill", format.fill},
          {"libsvm", format.libsvm}};
}

Format format_from(const base::Json& json) {
  Format format;
  try {
    format = {.columns = json.at("columns").get<std::vector<std::string>>(),
              .features = json.at("features").get<std::vector<std::size_t>>(),
              .label = json.at("label").get<std::size_t>(),
              .classes = json.at("classes").get<std::vector<std::string>>(),
              .mean = json.at("mean").get<std::vector<double>>(),
              .scale = json.at("scale").get<std::vector<double>>(),
              .target_mean = json.value("target_mean", 0.0),  // missing in older checkpoints
              .target_scale = json.value("target_scale", 1.0),
              .height = json.at("height").get<std::size_t>(),
              .width = json.at("width").get<std::size_t>(),
              .labels_per_sample = json.value("labels_per_sample", std::size_t{1}),
              .words = json.value("words", false),
              .categories = json.value("categories", std::vector<std::string>{}),
              .fill = json.value("fill", std::vector<double>{}),
              .libsvm = json.value("libsvm", false)};
  } catch (const base::Json::Error& error) {
    base::fail<InvalidArgument>("the format of the training data cannot be read: {}", error.what());
  }
  const std::size_t features = format.features.size();
  const bool known = std::ranges::all_of(format.features,
                                         [&](std::size_t column) { return column < format.columns.size(); });
  const bool image = format.height == 0
                         ? format.width == 0
                         : features % format.height == 0 && features / format.height == format.width;
  base::require(
      known && image && features > 0 &&
          (format.labels_per_sample == 1 || format.labels_per_sample == features) &&
          format.label <= format.columns.size() && format.mean.size() == features &&
          format.scale.size() == features && format.categories.size() == format.fill.size() &&
          (format.fill.empty() || format.fill.size() == features),
      "the format of the training data is damaged: {} columns, {} features with {} means and {} scales, "
      "{} × {} pixels",
      format.columns.size(), features, format.mean.size(), format.scale.size(), format.height, format.width);
  return format;
}

std::vector<float> encode_rows(const Table& table, std::span<const std::size_t> rows,
                               std::span<const std::size_t> columns, const Format& format) {
  const std::size_t features = columns.size();
  const std::vector<double>& fill = format.fill.empty() ? format.mean : format.fill;
  std::vector<float> x(rows.size() * features);
  for (std::size_t f = 0; f < features; ++f) {
    if (format.is_categorical(f)) continue;
    const Column& column = table.columns[columns[f]];
    for (std::size_t i = 0; i < rows.size(); ++i) {
      const double value = column.values[rows[i]];
      const float scaled = format.scaled(f, std::isnan(value) ? fill[f] : value);
      base::require(std::isfinite(scaled),
                    "{} line {} {}: the value {} is too far from those of the training data", table.file,
                    table.lines[rows[i]], column.title, value);
      x[i * features + f] = scaled;
    }
  }
  for (const auto& [c, known] : categories_by_column(columns, format)) {
    for (std::size_t i = 0; i < rows.size(); ++i) {
      const auto found = known.find(table.columns[c].category(rows[i]));
      if (found != known.end()) x[i * features + found->second] = 1;
    }
  }
  return x;
}

Inputs read_inputs(const std::string& path, const Format& format) {
  std::string content = read_file(path);
  if (format.height > 0 && is_idx_images(content)) return inputs_from_images(content, format, path);
  const std::string file_name = fmt::format("'{}'", path);  // in quotes, for error messages
  if (format.words) return word_inputs(std::move(content), format, file_name);
  if (format.labels_per_sample > 1) return text_inputs(std::move(content), format, file_name);
  return inputs_from_table(to_text(std::move(content), file_name).content, format, file_name);
}

}  // namespace tutti::data
