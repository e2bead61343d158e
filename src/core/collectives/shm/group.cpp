#include "collectives/shm/group.hpp"

#include <fmt/format.h>

#include <utility>

#include "collectives/shm/summing_groups.hpp"

namespace tutti::collectives::shm {
namespace {

constexpr std::size_t page = 4096;

/// Rounds up to whole pages, because shared memory is mapped in pages.
constexpr std::size_t to_pages(std::size_t bytes) {
  return (bytes + page - 1) / page * page;
}

/// The flags of all ranks would compete for one set of the L1 cache if they had the same offset in a page.
Control* control_in(std::byte* part, Rank rank) {
  constexpr std::size_t offsets = (to_pages(sizeof(Control)) - sizeof(Control)) / alignof(Control) + 1;
  static_assert(offsets >= 16);
  return reinterpret_cast<Control*>(part + static_cast<std::size_t>(rank) % offsets * alignof(Control));
}

/// The part of each rank contains its Control object, its staging buffers, and from here on its inbox.
constexpr std::size_t inbox_offset(std::size_t buffer_bytes) {
  return to_pages(sizeof(Control)) + Group::buffers_per_rank * buffer_bytes;
}

/// Staging buffers and inboxes are reserved at their first use. Many communicators need neither, and
/// reserving them would take longer than all the rest of a split().
std::shared_ptr<transport::SharedMemory> allocate_parts(transport::SharedMemoryFactory& factory,
                                                        const transport::LocalRank& place,
                                                        std::size_t buffer_bytes) {
  const std::size_t part = inbox_offset(buffer_bytes) + Inbox::memory_bytes(buffer_bytes, place.ranks);
  auto memory = factory.allocate(place, part, /*unreserved_bytes=*/part - to_pages(sizeof(Control)));
  Inbox::initialize(
      control_in(memory->data() + part * static_cast<std::size_t>(place.rank), place.rank)->inbox);
  return memory;
}

}  // namespace

Group::Group(transport::SharedMemoryFactory& memory_factory, const transport::LocalRank& place,
             std::size_t buffer_bytes, std::vector<std::string> names, std::span<const std::int32_t> caches)
    : staged(static_cast<std::size_t>(place.ranks)),
      summed(staged),
      reduced(staged),
      consumed(staged),
      done(staged),
      rank_(place.rank),
      ranks_(place.ranks),
      buffer_bytes_(to_pages(buffer_bytes)),
      summing_size_(SummingGroups::size_for(caches)),
      memory_(allocate_parts(memory_factory, place, buffer_bytes_)),
      scratch_(static_cast<std::size_t>(place.ranks)),
      heap_(std::make_shared<SymmetricHeap>(place.rank, place.ranks)),
      names_(std::move(names)),
      process_monitor_(place) {  // a collective, so all inboxes are initialized afterwards
  const std::size_t part = memory_->bytes() / static_cast<std::size_t>(ranks_);
  std::vector<std::pair<std::byte*, Control*>> parts;
  for (Rank r = 0; r < ranks_; ++r) {
    std::byte* const start = memory_->data() + part * static_cast<std::size_t>(r);
    controls_.push_back(control_in(start, r));
    parts.emplace_back(start, controls_.back());
    inboxes_.emplace_back(controls_.back()->inbox, start + inbox_offset(buffer_bytes_), buffer_bytes_,
                          ranks_);
  }
  if (ranks_ > few_ranks) tree_.emplace(rank_, caches, controls_);
  // In a group of exactly two, the ranks exchange their buffers and slots after each use, so that each writes
  // where it has last read. These cache lines are already in its own cache, and do not have to be fetched
  // from the other core. The tables therefore describe two consecutive uses.
  for (int use = 0; use < 2; ++use) {
    for (std::size_t buffer = 0; buffer < buffers_per_rank; ++buffer) {
      const std::size_t offset = to_pages(sizeof(Control)) + buffer * buffer_bytes_;
      for (const auto& [start, control] : parts) staging_buffers_.push_back(start + offset);
    }
    for (std::size_t index = 0; index < slots_per_rank; ++index) {
      for (const auto& [start, control] : parts) slots_.push_back(&control->slots[index]);
    }
    if (ranks_ == 2) std::swap(parts[0], parts[1]);
  }
  for (ArrivalSlot* arrival : slots_) {
    short_payloads_.push_back(arrival->short_payload.data());
    payloads_.push_back(arrival->payload.data());
  }
}

std::byte* Group::buffer_to_fill(std::uint64_t chunk) {
  std::byte* const buffer = staging_buffers(chunk)[static_cast<std::size_t>(rank_)];
  bool& is_committed = is_committed_[chunk % is_committed_.size()];
  if (!is_committed) transport::commit_memory({buffer, buffer_bytes_});
  is_committed = true;
  return buffer;
}

Rank Group::first_absent(std::uint64_t operation) const {
  Rank r = 0;
  while (r + 1 < ranks_ &&
         (r == rank_ || slot(operation, r).operation.load(std::memory_order_acquire) > operation))
    ++r;
  return r;
}

std::string Group::describe_calls(bool are_parts) {
  std::string lines;
  for (Rank r = 0; r < ranks_; ++r) {
    const RankStatus& status = of(r).status;
    const std::uint64_t called = status.called.load(std::memory_order_acquire);
    if (called == 0) {
      lines += fmt::format("\n  {}: has not called any operation", name(r));
      continue;
    }
    const bool ended =
        status.left.load(std::memory_order_acquire) >= status.entered.load(std::memory_order_acquire);
    const auto call = call_of(r, static_cast<std::uint32_t>(called - 1));
    lines += fmt::format("\n  {}: {} {} #{}{}", name(r), ended ? "completed" : "is in",
                         are_parts ? "this node's part" : "operation", called - 1,
                         call ? fmt::format(", {}", describe(*call)) : "");
  }
  return lines;
}

void Group::publish_call(std::uint32_t sequence, const transport::Signature& signature) {
  RankStatus& status = own().status;
  CallRecord& call = status.calls[sequence % status.calls.size()];
  // A seqlock: readers ignore the entry while `operation` is 0; see call_of().
  call.operation.store(0, std::memory_order_relaxed);
  std::atomic_thread_fence(std::memory_order_release);
  for (std::size_t i = 0; i < signature.words.size(); ++i)
    call.signature[i].store(signature.words[i], std::memory_order_relaxed);
  call.operation.store(std::uint64_t{sequence} + 1, std::memory_order_release);
  status.called.store(std::uint64_t{sequence} + 1, std::memory_order_release);
}

std::optional<transport::Signature> Group::call_of(Rank rank, std::uint32_t sequence) const {
  const RankStatus& status = of(rank).status;
  const CallRecord& call = status.calls[sequence % status.calls.size()];
  const std::uint64_t wanted = std::uint64_t{sequence} + 1;
  if (call.operation.load(std::memory_order_acquire) != wanted) return std::nullopt;
  transport::Signature signature;
  for (std::size_t i = 0; i < signature.words.size(); ++i)
    signature.words[i] = call.signature[i].load(std::memory_order_relaxed);
  // The rank may have overwritten the entry during the copy.
  std::atomic_thread_fence(std::memory_order_acquire);
  if (call.operation.load(std::memory_order_relaxed) != wanted) return std::nullopt;
  return signature;
}

void Group::report_failure(transport::ControlMessage::Kind kind, const std::string& text) noexcept {
  RankStatus& status = own().status;
  if (has_reported_.exchange(true)) return;
  text.copy(status.text.data(), status.text.size() - 1);
  status.failure.store(1 + static_cast<std::uint32_t>(kind), std::memory_order_release);
  // The program may now reuse its buffers. A rank that reads the new contents must also see the failure.
  std::atomic_thread_fence(std::memory_order_release);
  wake();
}

std::optional<transport::ControlMessage> Group::find_failure(std::uint32_t sequence,
                                                             const transport::Signature& signature) const {
  using Kind = transport::ControlMessage::Kind;
  for (Rank r = 0; r < ranks_; ++r) {
    const RankStatus& status = of(r).status;
    // Load order matters: a rank stores its error and its call count, and then sets `closed` with release
    // semantics. If we see `closed`, the loads below therefore return the final values.
    const bool has_closed = is_closed(r);
    if (const std::uint32_t failure = status.failure.load(std::memory_order_acquire); failure != 0) {
      return transport::ControlMessage{
          .kind = static_cast<Kind>(failure - 1),
          .from = r,
          .text = fmt::format("{}: {}", r == rank_ ? "an earlier operation failed" : name(r) + " reports",
                              status.text.data())};
    }
    if (has_closed && status.called.load(std::memory_order_acquire) <= sequence) {
      return transport::ControlMessage{
          .kind = Kind::peer_lost,
          .from = r,
          .text = fmt::format("{} destroyed its communicator before this operation", name(r))};
    }
    if (const auto call = call_of(r, sequence); call && *call != signature) {
      return transport::ControlMessage{
          .kind = Kind::mismatch,
          .from = r,
          .text = fmt::format("{} called {}; {}", name(r), difference(signature, *call), mismatch_advice)};
    }
  }
  return std::nullopt;
}

std::optional<std::string> Group::find_missing_rank(std::uint64_t stamp) const {
  for (Rank r = 0; r < ranks_; ++r) {
    const std::uint64_t closed = of(r).status.closed.load(std::memory_order_acquire);
    if (closed != 0 && closed - 1 < stamp)
      return fmt::format("{} destroyed its communicator before this operation", name(r));
  }
  // A process that exited after it completed the operation is no error.
  const auto rank = process_monitor_.ended_rank(
      [&](Rank r) { return of(r).status.left.load(std::memory_order_acquire) < stamp; });
  if (rank) return fmt::format("the process of {} has ended", name(*rank));
  return std::nullopt;
}

bool Group::is_closed(Rank rank) const {
  return of(rank).status.closed.load(std::memory_order_acquire) != 0;
}

void Group::close() {
  own().status.closed.store(next + 1, std::memory_order_release);
  wake();
}

}  // namespace tutti::collectives::shm
