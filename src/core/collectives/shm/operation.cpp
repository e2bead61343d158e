#include "collectives/shm/operation.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cstring>
#include <utility>

#include "base/error.hpp"
#include "simd/simd.hpp"

namespace tutti::collectives::shm {

using schedule::Collective;
using transport::ControlMessage;

SharedMemoryOperation::SharedMemoryOperation(Group& group, const SizeThresholds& limits, const Call& call,
                                             std::uint32_t sequence, const transport::Signature& signature)
    : group_(group),
      limits_(limits),
      counts_(call.counts.begin(), call.counts.end()),
      call_(call),
      sequence_(sequence),
      signature_(signature),
      check_(hash_of(signature)),
      number_(group.next++),
      chunks_(call_, group.rank(), group.ranks(), group.buffer_bytes(), limits) {
  call_.counts = counts_;
  if (prefers_direct_access()) find_addresses();
}

SharedMemoryOperation::~SharedMemoryOperation() {
  if (phase_ != Phase::done && !failure_reported_)
    report_failure(ControlMessage::Kind::peer_lost, fmt::format("{}: was cancelled", label()));
}

Status SharedMemoryOperation::advance() {
  bool moved = false;
  blocked_on_ = nullptr;
  if (phase_ == Phase::queued) {
    if (group_.current != number_ || !begin()) return Status::waiting;
    moved = true;
  }
  if (phase_ == Phase::arriving) {
    if (!all_arrived()) return moved ? Status::progressed : Status::waiting;
    moved = true;
    if (small()) {
      run_in_slots();
      finish();
    } else if (all_symmetric()) {
      if (copies_input(group_.rank())) copy_input_to_output();
      phase_ = Phase::direct;
    } else {
      // All ranks have started this operation, so they have finished reading the chunks of earlier ones.
      for (std::uint64_t& known : group_.consumed) known = std::max(known, base_);
      note_staged();
      phase_ = Phase::staging;
    }
  }
  if (phase_ == Phase::direct && inputs_ready()) {
    moved = true;
    require_all_still_here();
    run_directly();
    require_all_still_here();
    publish(&Control::done, completed_count());
    phase_ = Phase::leaving;
  }
  if (phase_ == Phase::staging) {
    if (advance_staging()) moved = true;
  } else if (phase_ == Phase::leaving && reached(&Control::done, group_.done, completed_count())) {
    finish();
  }
  if (phase_ == Phase::done) return Status::complete;
  return moved ? Status::progressed : Status::waiting;
}

/// Announces that this rank has started the operation. Returns false if it must wait because other ranks
/// still read a staging buffer that the first chunk needs.
bool SharedMemoryOperation::begin() {
  base_ = group_.chunks;
  if (!entered_) enter();
  if (small()) {
    const auto slots = group_.payloads(number_, chunks_.total_bytes());
    if (chunks_.count() > 0) chunks_.stage(0, slots[static_cast<std::size_t>(group_.rank())]);
  } else {
    // If other ranks cannot access the input, staging buffers are certainly used. So the first chunk is
    // staged before the announcement, which saves a synchronization.
    const bool listens = call_.collective == Collective::broadcast && group_.rank() != call_.root;
    if (addresses_.input == 0 && !listens && !stage_next()) return false;
    std::memcpy(group_.slot(number_, group_.rank()).short_payload.data(), &addresses_, sizeof addresses_);
  }
  group_.announce(number_, check_);
  phase_ = Phase::arriving;
  return true;
}

void SharedMemoryOperation::enter() {
  entered_ = true;
  group_.own().status.entered.store(completed_count(), std::memory_order_release);
}

bool SharedMemoryOperation::all_arrived() {
  for (; arrived_ < group_.ranks(); ++arrived_) {
    if (arrived_ == group_.rank()) continue;
    const ArrivalSlot& slot = group_.slot(number_, arrived_);
    if (!reached(arrived_, slot.operation, completed_count())) return false;
    if (slot.signature != check_) mismatch(arrived_);
  }
  return true;
}

bool SharedMemoryOperation::reached(Rank rank, const std::atomic<std::uint64_t>& value,
                                    std::uint64_t wanted) {
  return value.load(std::memory_order_acquire) >= wanted || blocked(rank, value, wanted);
}

/// Remembers the first counter that was too low in this call of advance(). Others may only be low as a
/// consequence.
bool SharedMemoryOperation::blocked(Rank rank, const std::atomic<std::uint64_t>& value,
                                    std::uint64_t wanted) {
  if (blocked_on_ != nullptr) return false;
  waits_for_ = rank;
  blocked_on_ = &value;
  blocked_until_ = wanted;
  return false;
}

bool SharedMemoryOperation::reached(PaddedCounter Control::*member, std::vector<std::uint64_t>& seen,
                                    std::uint64_t value) {
  for (Rank r = 0; r < group_.ranks(); ++r) {
    std::uint64_t& known = seen[static_cast<std::size_t>(r)];
    if (known >= value || r == group_.rank()) continue;
    const std::atomic<std::uint64_t>& counter = (group_.of(r).*member).value;
    const std::uint64_t now = counter.load(std::memory_order_acquire);
    if (now < value) return blocked(r, counter, value);
    known = now;
  }
  return true;
}

void SharedMemoryOperation::publish(PaddedCounter Control::*member, std::uint64_t value) {
  (group_.own().*member).value.store(value, std::memory_order_release);
  group_.wake();
}

// ---- short contributions, which are part of the announcement

void SharedMemoryOperation::run_in_slots() {
  if (chunks_.count() == 0) return;
  const auto slots = group_.payloads(number_, chunks_.total_bytes());
  if (chunks_.needs_reduce()) chunks_.reduce(0, slots, group_.pointers());
  if (chunks_.needs_gather()) chunks_.gather(0, slots);
}

// ---- staging buffers

/// Copies the next chunk to a staging buffer. Returns false if no buffer is free.
bool SharedMemoryOperation::stage_next() {
  // The buffer is free after all ranks have consumed its old chunk. That includes this rank, which reads a
  // scaled contribution from its own buffer.
  if (staged_ >= (chunks_.needs_gather() ? gathered_ : reduced_) + Group::buffers_per_rank) return false;
  const std::uint64_t chunk = base_ + staged_;
  if (chunk >= Group::buffers_per_rank &&
      !reached(&Control::consumed, group_.consumed, chunk + 1 - Group::buffers_per_rank))
    return false;
  if (staged_ < chunks_.count())
    chunks_.stage(staged_, group_.staging_buffers(chunk)[static_cast<std::size_t>(group_.rank())]);
  publish(&Control::staged, base_ + ++staged_);
  return true;
}

/// Processes chunks as far as possible. Returns whether there was progress. Steps that complete a chunk have
/// priority, because they free the staging buffers that other ranks wait for.
bool SharedMemoryOperation::advance_staging() {
  bool moved = false;
  for (;;) {
    blocked_on_ = nullptr;
    const std::uint64_t count = chunks_.count();
    const bool last_is_gather = chunks_.needs_gather();
    std::uint64_t& consumed = last_is_gather ? gathered_ : reduced_;
    if (last_is_gather && gathered_ < (chunks_.needs_reduce() ? reduced_ : staged_) &&
        (chunks_.needs_reduce() ? reached(&Control::reduced, group_.reduced, base_ + gathered_ + 1)
                                : reached(&Control::staged, group_.staged, base_ + gathered_ + 1))) {
      chunks_.gather(gathered_, group_.staging_buffers(base_ + gathered_));
      ++gathered_;
      if (count > 2) publish(&Control::consumed, base_ + gathered_);
    } else if (chunks_.needs_reduce() && reduced_ < staged_ &&
               reached(&Control::staged, group_.staged, base_ + reduced_ + 1)) {
      chunks_.reduce(reduced_, group_.staging_buffers(base_ + reduced_), group_.pointers());
      ++reduced_;
      if (last_is_gather) {
        publish(&Control::reduced, base_ + reduced_);
      } else if (count > 2) {
        publish(&Control::consumed, base_ + reduced_);
      }
    } else if (staged_ >= count || !stage_next()) {
      return moved;
    }
    moved = true;
    if (consumed == count) {
      group_.chunks += count;
      finish();
      return true;
    }
  }
}

// ---- symmetric memory

/// Whether buffers in symmetric memory should be accessed directly. That saves copies, but needs a second
/// synchronization.
bool SharedMemoryOperation::prefers_direct_access() const {
  if (small() || call_.prescale != 1.0) return false;
  return call_.collective != Collective::allreduce || chunks_.total_bytes() > limits_.staged_bytes;
}

/// Whether a rank calls copy_input_to_output(). The other rank then reads and writes the same cache lines, as
/// in a call in place. No line of the input moves between the two cores.
bool SharedMemoryOperation::copies_input(Rank rank) const {
  if (!is_allreduce_of_two() || chunks_.total_bytes() > limits_.copied_bytes_of_two) return false;
  const BufferAddresses offer = offer_of(rank);
  return offer.input != offer.output;
}

/// Copies the other rank's slice from this rank's input to its output. The signatures must have been
/// compared, because a mismatch must not change the output.
void SharedMemoryOperation::copy_input_to_output() {
  const std::size_t size = call_.element_bytes();
  const Part slice = slice_of(call_.count, 1 - group_.rank(), 2);
  simd::copy(static_cast<std::byte*>(call_.output) + slice.first * size,
             static_cast<const std::byte*>(call_.input) + slice.first * size, slice.count * size);
  publish(&Control::copied, completed_count());
}

/// Whether the contributions of all ranks are where input_of() points.
bool SharedMemoryOperation::inputs_ready() {
  if (!is_allreduce_of_two()) return true;
  const Rank other = 1 - group_.rank();
  return !copies_input(other) || reached(other, group_.of(other).copied.value, completed_count());
}

SharedMemoryOperation::SharedBuffers SharedMemoryOperation::touched_by_peers() const {
  const std::size_t size = call_.element_bytes();
  const std::size_t inputs = call_.input_count(group_.rank(), group_.ranks());
  bool writes = call_.collective == Collective::allreduce;
  if (call_.collective == Collective::broadcast && group_.rank() != call_.root) return {};
  if (call_.collective == Collective::reduce) writes = group_.rank() == call_.root;
  if (writes && call_.partial_output) return {};
  return {{static_cast<const std::byte*>(call_.input), inputs * size},
          {static_cast<const std::byte*>(call_.output), writes ? call_.count * size : 0}};
}

/// Sets the symmetric addresses of the buffers, if all memory that other ranks would access is symmetric.
void SharedMemoryOperation::find_addresses() {
  const SharedBuffers touched = touched_by_peers();
  if (touched.input.data() == nullptr) return;
  const SymmetricOffset input = group_.heap().offset_of(touched.input.data(), touched.input.size());
  if (input == 0) return;
  if (!touched.output.empty()) {
    addresses_.output = touched.output.data() == touched.input.data()
                            ? input
                            : group_.heap().offset_of(touched.output.data(), touched.output.size());
    if (addresses_.output == 0) return;
  }
  addresses_.input = input;
}

/// Ranks whose input is not accessible have staged their first chunk before the announcement; see begin().
void SharedMemoryOperation::note_staged() {
  if (call_.collective == Collective::broadcast) return;
  for (Rank r = 0; r < group_.ranks(); ++r) {
    std::uint64_t& known = group_.staged[static_cast<std::size_t>(r)];
    if (offer_of(r).input == 0) known = std::max(known, base_ + 1);
  }
}

SharedMemoryOperation::BufferAddresses SharedMemoryOperation::offer_of(Rank rank) const {
  if (rank == group_.rank()) return addresses_;
  BufferAddresses offer;
  std::memcpy(&offer, group_.slot(number_, rank).short_payload.data(), sizeof offer);
  return offer;
}

const std::byte* SharedMemoryOperation::input_of(Rank rank) {
  if (rank == group_.rank()) return static_cast<const std::byte*>(call_.input);
  return copies_input(rank) ? output_of(rank) : group_.heap().at(offer_of(rank).input, rank);
}

std::byte* SharedMemoryOperation::output_of(Rank rank) {
  if (rank == group_.rank()) return static_cast<std::byte*>(call_.output);
  return group_.heap().at(offer_of(rank).output, rank);
}

/// Whether the buffers of all ranks whose input is read are in symmetric memory.
bool SharedMemoryOperation::all_symmetric() const {
  if (call_.collective == Collective::broadcast) return offer_of(call_.root).input != 0;
  for (Rank r = 0; r < group_.ranks(); ++r) {
    if (offer_of(r).input == 0) return false;
  }
  return true;
}

/// Reduces this rank's slice of all inputs and writes it to all outputs that need it.
void SharedMemoryOperation::add_slice() {
  const std::size_t size = call_.element_bytes();
  const Part slice = slice_of(call_.count, group_.rank(), group_.ranks());
  const std::span<const void*> inputs = group_.pointers();
  std::vector<void*> outputs;
  outputs.reserve(inputs.size());
  for (Rank r = 0; r < group_.ranks(); ++r) {
    inputs[static_cast<std::size_t>(r)] = input_of(r) + slice.first * size;
    if (call_.collective == Collective::allreduce || r == call_.root)
      outputs.push_back(output_of(r) + slice.first * size);
  }
  const bool in_place =
      call_.input == output_of(call_.collective == Collective::reduce ? call_.root : group_.rank());
  reduce_to(outputs, call_, inputs, call_.type, slice.count,
            !in_place && limits_.streams(call_.count * size, group_.ranks()));
}

void SharedMemoryOperation::run_directly() {
  const std::size_t size = call_.element_bytes();
  auto* const output = static_cast<std::byte*>(call_.output);
  switch (call_.collective) {
    case Collective::allreduce:
    case Collective::reduce: add_slice(); return;
    case Collective::broadcast:
      if (group_.rank() != call_.root) simd::copy(output, input_of(call_.root), call_.count * size);
      return;
    case Collective::reduce_scatter: {
      const std::size_t offset = call_.count * size * static_cast<std::size_t>(group_.rank());
      for (Rank r = 0; r < group_.ranks(); ++r)
        group_.pointers()[static_cast<std::size_t>(r)] = input_of(r) + offset;
      simd::reduce_many(call_.op, call_.type, {output, call_.output_type()}, group_.pointers(), call_.type,
                        call_.count, call_.divisor(static_cast<std::size_t>(group_.ranks())));
      return;
    }
    case Collective::allgather: {
      for (Rank r = 0; r < group_.ranks(); ++r) {
        const std::byte* const from = input_of(r);
        std::byte* const to = output + call_.block_start(r) * size;
        if (from != to) simd::copy(to, from, call_.block_count(r) * size);
      }
      return;
    }
    case Collective::alltoall: {
      const std::size_t block = call_.count * size;
      // Each rank begins with another input, because many readers of the same memory would slow each other
      // down.
      for (Rank i = 0; i < group_.ranks(); ++i) {
        const Rank r = (group_.rank() + i) % group_.ranks();
        simd::copy(output + block * static_cast<std::size_t>(r),
                   input_of(r) + block * static_cast<std::size_t>(group_.rank()), block);
      }
      return;
    }
  }
}

/// Throws if a rank has cancelled the operation. That rank may use its buffers for something else: they must
/// not be written, and what was read from them may be wrong.
void SharedMemoryOperation::require_all_still_here() {
  for (Rank r = 0; r < group_.ranks(); ++r) {
    if (group_.of(r).status.failure.load(std::memory_order_acquire) != 0) check_peers(Seconds(0));
  }
}

void SharedMemoryOperation::finish() {
  group_.leave();
  phase_ = Phase::done;
}

// ---- failures

std::string SharedMemoryOperation::label() const {
  return label_of(shown_number(call_, sequence_), signature_, group_.name(group_.rank()));
}

std::string SharedMemoryOperation::describe() const {
  if (waits_for_previous()) return fmt::format("{}: waits for the previous operation", label());
  return fmt::format("{}: waits for {} in shared memory; the last call of each rank:{}", label(),
                     group_.name(waits_for_), group_.describe_calls());
}

bool SharedMemoryOperation::speaks_for_waiting_ranks() const {
  Rank first = 0;
  while (first < group_.rank() && !group_.call_of(first, sequence_)) ++first;
  return first == group_.rank();
}

void SharedMemoryOperation::report_failure(ControlMessage::Kind kind, const std::string& text) noexcept {
  failure_reported_ = true;
  group_.report_failure(kind, text);
}

void SharedMemoryOperation::fail(ControlMessage::Kind kind, const std::string& text) {
  report_failure(kind, text);
  throw_failure(kind, text);
}

void SharedMemoryOperation::mismatch(Rank rank) {
  const auto theirs = group_.call_of(rank, sequence_);
  fail(ControlMessage::Kind::mismatch,
       fmt::format("{}: {} called {}; {}", label(), group_.name(rank),
                   theirs ? difference(signature_, *theirs) : "something else instead", mismatch_advice));
}

/// Throws if another rank exited, reported a failure, or called something else.
void SharedMemoryOperation::check_peers(Seconds /*idle*/) {
  const auto missing = waits_for_previous() ? std::nullopt : group_.find_missing_rank(completed_count());
  // This is read last: a rank that exited because of a failure has reported it before.
  if (const auto trouble = group_.find_failure(sequence_, signature_)) {
    fail(trouble->kind, fmt::format("{}; meanwhile {}", trouble->text, label()));
  }
  if (missing) fail(ControlMessage::Kind::peer_lost, fmt::format("{}: {}", label(), *missing));
}

void SharedMemoryOperation::cancel(const std::string& reason) noexcept {
  report_failure(ControlMessage::Kind::timeout, reason);
}

void SharedMemoryOperation::sleep(Seconds most) {
  if (blocked_on_ == nullptr || waits_for_previous()) return Operation::sleep(most);
  group_.sleep_for(waits_for_, most,
                   [this] { return blocked_on_->load(std::memory_order_acquire) >= blocked_until_; });
}

}  // namespace tutti::collectives::shm
