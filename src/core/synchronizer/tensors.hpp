#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include "base/range.hpp"
#include "tutti/synchronizer.hpp"

namespace tutti::synchronizer {

/// Some tensors of the program, addressed as one flat array of fp32 values. It hides whether they are in host
/// memory or behind SyncOptions::read and write.
class Tensors {
 public:
  using Role = Synchronizer::Role;

  struct Entry {
    Synchronizer::Tensor tensor;  ///< its `count` is always set
    std::size_t index = 0;        ///< in the list of the program
    std::size_t first = 0;        ///< offset in the flat array

    base::Range range() const { return {first, first + tensor.count}; }
  };

  /// Selects the tensors with these roles. `options` must outlive this object.
  Tensors(std::span<const Synchronizer::Tensor> all, std::initializer_list<Role> roles,
          const SyncOptions& options);

  std::span<const Entry> entries() const { return entries_; }

  std::size_t size() const { return size_; }

  base::Range all() const { return {0, size_}; }

  /// Returns the index of the entry that has an element, or the number of entries if none has.
  std::size_t entry_at(std::size_t element) const;

  /// Copies to.size() elements, from element `first` on.
  void read(std::size_t first, std::span<float> to) const;
  std::vector<float> read_all() const;
  void write(std::size_t first, std::span<const float> from) const;

  /// Receives consecutive elements, and the offset of the first one in the flat array.
  using Visitor = std::function<void(std::size_t first, std::span<float> values)>;
  /// Passes a range to `visit`, in chunks, so that no copy of a whole tensor is needed.
  void inspect(base::Range range, const Visitor& visit) const;
  /// Like inspect(), but writes back what `visit` has changed.
  void update(base::Range range, const Visitor& visit) const;

  /// Returns a hash of the values of each tensor.
  std::vector<std::uint64_t> hashes() const;

 private:
  template <class Visit>
  void for_each_part(base::Range range, const Visit& visit) const;
  void visit_chunks(base::Range range, const Visitor& visit, bool stores) const;

  const SyncOptions& options_;
  std::vector<Entry> entries_;
  std::size_t size_ = 0;
};

/// Values for some consecutive elements of tensors, which are to be written later.
struct TensorValues {
  const Tensors* tensors;
  std::size_t first;
  std::vector<float> values;

  void write() const { tensors->write(first, values); }
};

/// Returns the ranges of the tensors whose values differ between ranks. Only hashes are sent. Collective.
std::vector<base::Range> differing_ranges(Communicator& world, const Tensors& tensors);

/// Replaces ranges by their mean over all ranks, with the bits of one allreduce of the whole. Collective.
void average(Communicator& world, const Tensors& tensors, std::span<const base::Range> ranges,
             const CallOptions& options);
/// Does the same over the `count` ranks that are included. Collective.
void average_of_some(Communicator& world, const Tensors& tensors, std::span<const base::Range> ranges,
                     const CallOptions& options, bool is_included, Rank count);
/// Replaces ranges by the values of `root`. Collective.
void broadcast(Communicator& world, const Tensors& tensors, std::span<const base::Range> ranges,
               std::string_view name, Rank root = 0);

/// Like broadcast(), but the other ranks leave their tensors alone, and append what they receive
/// to `received`. Collective.
void broadcast_to_copies(Communicator& world, const Tensors& tensors, std::span<const base::Range> ranges,
                         std::vector<TensorValues>& received, Rank root = 0);

/// Whether no value of the tensors is infinite or NaN.
bool is_finite(const Tensors& tensors);

/// Divides each value by `divisor`, rounded to fp32.
void divide(std::span<float> values, double divisor);

/// Returns the Euclidean norm. It has the same bits on all processors.
double norm_of(std::span<const float> values);
/// Returns |values - reference| for the values from element `first` on.
double distance(const Tensors& tensors, std::size_t first, std::span<const float> reference);
/// Returns |values - reference| / |reference| for the values from element `first` on.
double relative_distance(const Tensors& tensors, std::size_t first, std::span<const float> reference);

/// Adds the bits of some values to a hash.
std::uint64_t hash_values(std::span<const float> values, std::uint64_t hash);

}  // namespace tutti::synchronizer
