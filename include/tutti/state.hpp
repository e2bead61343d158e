#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <variant>
#include <vector>

#include "tutti/export.hpp"
#include "tutti/types.hpp"

/// Saved state, for checkpoints. A program can keep its own arrays in the same file:
///
///     tutti::State state;
///     state.add("sync/", sync.save());
///     state.borrow_array("weights", std::span<const float>(weights));
///     state.save("rank-0.safetensors");
///     // in the next job:
///     const tutti::State found = tutti::State::load("rank-0.safetensors");
///     std::ranges::copy(found.array<float>("weights"), weights.begin());
///     sync.restore(found.part("sync/"));
namespace tutti {

/// A collection of named arrays and strings. Reducer::save() and Synchronizer::save() return a State, and the
/// checkpoints of `tutti train` and `tutti registry` contain one.
///
/// Names are paths, such as "method/plan". An entry whose name begins with "rank/3/" is owned by rank 3.
/// All other entries are common to all ranks. A number is an array without dimensions.
///
/// Arrays are read-only, and copies of a State share them, so copying is cheap. Several threads may read a
/// State at once. No function communicates.
///
/// The file format is [safetensors](https://github.com/huggingface/safetensors): arrays are stored as
/// tensors, and strings as metadata. The metadata also contain a checksum (XXH3) of the whole file.
class TUTTI_API State {
 public:
  /// Contiguous elements in host memory, in row-major order.
  struct Array {
    DType type = DType::f32;              ///< the element type
    std::vector<std::size_t> shape = {};  ///< empty for a single number
    std::shared_ptr<const void> data;     ///< the first element; owns the memory unless it is borrowed

    /// The number of elements: the product of the shape.
    std::size_t count() const {
      std::size_t product = 1;
      for (const std::size_t extent : shape) product *= extent;
      return product;
    }

    /// The memory of all elements.
    std::span<const std::byte> bytes() const {
      return {static_cast<const std::byte*>(data.get()), count() * size_of(type)};
    }
  };

  /// An array, or UTF-8 text. In a file, bytes that are not UTF-8 become U+FFFD.
  using Value = std::variant<Array, std::string>;
  /// Values by name.
  using Entries = std::map<std::string, Value, std::less<>>;

  /// Returns the prefix of the entries that a rank owns, such as "rank/3/".
  static std::string prefix_of(Rank rank);

  /// Adds or replaces an entry. Throws InvalidArgument if the name is not UTF-8, or is one that the encoding
  /// needs: "__metadata__", "tutti.xxh3" or "tutti.format".
  void set(std::string name, Value value);
  /// Sets a number of type u64.
  void set_integer(std::string name, std::uint64_t value);
  /// Sets a number of type f64.
  void set_real(std::string name, double value);

  /// Sets an array of one dimension, which takes over the memory of `values`.
  template <class T>
  void set_array(std::string name, std::vector<T> values) {
    const auto owner = std::make_shared<const std::vector<T>>(std::move(values));
    set(std::move(name), Array{dtype_of<T>, {owner->size()}, {owner, owner->data()}});
  }

  /// Sets an array of one dimension without copying it. `values` must outlive this State and its copies.
  template <class T>
  void borrow_array(std::string name, std::span<T> values) {
    set(std::move(name), Array{dtype_of<T>, {values.size()}, {std::shared_ptr<void>(), values.data()}});
  }

  /// Adds or replaces all entries of `part`, with `prefix` before their names.
  void add(std::string_view prefix, const State& part);
  /// Removes an entry, if it exists. A name that ends with "/" removes all entries that begin with it.
  void erase(std::string_view name);

  /// All entries, in the order of their names.
  const Entries& entries() const { return entries_; }

  /// Whether there is no entry.
  bool empty() const { return entries_.empty(); }

  /// Whether there is an entry of this name.
  bool contains(std::string_view name) const { return entries_.find(name) != entries_.end(); }

  /// Returns the elements of an array, of any shape. They stay valid as long as any State contains the entry.
  /// If the entry is missing or has another type, this function and the next three throw an InvalidArgument
  /// that names the file and the entry.
  template <class T>
  std::span<const T> array(std::string_view name) const {
    const Array& found = array_of(name, dtype_of<T>);
    return {static_cast<const T*>(found.data.get()), found.count()};
  }

  /// Returns a number of type u64.
  std::uint64_t integer(std::string_view name) const;
  /// Returns a number of type f64.
  double real(std::string_view name) const;
  /// Returns a string.
  const std::string& text(std::string_view name) const;
  /// Like integer(), but returns nothing if the entry is missing.
  std::optional<std::uint64_t> find_integer(std::string_view name) const;
  /// Like real(), but returns nothing if the entry is missing.
  std::optional<double> find_real(std::string_view name) const;

  /// Returns the entries whose names begin with `prefix`, with the prefix removed. The inverse of add().
  State part(std::string_view prefix) const;
  /// Returns the entries that no rank owns.
  State common() const;
  /// Returns the common entries, and the entries of `rank` with their prefix removed. If both have the same
  /// name, the rank's entry takes precedence.
  State for_rank(Rank rank) const;
  /// Returns the ranks that own entries, in ascending order.
  std::vector<Rank> owners() const;

  /// Returns the bytes that save() would write to a file.
  std::string encode() const;
  /// Reads the result of encode(). The State takes over `bytes`, and does not copy the arrays. Throws
  /// InvalidArgument if the bytes are incomplete or damaged. `origin` names their source in error messages,
  /// including those of later calls.
  static State decode(std::string bytes, std::string origin = "the saved state");
  /// Writes a file without copying the arrays. The file appears at `path` only when it is complete. Throws
  /// SystemError.
  void save(const std::string& path) const;
  /// Maps a file into memory; while the result is in use, the file may be replaced, but not overwritten in
  /// place. Throws InvalidArgument if it is missing, incomplete or damaged, and SystemError if reading fails.
  static State load(const std::string& path);

  /// Where the state comes from, for errors: the quoted path of its file, or "the saved state".
  const std::string& origin() const { return origin_; }

 private:
  static State parse(const std::shared_ptr<const std::string_view>& contents, std::string origin);
  const Value& value_of(std::string_view name) const;
  const Array& array_of(std::string_view name, DType type) const;
  const void* number_of(std::string_view name, DType type) const;

  Entries entries_;
  std::string origin_ = "the saved state";
};

}  // namespace tutti
