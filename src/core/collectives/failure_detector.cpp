#include "collectives/failure_detector.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <sstream>

namespace tutti::collectives {

using transport::ControlMessage;

namespace {

/// The first inquiries of a wait come sooner, so that a short timeout can name the cause, too.
constexpr Seconds time_between_inquiries{2};

/// Time for which an inquiry shows that its sender is waiting.
constexpr Seconds inquiry_lifetime = 5 * time_between_inquiries;

/// Time after which a rank that has not answered counts as absent.
constexpr Seconds time_to_answer{0.4};

/// Time without progress after which the end of another process is reported as an error. Until then, messages
/// that it sent before its end may still arrive.
constexpr Seconds time_for_last_messages{0.1};

constexpr std::size_t max_unread_messages = 1000;

}  // namespace

ControlMessage::Kind failure_kind(const std::exception& error) {
  if (dynamic_cast<const MismatchError*>(&error) != nullptr) return ControlMessage::Kind::mismatch;
  if (dynamic_cast<const TimeoutError*>(&error) != nullptr) return ControlMessage::Kind::timeout;
  return ControlMessage::Kind::peer_lost;
}

void throw_failure(ControlMessage::Kind kind, const std::string& text) {
  switch (kind) {
    case ControlMessage::Kind::mismatch: throw NamedFailure<MismatchError>(text);
    case ControlMessage::Kind::timeout: throw NamedFailure<TimeoutError>(text);
    case ControlMessage::Kind::peer_lost:
    case ControlMessage::Kind::inquiry:
    case ControlMessage::Kind::answer:
    case ControlMessage::Kind::heartbeat:
    case ControlMessage::Kind::closed: break;
  }
  throw NamedFailure<PeerLostError>(text);
}

void FailureDetector::link(FailureDetector& other) {
  linked_.push_back(&other);
  other.linked_.push_back(this);
}

void FailureDetector::unlink() noexcept {
  for (FailureDetector* other : std::exchange(linked_, {})) std::erase(other->linked_, this);
}

void FailureDetector::throw_if_failed(const std::function<std::string()>& describe) const {
  if (failure_) throw_failure(failure_->kind, fmt::format("{}; meanwhile {}", failure_->text, describe()));
}

void FailureDetector::send_heartbeat(Heartbeat heartbeat) noexcept {
  for (Rank distance = 1; distance < transport_.size(); distance *= 2) {
    transport_.send_control({.kind = ControlMessage::Kind::heartbeat,
                             .sequence = heartbeat.number,
                             .text = heartbeat.is_relayed ? "relayed" : "",
                             .to = (transport_.rank() + distance) % transport_.size()});
  }
}

std::vector<Heartbeat> FailureDetector::take_heartbeats() {
  fetch_messages();
  // A rank that waits in the shared memory of a linked part never calls check_operation(), so this is its
  // check.
  try {
    if (!linked_.empty()) receive_messages();
  } catch (const MismatchError&) {  // NOLINT(bugprone-empty-catch): it is kept in failure_
  }
  std::vector<Heartbeat> all;
  for (const auto& [sender, heartbeat] : std::exchange(heartbeats_, {})) all.push_back(heartbeat);
  return all;
}

void FailureDetector::fetch_messages() {
  while (auto message = transport_.receive_control()) {
    if (message->kind == ControlMessage::Kind::heartbeat) {
      heartbeats_[message->from] = {.number = message->sequence, .is_relayed = !message->text.empty()};
      continue;
    }
    // The slowest rank never waits, so its unread inquiries would pile up.
    if (unread_.size() >= max_unread_messages)
      std::erase_if(unread_, [](const auto& old) { return old.kind == ControlMessage::Kind::inquiry; });
    unread_.push_back(std::move(*message));
  }
}

void FailureDetector::receive_messages() {
  fetch_messages();
  while (!unread_.empty()) {
    const ControlMessage message = std::move(unread_.front());
    unread_.pop_front();
    if (message.kind == ControlMessage::Kind::inquiry) {
      note_absence(message);
      note_waiting_rank(message);
      answer_inquiry(message);
    } else if (message.kind == ControlMessage::Kind::answer) {
      note_absence(message);
    } else if (message.kind == ControlMessage::Kind::closed) {
      closed_.emplace_back(message.from, message.sequence);
      const ControlMessage failure{.kind = message.cause, .text = message.text};
      if (!failure.text.empty() && failure.is_failure()) note_failure(failure);
    } else {
      note_failure({.kind = message.kind,
                    .text = fmt::format("{} reports: {}", transport_.describe(message.from), message.text)});
    }
  }
}

void FailureDetector::note_failure(const ControlMessage& failure) noexcept {
  // The first failure is the cause; later ones are mostly its consequences.
  if (failure_) return;
  failure_ = failure;
  if (board_ != nullptr) board_->report_failure(failure.kind, failure.text);
  for (FailureBoard* board : node_boards_) board->report_failure(failure.kind, failure.text);
  for (FailureDetector* other : linked_) {
    if (!other->has_failed()) other->report_failure(failure.kind, 0, failure.text);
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
  const bool loss_is_final = lost_ && idle >= time_for_last_messages;
  if (closed == closed_.end() && !loss_is_final) return;
  // Other ranks end their communicators because of a process that has ended, so that one is the cause. Its
  // end may have arrived together with their messages.
  if (!lost_) lost_ = transport_.lost_rank();
  const std::string what = lost_ ? transport_.describe_loss(*lost_)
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
  const std::vector<Rank> ended = transport_.lost_ranks();
  std::string reason;
  for (Rank rank = 0; rank < transport_.size(); ++rank) {
    if (rank == transport_.rank() || rank != peer.value_or(rank)) continue;
    const bool has_ended = std::ranges::count(ended, rank) > 0;
    const bool has_closed = (board_ != nullptr && board_->is_closed(rank)) ||
                            std::ranges::count(closed_, rank, &std::pair<Rank, std::uint32_t>::first) > 0 ||
                            (!has_ended && transport_.has_left(rank));
    const bool is_silent = has_ended || (has_closed && !transport_.is_message_arriving(rank));
    if (!is_silent) return {};
    reason = has_ended ? transport_.describe_loss(rank)
                       : fmt::format("{} has destroyed its communicator", transport_.describe(rank));
  }
  return reason;
}

void FailureDetector::announce_end() noexcept {
  ControlMessage closed{.kind = ControlMessage::Kind::closed, .sequence = calls_.next()};
  if (failure_) {
    closed.cause = failure_->kind;
    closed.text = failure_->text;
  }
  transport_.send_control(closed);
}

void FailureDetector::check_operation(std::uint32_t sequence, Seconds idle, Seconds& next_inquiry,
                                      const std::function<std::string()>& describe) {
  if (idle > Seconds(0)) waiting_since_ = clock_.now() - idle;
  const bool knew_absence = knows_absence();
  // This is read before the messages: a rank that exited because of a failure has sent the reason before.
  lost_ = transport_.lost_rank();
  receive_messages();
  for (FailureDetector* other : linked_) other->receive_messages();
  throw_if_failed(describe);
  const auto posted = board_ != nullptr ? board_->find_failure(sequence, calls_.at(sequence)) : std::nullopt;
  // A timeout or a mismatch explains why a rank is missing.
  if (!posted || posted->kind == ControlMessage::Kind::peer_lost) check_missing(sequence, idle, describe);
  if (posted) fail(posted->kind, sequence, fmt::format("{}; meanwhile {}", posted->text, describe()));
  // News of an absent rank is passed on at once, since all ranks reach their timeouts at about the same
  // time.
  const bool has_news = !knew_absence && knows_absence() && idle >= first_inquiry;
  if (idle < next_inquiry && !has_news) return;
  inquire(sequence);
  next_inquiry = idle + std::min(2.5 * idle, time_between_inquiries);
}

void FailureDetector::inquire(std::uint32_t sequence) {
  const Seconds now = clock_.now();
  std::erase_if(unanswered_, [this](const auto& entry) { return entry.second < waiting_since_; });
  for (const auto& [rank, asked] : unanswered_) {
    if (now - asked > time_to_answer) absence_ = {rank, now};
  }
  for (Rank distance = 1; distance < transport_.size(); distance *= 2) {
    const Rank neighbor = (transport_.rank() + distance) % transport_.size();
    unanswered_.emplace(neighbor, now);
    transport_.send_control({.kind = ControlMessage::Kind::inquiry,
                             .sequence = sequence,
                             .signature = calls_.at(sequence),
                             .text = encode_absence(),
                             .to = neighbor});
  }
}

/// The clocks of hosts differ, so a finding travels with its age in seconds.
std::string FailureDetector::encode_absence() const {
  return knows_absence()
             ? fmt::format("{} {:.3f}", absence_->rank, (clock_.now() - absence_->observed).count())
             : "";
}

/// Notes that the sender of an inquiry or answer is present, and what it knows about an absent rank.
void FailureDetector::note_absence(const ControlMessage& message) {
  unanswered_.erase(message.from);
  if (absence_ && absence_->rank == message.from) absence_.reset();
  Rank rank = 0;
  double age = 0;
  if (!(std::istringstream(message.text) >> rank >> age)) return;
  if (rank < 0 || rank >= transport_.size() || rank == transport_.rank()) return;
  const Seconds observed = clock_.now() - Seconds(age);
  if (!absence_ || observed > absence_->observed) absence_ = {rank, observed};
}

std::string FailureDetector::describe_absent() const {
  if (!knows_absence() || failure_ || lost_) return "";
  return fmt::format(
      "; the cause is probably {}, which has not responded: it is stopped, cut off, or busy outside "
      "the calls of this communicator",
      transport_.describe(absence_->rank));
}

void FailureDetector::note_waiting_rank(const ControlMessage& inquiry) {
  const Seconds now = clock_.now();
  std::erase_if(lower_inquiries_, [now](const auto& entry) { return now - entry.second > inquiry_lifetime; });
  if (inquiry.from < transport_.rank()) lower_inquiries_[inquiry.sequence] = now;
}

bool FailureDetector::lower_rank_waits_in(std::uint32_t sequence) const {
  const auto found = lower_inquiries_.find(sequence);
  return found != lower_inquiries_.end() && clock_.now() - found->second <= inquiry_lifetime;
}

/// If this rank called a different operation under that number, the asking rank would wait forever.
void FailureDetector::answer_inquiry(const ControlMessage& inquiry) {
  transport_.send_control(
      {.kind = ControlMessage::Kind::answer, .text = encode_absence(), .to = inquiry.from});
  if (!calls_.contains(inquiry.sequence)) return;
  const transport::Signature own = calls_.at(inquiry.sequence);
  const bool was_overwritten = !calls_.contains(inquiry.sequence);
  if (was_overwritten || own == inquiry.signature) return;
  fail(ControlMessage::Kind::mismatch, inquiry.sequence,
       fmt::format("{}: {} called {}; {}",
                   label_of(inquiry.sequence, own, transport_.describe(transport_.rank())),
                   transport_.describe(inquiry.from), difference(own, inquiry.signature), mismatch_advice));
}

void FailureDetector::fail(ControlMessage::Kind kind, std::uint32_t sequence, const std::string& text) {
  report_failure(kind, sequence, text);
  throw_failure(kind, text);
}

void FailureDetector::report_failure(ControlMessage::Kind kind, std::uint32_t sequence,
                                     const std::string& text) noexcept {
  const ControlMessage failure{.kind = kind, .sequence = sequence, .text = text};
  note_failure(failure);
  transport_.send_control(failure);
}

}  // namespace tutti::collectives
