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

namespace {

constexpr auto every_rank = [](Rank /*rank*/) { return true; };

}  // namespace

template <class Predicate>
bool SharedMemoryOperation::all_reached(PaddedCounter Control::*member, std::vector<std::uint64_t>& seen,
                                        std::uint64_t value, const Predicate& matters) {
  for (Rank r = 0; r < group_.ranks(); ++r) {
    std::uint64_t& known = seen[static_cast<std::size_t>(r)];
    if (known >= value || r == group_.rank() || !matters(r)) continue;
    const std::atomic<std::uint64_t>& counter = (group_.of(r).*member).value;
    known = std::max(known, counter.load(std::memory_order_acquire));
    if (known < value) return blocked(r, counter, value);
  }
  return true;
}

SharedMemoryOperation::SharedMemoryOperation(Group& group, const SizeThresholds& thresholds, const Call& call,
                                             std::uint32_t sequence, const transport::Signature& signature)
    : group_(group),
      thresholds_(thresholds),
      call_(call),
      sequence_(sequence),
      signature_(signature),
      signature_hash_(hash_of(signature)),
      number_(group.next++),
      chunks_(call_, group.rank(), group.ranks(), group.buffer_bytes(), thresholds, group.summing_size()) {
  if (prefers_direct_access()) find_addresses();
}

void SharedMemoryOperation::keep_counts() {
  if (call_.counts.empty() && call_.sent_counts.empty()) return;
  counts_.reserve(call_.counts.size() + call_.sent_counts.size() + call_.expected_counts.size());
  for (auto* const counts : {&call_.counts, &call_.sent_counts, &call_.expected_counts}) {
    counts_.insert(counts_.end(), counts->begin(), counts->end());
    *counts = std::span(counts_).last(counts->size());
  }
}

SharedMemoryOperation::~SharedMemoryOperation() {
  if (phase_ != Phase::done && !failure_reported_)
    report_failure(ControlMessage::Kind::peer_lost, fmt::format("{}: was cancelled", label()));
}

Status SharedMemoryOperation::advance() {
  bool progressed = false;
  blocked_on_ = nullptr;
  if (phase_ == Phase::queued) {
    if (group_.current != number_ || !begin()) return Status::waiting;
    progressed = true;
  }
  if (phase_ == Phase::arriving) {
    if (!all_arrived()) return progressed ? Status::progressed : Status::waiting;
    progressed = true;
    choose_path();
  }
  if (phase_ == Phase::direct && inputs_ready()) {
    progressed = true;
    throw_if_peer_failed();
    run_directly();
    // The buffers must have been read before the flags are. Pairs with the fence in Group::report_failure().
    std::atomic_thread_fence(std::memory_order_acquire);
    throw_if_peer_failed();
    publish(&Control::done, stamp());
    phase_ = Phase::leaving;
  }
  if (phase_ == Phase::staging) {
    if (advance_staging()) progressed = true;
  } else if (phase_ == Phase::leaving && all_reached(&Control::done, group_.done, stamp(), every_rank)) {
    finish();
  }
  if (phase_ == Phase::done) return Status::complete;
  return progressed ? Status::progressed : Status::waiting;
}

void SharedMemoryOperation::choose_path() {
  if (is_uneven()) compare_counts();
  if (chunks_.fits_in_slot()) {
    chunks_.read_slots(group_.payloads(number_, chunks_.total_bytes()), group_.pointers());
    finish();
  } else if (all_symmetric()) {
    if (copies_input(group_.rank())) copy_input_to_output();
    phase_ = Phase::direct;
  } else {
    // All ranks have started this operation, so they have consumed the chunks of earlier ones.
    for (std::uint64_t& known : group_.consumed) known = std::max(known, first_chunk_);
    note_staged();
    phase_ = Phase::staging;
  }
}

/// Fails on every rank if the counts of an alltoallv differ between a sender and a receiver.
void SharedMemoryOperation::compare_counts() {
  if (chunks_.read_announcements(group_.slots(number_))) return;
  std::string difference = "another rank expects more or fewer elements than are sent to it";
  if (const std::optional<Rank> sender = chunks_.stream().wrong_sender()) {
    difference = fmt::format("{} sends {} elements to this rank, which expects {}", group_.name(*sender),
                             chunks_.stream().range_in(*sender).count / call_.element_bytes(),
                             call_.expected_counts[static_cast<std::size_t>(*sender)]);
  }
  fail(ControlMessage::Kind::mismatch, fmt::format("{}: {}; {}", label(), difference, uneven_counts_advice));
}

/// Announces that this rank has started the operation. Returns false if it must wait because other ranks
/// still read a staging buffer that the first chunk needs.
bool SharedMemoryOperation::begin() {
  first_chunk_ = group_.chunks;
  if (!entered_) enter();
  if (chunks_.fits_in_slot()) {
    chunks_.write_slot(group_.payloads(number_, chunks_.total_bytes()));
  } else {
    // If other ranks cannot access the input, staging buffers are certainly used. So the first chunk is
    // staged before the announcement, which saves a synchronization.
    const bool has_private_input = addresses_.input == 0 && is_source(group_.rank());
    if (has_private_input && !try_stage()) return false;
    std::memcpy(group_.slot(number_, group_.rank()).short_payload.data(), &addresses_, sizeof addresses_);
  }
  if (is_uneven()) chunks_.stream().announce(group_.slot(number_, group_.rank()));
  group_.announce(number_, signature_hash_);
  phase_ = Phase::arriving;
  return true;
}

void SharedMemoryOperation::enter() {
  entered_ = true;
  group_.own().status.entered.store(stamp(), std::memory_order_release);
}

bool SharedMemoryOperation::all_arrived() {
  if (const ArrivalTree* const tree = group_.tree()) {
    if (!reached(0, tree->release().operation, stamp())) return false;
    if (tree->is_unanimous(signature_hash_)) return true;  // otherwise the slots tell who differs
  }
  for (; arrived_ < group_.ranks(); ++arrived_) {
    if (arrived_ == group_.rank()) continue;
    const ArrivalSlot& slot = group_.slot(number_, arrived_);
    if (!reached(arrived_, slot.operation, stamp())) return false;
    if (slot.signature != signature_hash_) mismatch(arrived_);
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

bool SharedMemoryOperation::is_staged(std::uint64_t chunk) {
  return all_reached(&Control::staged, group_.staged, first_chunk_ + chunk + 1,
                     [&](Rank rank) { return chunks_.reads_from(rank, chunk); });
}

void SharedMemoryOperation::publish(PaddedCounter Control::*member, std::uint64_t value) {
  (group_.own().*member).value.store(value, std::memory_order_release);
  group_.wake();
}

// ---- staging buffers

/// Returns whether there was progress. A rank stays one chunk ahead, so that the others never wait for its
/// data. Otherwise later steps go first, because they free staging buffers.
bool SharedMemoryOperation::advance_staging() {
  bool progressed = false;
  while (consumed() < chunks_.count()) {
    blocked_on_ = nullptr;
    const bool has_staged_ahead = staged_ < consumed() + 2 && try_stage();
    if (!has_staged_ahead && !try_gather() && !try_reduce() && !try_sum() && !try_stage()) return progressed;
    progressed = true;
  }
  group_.chunks += chunks_.count();
  finish();
  return true;
}

bool SharedMemoryOperation::try_stage() {
  if (staged_ == chunks_.count()) return false;
  // all_reached() skips this rank, but it may still have to read the buffer's previous chunk itself.
  const bool ring_is_full = staged_ >= consumed() + Group::buffers_per_rank;
  if (ring_is_full) return false;
  const std::uint64_t chunk = first_chunk_ + staged_;
  const bool buffer_is_free =
      chunk < Group::buffers_per_rank || !chunks_.writes() ||
      all_reached(&Control::consumed, group_.consumed, chunk + 1 - Group::buffers_per_rank, every_rank);
  if (!buffer_is_free) return false;
  if (chunks_.writes()) chunks_.stage(staged_, buffer_to_fill(chunk));
  ++staged_;
  // The announcement tells of a chunk that is staged before it; see note_staged().
  if (chunks_.writes() && phase_ != Phase::queued) publish(&Control::staged, chunk + 1);
  return true;
}

/// If the memory cannot be reserved, the other ranks learn the reason.
std::byte* SharedMemoryOperation::buffer_to_fill(std::uint64_t chunk) {
  try {
    return group_.buffer_to_fill(chunk);
  } catch (const SystemError& error) {
    report_failure(ControlMessage::Kind::peer_lost, fmt::format("{}: {}", label(), error.what()));
    throw;
  }
}

bool SharedMemoryOperation::try_sum() {
  if (chunks_.groups() == nullptr || summed_ == staged_ || !is_staged(summed_)) return false;
  const std::uint64_t chunk = first_chunk_ + summed_;
  chunks_.sum_group(summed_++, group_.staging_buffers(chunk), group_.pointers());
  publish(&Control::summed, chunk + 1);
  return true;
}

bool SharedMemoryOperation::try_reduce() {
  const SummingGroups* const groups = chunks_.groups();
  if (!chunks_.needs_reduce() || reduced_ == (groups != nullptr ? summed_ : staged_)) return false;
  const std::uint64_t chunk = first_chunk_ + reduced_;
  const auto has_partial_sum = [&](Rank rank) { return groups->have_same_slice(rank, group_.rank()); };
  const bool is_ready = groups == nullptr
                            ? is_staged(reduced_)
                            : chunks_.result_of(group_.rank(), reduced_).count == 0 ||
                                  all_reached(&Control::summed, group_.summed, chunk + 1, has_partial_sum);
  if (!is_ready) return false;
  chunks_.reduce(reduced_++, group_.staging_buffers(chunk), group_.pointers());
  if (chunks_.needs_gather()) {
    publish(&Control::reduced, chunk + 1);
  } else {
    publish_consumed(chunk);
  }
  return true;
}

bool SharedMemoryOperation::try_gather() {
  if (!chunks_.needs_gather()) return false;
  const std::uint64_t chunk = first_chunk_ + gathered_;
  const auto has_result = [this](Rank rank) { return chunks_.result_of(rank, gathered_).count > 0; };
  const bool previous_step_is_done =
      chunks_.needs_reduce()
          ? gathered_ < reduced_ && all_reached(&Control::reduced, group_.reduced, chunk + 1, has_result)
          : gathered_ < staged_ && is_staged(gathered_);
  if (!previous_step_is_done) return false;
  chunks_.gather(gathered_++, group_.staging_buffers(chunk));
  publish_consumed(chunk);
  return true;
}

/// An operation of one or two chunks skips this store. The next arrival frees all earlier buffers anyway (see
/// choose_path()), and at most one more chunk is staged before it, so the ring cannot wrap around.
void SharedMemoryOperation::publish_consumed(std::uint64_t chunk) {
  static_assert(Group::buffers_per_rank > 2);
  if (chunks_.count() > 2) publish(&Control::consumed, chunk + 1);
}

// ---- symmetric memory

/// Whether buffers in symmetric memory should be accessed directly. That saves copies, but needs a second
/// synchronization.
bool SharedMemoryOperation::prefers_direct_access() const {
  if (chunks_.fits_in_slot() || call_.prescale != 1.0) return false;
  return call_.collective != Collective::allreduce || chunks_.total_bytes() > thresholds_.staged_bytes;
}

/// Whether a rank calls copy_input_to_output(). The other rank then reads and writes the same cache lines, as
/// in a call in place. No line of the input moves between the two cores.
bool SharedMemoryOperation::copies_input(Rank rank) const {
  if (!is_allreduce_of_two() || chunks_.total_bytes() > thresholds_.copied_bytes_of_two) return false;
  const BufferAddresses addresses = addresses_of(rank);
  return addresses.input != addresses.output;
}

/// Copies the other rank's slice from this rank's input to its output. The signatures must have been
/// compared, because a mismatch must not change the output.
void SharedMemoryOperation::copy_input_to_output() {
  const std::size_t size = call_.element_bytes();
  const Part slice = slice_of(call_.count, 1 - group_.rank(), 2);
  simd::copy(static_cast<std::byte*>(call_.output) + slice.first * size,
             static_cast<const std::byte*>(call_.input) + slice.first * size, slice.count * size);
  publish(&Control::copied, stamp());
}

/// Whether the contributions of all ranks are where input_of() points.
bool SharedMemoryOperation::inputs_ready() {
  if (!is_allreduce_of_two()) return true;
  const Rank other = 1 - group_.rank();
  return !copies_input(other) || reached(other, group_.of(other).copied.value, stamp());
}

/// Whether a rank has an input that did not travel with its announcement. Direct access needs the addresses
/// of all these ranks.
bool SharedMemoryOperation::is_source(Rank rank) const {
  if (is_uneven()) return !chunks_.stream().is_announced(rank);
  const bool is_from_root =
      call_.collective == Collective::broadcast || call_.collective == Collective::scatter;
  return rank == call_.root || !is_from_root;
}

SharedMemoryOperation::SharedBuffers SharedMemoryOperation::touched_by_peers() const {
  const std::size_t size = call_.element_bytes();
  const std::size_t inputs = call_.input_count(group_.rank(), group_.ranks());
  bool writes = call_.collective == Collective::allreduce;
  if (!is_source(group_.rank())) return {};
  if (call_.collective == Collective::reduce || call_.collective == Collective::gather)
    writes = group_.rank() == call_.root;
  if (writes && call_.partial_output) return {};
  return {{static_cast<const std::byte*>(call_.input), inputs * size},
          {static_cast<const std::byte*>(call_.output),
           writes ? call_.output_count(group_.rank(), group_.ranks()) * size : 0}};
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
  for (Rank r = 0; r < group_.ranks(); ++r) {
    std::uint64_t& known = group_.staged[static_cast<std::size_t>(r)];
    if (is_source(r) && chunks_.reads_from(r, 0) && addresses_of(r).input == 0)
      known = std::max(known, first_chunk_ + 1);
  }
}

SharedMemoryOperation::BufferAddresses SharedMemoryOperation::addresses_of(Rank rank) const {
  if (rank == group_.rank()) return addresses_;
  BufferAddresses addresses;
  std::memcpy(&addresses, group_.slot(number_, rank).short_payload.data(), sizeof addresses);
  return addresses;
}

const std::byte* SharedMemoryOperation::input_of(Rank rank) {
  if (rank == group_.rank()) return static_cast<const std::byte*>(call_.input);
  return copies_input(rank) ? output_of(rank) : group_.heap().at(addresses_of(rank).input, rank);
}

std::byte* SharedMemoryOperation::output_of(Rank rank) {
  if (rank == group_.rank()) return static_cast<std::byte*>(call_.output);
  return group_.heap().at(addresses_of(rank).output, rank);
}

/// Whether the buffers of all ranks whose input is read are in symmetric memory.
bool SharedMemoryOperation::all_symmetric() const {
  for (Rank r = 0; r < group_.ranks(); ++r) {
    if (is_source(r) && addresses_of(r).input == 0) return false;
  }
  return true;
}

/// Reduces this rank's slice of all inputs and writes it to all outputs that need it.
void SharedMemoryOperation::reduce_slice() {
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
            !in_place && thresholds_.streams(call_.count * size, group_.ranks()));
}

void SharedMemoryOperation::read_blocks_directly() {
  const BlockStream& stream = chunks_.stream();
  stream.for_each_block([&](Rank sender, std::span<std::byte> block) {
    if (block.empty()) return;
    const std::byte* const from = sender == group_.rank() || is_source(sender)
                                      ? input_of(sender) + stream.offset_in_input(sender)
                                      : stream.announced_stream(sender) + stream.range_in(sender).first;
    if (from != block.data()) simd::copy_shared(block.data(), from, block.size());
  });
}

void SharedMemoryOperation::run_directly() {
  const std::size_t size = call_.element_bytes();
  auto* const output = static_cast<std::byte*>(call_.output);
  switch (call_.collective) {
    case Collective::allreduce:
    case Collective::reduce: reduce_slice(); return;
    case Collective::broadcast:
      if (group_.rank() != call_.root) simd::copy_shared(output, input_of(call_.root), call_.count * size);
      return;
    case Collective::reduce_scatter: {
      const std::size_t offset = call_.block_start(group_.rank()) * size;
      for (Rank r = 0; r < group_.ranks(); ++r)
        group_.pointers()[static_cast<std::size_t>(r)] = input_of(r) + offset;
      simd::reduce_many(call_.op, call_.type, {output, call_.output_type()}, group_.pointers(), call_.type,
                        call_.block_count(group_.rank()),
                        call_.divisor(static_cast<std::size_t>(group_.ranks())));
      return;
    }
    case Collective::allgather: {
      for (Rank r = 0; r < group_.ranks(); ++r) {
        const std::byte* const from = input_of(r);
        std::byte* const to = output + call_.block_start(r) * size;
        if (from != to) simd::copy_shared(to, from, call_.block_count(r) * size);
      }
      return;
    }
    case Collective::gather: {  // each rank writes its own block, so that all of them copy at the same time
      std::byte* const to = output_of(call_.root) + call_.block_start(group_.rank()) * size;
      if (to != call_.input) simd::copy_shared(to, call_.input, call_.count * size);
      return;
    }
    case Collective::alltoall:
    case Collective::alltoallv:
    case Collective::scatter: return read_blocks_directly();
    default: schedule::fail_without_backend(call_.collective);
  }
}

/// Throws if a rank has cancelled the operation. That rank may use its buffers for something else: they must
/// not be written, and what was read from them may be wrong.
void SharedMemoryOperation::throw_if_peer_failed() {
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
                     group_.name(waits_for_release() ? group_.first_absent(number_) : waits_for_),
                     group_.describe_calls(call_.program_call != nullptr));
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
  const auto missing = waits_for_previous() ? std::nullopt : group_.find_missing_rank(stamp());
  // This is read last: a rank that exited because of a failure has reported it before.
  if (const auto failure = group_.find_failure(sequence_, signature_)) {
    fail(failure->kind, fmt::format("{}; meanwhile {}", failure->text, label()));
  }
  if (missing) fail(ControlMessage::Kind::peer_lost, fmt::format("{}: {}", label(), *missing));
}

void SharedMemoryOperation::cancel(const std::string& reason) noexcept {
  report_failure(ControlMessage::Kind::timeout, reason);
}

void SharedMemoryOperation::sleep(Seconds timeout) {
  if (blocked_on_ == nullptr || waits_for_previous()) return Operation::sleep(timeout);
  Doorbell& doorbell =
      waits_for_release() ? group_.tree()->release().doorbell : group_.of(waits_for_).status.doorbell;
  doorbell.sleep(timeout, [this] { return blocked_on_->load(std::memory_order_acquire) >= blocked_until_; });
}

}  // namespace tutti::collectives::shm
