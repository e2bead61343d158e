#pragma once

#include <cstddef>
#include <cstdint>
#include <list>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/range.hpp"
#include "collectives/call.hpp"
#include "collectives/hierarchical/backend.hpp"
#include "collectives/signature.hpp"
#include "collectives/task_operation.hpp"

namespace tutti::collectives {

/// A collective in levels. It leads its parts through the Pipeline; subclasses say what each stage does.
class HierarchicalTask : public Task {
 public:
  /// Reports a failure if the task is incomplete, since later calls would wait for its tickets.
  ~HierarchicalTask() override;

  Status advance() final;
  std::vector<Operation*> children() const final;
  double fraction_done() const final;

  std::string waiting_for() const final { return "waits for the operation before it"; }

 protected:
  /// `calls_per_part` is the largest number of calls that a part makes on the communicator of one stage.
  HierarchicalTask(HierarchicalBackend& hierarchy, const Call& call, std::uint32_t sequence,
                   std::size_t parts, std::size_t calls_per_part = 1);

  struct Part {
    std::size_t index = 0;
    /// Element offsets of the shares, followed by the end offset.
    std::vector<std::size_t> bounds = {};
    std::byte* whole = nullptr;       ///< where the first share is stored, with the others behind it
    const std::byte* data = nullptr;  ///< what this rank passes to the next stage
    std::size_t stage = 0;
    std::unique_ptr<Operation> operation = {};  ///< of that stage, once it has started
    std::vector<Pipeline::Scratch> scratch = {};

    std::size_t count() const { return bounds.back() - bounds.front(); }
  };

  /// Sets `bounds`, `whole` and `data`.
  virtual void begin(Part& part) = 0;

  // These start the operation of a stage on `ranks`, or return null if it needs none. They are called only
  // for levels in which this rank takes part.
  virtual std::unique_ptr<Operation> down(Part& part, std::size_t level, BackendContext& ranks) = 0;
  virtual std::unique_ptr<Operation> along_rail(Part& part, BackendContext& ranks) = 0;
  virtual std::unique_ptr<Operation> up(Part& part, std::size_t level, BackendContext& ranks) = 0;

  /// Called when a part has passed all stages.
  virtual void finish(Part& /*part*/) {}

  const Topology& topology() const { return hierarchy_.topology(); }

  Rank rank() const { return hierarchy_.rank(); }

  /// Index of the top level.
  std::size_t top() const { return topology().inner.size(); }

  /// The elements of a part that pass through this rank on a level, counted from the start of the part.
  base::Range range_on(const Part& part, std::size_t level) const;
  /// Whether a level has nothing to do for this rank's range. An empty part still runs on share 0, so that a
  /// zero-length allreduce acts as a barrier.
  bool skips(const Part& part, std::size_t level) const;
  /// Where that range is in Part::whole.
  std::byte* place_on(const Part& part, std::size_t level) const;

  /// Returns memory that lasts as long as the part.
  std::byte* allocate(Part& part, std::size_t bytes);

  /// Returns the call of a level without its buffers. For a reduction, only the first level scales, and the
  /// inner levels neither divide nor round.
  Call call_on(std::size_t level, schedule::Collective collective) const;

  /// Starts a reduce-scatter of Part::data within a group. Part::data then points to this rank's slice of the
  /// result.
  std::unique_ptr<Operation> add_to_owners(Part& part, std::size_t level, BackendContext& ranks);
  /// Starts an in-place allgather of the owners' slices of Part::whole.
  std::unique_ptr<Operation> gather_from_owners(const Part& part, std::size_t level,
                                                BackendContext& ranks) const;

  /// Starts a reduce_scatter, or an allgather in place, in which rank i has a block of counts[i] elements. If
  /// the blocks are equal, or only one has elements, it uses the faster call for that case.
  static std::unique_ptr<Operation> start_by_blocks(Call call, std::span<const std::size_t> counts,
                                                    BackendContext& ranks);

  /// The whole call. Its parts are copies with other buffers.
  Call call_;

 private:
  bool advance(Part& part);
  std::unique_ptr<Operation> start_stage(Part& part);
  std::vector<std::size_t> slice_counts(const Part& part, std::size_t level) const;
  void round_sums(Part& part);
  void release(Part& part);

  Pipeline::Ticket ticket_of(std::size_t part) const { return first_ticket_ + part * calls_per_part_; }

  HierarchicalBackend& hierarchy_;
  Pipeline& pipeline_;
  std::optional<GroupRounding> rounding_;
  std::string name_;
  std::vector<std::size_t> counts_;
  ProgramCall program_call_;
  std::size_t parts_;
  std::size_t calls_per_part_;
  Pipeline::Ticket first_ticket_;
  std::size_t begun_ = 0;
  std::list<Part> in_flight_;
};

/// An allreduce, reduce or broadcast. A part is a segment of the buffer, divided into shares.
class SegmentedTask : public HierarchicalTask {
 public:
  SegmentedTask(HierarchicalBackend& hierarchy, const Call& call, std::uint32_t sequence);

 protected:
  /// For an allreduce of a single part, whose shares have these bounds.
  SegmentedTask(HierarchicalBackend& hierarchy, const Call& call, std::uint32_t sequence,
                std::vector<std::size_t> bounds, std::size_t calls_per_part);

  /// Starts the call that this rank's rail makes for its share. For a reduction, the input has the sums of
  /// this rank's top-level group, and may be overwritten.
  virtual std::unique_ptr<Operation> start_on_rail(const Call& share, BackendContext& rail);

 private:
  void begin(Part& part) final;
  std::unique_ptr<Operation> down(Part& part, std::size_t level, BackendContext& ranks) final;
  std::unique_ptr<Operation> along_rail(Part& part, BackendContext& ranks) final;
  std::unique_ptr<Operation> up(Part& part, std::size_t level, BackendContext& ranks) final;
  std::vector<std::size_t> bounds_of(std::size_t part) const;

  bool is_with_root(std::size_t level) const {
    return topology().inner[level].group(rank()) == topology().inner[level].group(call_.root);
  }

  std::size_t segment_count_ = 0;
  std::vector<std::size_t> given_bounds_;
};

/// Returns all ranks, sorted by the share that their block takes in an allgather or a reduce_scatter, and
/// then by top-level group and node.
std::vector<Rank> order_of_blocks(const Topology& topology);
/// Creates the task of an allgather or a reduce_scatter.
std::unique_ptr<Task> make_blocks_task(HierarchicalBackend& hierarchy, const Call& call,
                                       std::uint32_t sequence);

}  // namespace tutti::collectives
