#include "collectives/failure_detector.hpp"

#include <fmt/format.h>

#include <algorithm>

namespace tutti::collectives {

using transport::ControlMessage;

namespace {

/// Inquiries go to all ranks, so they are rare.
constexpr Seconds time_between_inquiries{2};

/// Time without progress after which the end of another process is reported as an error. Until then, messages
/// that it sent before its end may still arrive.
constexpr Seconds time_for_last_messages{0.1};

}  // namespace

ControlMessage::Kind failure_kind(const std::exception& error) {
  if (dynamic_cast<const MismatchError*>(&error) != nullptr) return ControlMessage::Kind::mismatch;
  if (dynamic_cast<const TimeoutError*>(&error) != nullptr) return ControlMessage::Kind::timeout;
  return ControlMessage::Kind::peer_lost;
}

void FailureDetector::throw_if_failed(const std::function<std::string()>& describe) const {
  if (failure_)
    shm::throw_failure(failure_->kind, fmt::format("{}; meanwhile {}", failure_->text, describe()));
}

void FailureDetector::receive_messages() {
  while (const auto notice = transport_.receive_control()) {
    if (notice->kind == ControlMessage::Kind::inquiry) {
      answer_inquiry(*notice);
    } else if (notice->kind == ControlMessage::Kind::closed) {
      closed_.emplace_back(notice->from, notice->sequence);
    } else if (!failure_) {
      failure_ = notice;
      failure_->text = fmt::format("{} reports: {}", transport_.describe(notice->from), notice->text);
    }
  }
}

/// Throws if a rank has destroyed its communicator before it started this operation, or if its process has
/// ended.
void FailureDetector::check_missing(std::uint32_t sequence, Seconds idle,
                                    const std::function<std::string()>& describe) {
  // Operation numbers wrap around, so they are compared by their signed difference.
  const auto closed = std::ranges::find_if(closed_, [&](const auto& entry) {
    const bool was_started = static_cast<std::int32_t>(sequence - entry.second) < 0;
    return !was_started;
  });
  const auto ended = transport_.ended_rank();
  if (closed == closed_.end() && (!ended || idle < time_for_last_messages)) return;
  // Other ranks end their communicators because of a process that has ended, so that one is the cause.
  const std::string what = ended ? fmt::format("the process of {} has ended", transport_.describe(*ended))
                                 : fmt::format("{} destroyed its communicator before this operation",
                                               transport_.describe(closed->first));
  fail(ControlMessage::Kind::peer_lost, sequence, fmt::format("{}; meanwhile {}", what, describe()));
}

std::string FailureDetector::silence_of(std::optional<Rank> peer) {
  try {
    receive_messages();
  } catch (const MismatchError&) {  // NOLINT(bugprone-empty-catch)
    // It is kept in failure_ for the collective that it concerns. Messages are independent of collectives.
  }
  const std::vector<Rank> ended = transport_.ended_ranks();
  std::string reason;
  for (Rank rank = 0; rank < transport_.size(); ++rank) {
    if (rank == transport_.rank() || rank != peer.value_or(rank)) continue;
    const bool has_ended = std::ranges::count(ended, rank) > 0;
    const bool has_closed = (node_ != nullptr && node_->is_closed(rank)) ||
                            std::ranges::count(closed_, rank, &std::pair<Rank, std::uint32_t>::first) > 0;
    if (!has_ended && (!has_closed || transport_.is_message_arriving(rank))) return {};
    reason = has_ended ? fmt::format("the process of {} has ended", transport_.describe(rank))
                       : fmt::format("{} has destroyed its communicator", transport_.describe(rank));
  }
  return reason;
}

void FailureDetector::announce_end() noexcept {
  transport_.broadcast_control({.kind = ControlMessage::Kind::closed, .sequence = calls_.next()});
}

void FailureDetector::check_operation(std::uint32_t sequence, Seconds idle, Seconds& next_inquiry,
                                      const std::function<std::string()>& describe) {
  receive_messages();
  throw_if_failed(describe);
  check_missing(sequence, idle, describe);
  const transport::Signature signature = calls_.at(sequence);
  if (node_ != nullptr) {
    if (const auto trouble = node_->find_failure(sequence, signature))
      fail(trouble->kind, sequence, fmt::format("{}; meanwhile {}", trouble->text, describe()));
  }
  if (idle < next_inquiry) return;
  transport_.broadcast_control(
      {.kind = ControlMessage::Kind::inquiry, .sequence = sequence, .signature = signature});
  next_inquiry = idle + time_between_inquiries;
}

/// Answers only if this rank called a different operation under that number. Then the asking rank would wait
/// forever.
void FailureDetector::answer_inquiry(const ControlMessage& inquiry) {
  if (!calls_.contains(inquiry.sequence)) return;
  const transport::Signature mine = calls_.at(inquiry.sequence);
  if (mine == inquiry.signature) return;
  fail(ControlMessage::Kind::mismatch, inquiry.sequence,
       fmt::format("{}: {} called {}; {}",
                   label_of(inquiry.sequence, mine, transport_.describe(transport_.rank())),
                   transport_.describe(inquiry.from), difference(mine, inquiry.signature), mismatch_advice));
}

void FailureDetector::fail(ControlMessage::Kind kind, std::uint32_t sequence, const std::string& text) {
  report_failure(kind, sequence, text);
  shm::throw_failure(kind, text);
}

void FailureDetector::report_failure(ControlMessage::Kind kind, std::uint32_t sequence,
                                     const std::string& text) noexcept {
  // The first failure is the cause; later ones are mostly its consequences.
  if (!failure_) failure_ = ControlMessage{.kind = kind, .from = transport_.rank(), .text = text};
  transport_.broadcast_control({.kind = kind, .sequence = sequence, .text = text});
  for (shm::Group* group : {node_, part_}) {
    if (group != nullptr) group->report_failure(kind, text);
  }
}

}  // namespace tutti::collectives
