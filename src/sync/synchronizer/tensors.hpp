#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <vector>

#include "base/range.hpp"
#include "tutti/synchronizer.hpp"
#include "workspace/workspace.hpp"

namespace tutti::synchronizer {

using workspace::Array;
using workspace::Workspace;

/// Up to this size, a further round trip or kernel launch costs more than the bytes that it could save.
inline constexpr std::size_t small_tensor_elements = std::size_t{1} << 14U;

/// Returns the workspace in which a program has its gradients or some of its tensors, or null if all is in
/// host memory. Without ReducerOptions::stream, it has the default stream. `world` must outlive it. It is
/// also null if there is a stream but no GPU, which checked_phases() reports.
std::unique_ptr<Workspace> gpu_of_program(Communicator& world, std::span<const Synchronizer::Tensor> tensors,
                                          const SyncOptions& options);

/// If `where` is a GPU, blocks until all collectives of `world` have completed. For GPU buffers, a blocking
/// call or Work::wait() only orders the CUDA stream after the collective, and does not block the host.
void await_gpu_collectives(Communicator& world, const Workspace& where);

/// Some tensors of the program, addressed as one flat array of fp32 values. It hides their types, and whether
/// they are in host memory, on a GPU or behind SyncHooks::read and write.
///
/// The caller's arrays are in the workspace `where`, which is the host or the program's GPU. Values cross
/// PCIe, and the host waits for that, only if a tensor is in the other one.
class Tensors {
 public:
  using Role = Synchronizer::Role;

  struct Entry {
    Synchronizer::Tensor tensor;  ///< its `count` is always set
    std::size_t index = 0;        ///< in the list of the program
    std::size_t first = 0;        ///< offset in the flat array
    Workspace* home = nullptr;    ///< where its values are, or the spans of `read` and `write`

    base::Range range() const { return {first, first + tensor.count}; }

    bool has_callbacks() const { return tensor.values.count < tensor.count; }

    /// A type that holds its values exactly. Behind callbacks, that is fp32 unless the program declares less.
    DType type() const { return is_half(tensor.values.type) ? tensor.values.type : DType::f32; }
  };

  /// Selects the tensors with these roles. `gpu` is the result of gpu_of_program(). It and `options` must
  /// outlive this object.
  Tensors(std::span<const Synchronizer::Tensor> all, std::initializer_list<Role> roles,
          const SyncOptions& options, Communicator& world, Workspace* gpu);

  /// The GPU if all elements are there, and otherwise the host.
  Workspace& home() const;

  std::span<const Entry> entries() const { return entries_; }

  std::size_t size() const { return size_; }

  base::Range all() const { return {0, size_}; }

  /// Copies to.size() elements, from element `first` on.
  void read(std::size_t first, std::span<float> to, Workspace& where = workspace::host()) const;
  std::vector<float> read_all() const;
  void write(std::size_t first, std::span<const float> from, Workspace& where = workspace::host()) const;
  /// The same for an array of fp32, bf16 or fp16.
  void read_as(base::Range range, simd::Target to, Workspace& where) const;
  void write_as(base::Range range, simd::Source from, Workspace& where) const;

  /// Receives consecutive elements, and the offset of the first one in the flat array.
  using Visitor = std::function<void(std::size_t first, std::span<float> values)>;
  /// Passes a range to `visit`, in chunks, so that no copy of a whole tensor is needed.
  void inspect(base::Range range, const Visitor& visit, Workspace& where = workspace::host()) const;
  /// Like inspect(), but writes back what `visit` has changed.
  void update(base::Range range, const Visitor& visit, Workspace& where = workspace::host()) const;
  /// Like update(), for a `visit` that sets all values without reading them.
  void overwrite(base::Range range, const Visitor& visit, Workspace& where) const;

  /// Returns the Workspace::hash() of each tensor, which is computed where the tensor is.
  std::vector<std::uint64_t> hashes() const;

 private:
  template <class Visit>
  void for_each_part(base::Range range, const Visit& visit) const;
  void visit_chunks(base::Range range, const Visitor& visit, Workspace& where, bool loads, bool stores) const;
  /// These two access a part of a tensor through an array in its own workspace.
  void load(const Entry& entry, std::size_t offset, std::span<float> to) const;
  void store(const Entry& entry, std::size_t offset, std::span<const float> from) const;
  /// Copies bytes of a tensor to an array in `where`, or back.
  void copy_between(const Entry& entry, Workspace& where, std::byte* to,
                    std::span<const std::byte> from) const;
  /// Calls visit(offset in the part, array) with arrays in the workspace `where` that cover `count` elements.
  template <class Visit>
  void for_each_staged(const Entry& entry, std::size_t count, Workspace& where, const Visit& visit) const;

  const SyncOptions& options_;
  Workspace* gpu_;
  /// Staging buffer. It is kept unless the program provides an allocator, since cudaFree synchronizes the
  /// device.
  mutable Array<float> staged_on_gpu_;
  std::vector<Entry> entries_;
  std::size_t size_ = 0;
};

/// Values in host memory for some consecutive elements of tensors, which are to be written later.
struct TensorValues {
  const Tensors* tensors;
  base::Range range;
  DType type;
  std::shared_ptr<void> values = workspace::host().allocate(range.size() * size_of(type));

  void read() const { tensors->read_as(range, {values.get(), type}, workspace::host()); }

  void write() const { tensors->write_as(range, {values.get(), type}, workspace::host()); }
};

/// Appends copies of ranges, in the types of their tensors.
void append_copies(const Tensors& tensors, std::span<const base::Range> ranges,
                   std::vector<TensorValues>& copies);

/// Appends a range, or extends the last one if they are adjacent.
void append_range(std::vector<base::Range>& ranges, base::Range range);

/// Returns the ranges of the tensors whose values differ between ranks. Only hashes are sent. Collective.
std::vector<base::Range> differing_ranges(Communicator& world, const Tensors& tensors);

/// Replaces ranges by their mean over all ranks, with the bits of one allreduce of the whole. It runs in the
/// workspace `where`. Collective.
void average(Communicator& world, const Tensors& tensors, std::span<const base::Range> ranges,
             const CallOptions& options, Workspace& where = workspace::host());
/// Does the same over the `count` ranks that are included. Collective.
void average_of_some(Communicator& world, const Tensors& tensors, std::span<const base::Range> ranges,
                     const CallOptions& options, bool is_included, Rank count);
/// Replaces ranges by the values of `root`, which travel in the types that its tensors have. Collective.
void broadcast(Communicator& world, const Tensors& tensors, std::span<const base::Range> ranges,
               std::string_view name, Rank root = 0, Workspace& where = workspace::host());

/// Like broadcast(), but the other ranks leave their tensors alone, and append what they receive
/// to `received`. Collective.
void broadcast_to_copies(Communicator& world, const Tensors& tensors, std::span<const base::Range> ranges,
                         std::vector<TensorValues>& received, Rank root = 0);

/// Whether no value of the tensors is infinite or NaN.
bool is_finite(const Tensors& tensors);

/// Returns |values - reference| for the values from element `first` on. `reference` is in the workspace of
/// `scratch`, which only a GPU uses.
double distance(const Tensors& tensors, std::size_t first, std::span<const float> reference,
                Array<float>& scratch);

}  // namespace tutti::synchronizer
