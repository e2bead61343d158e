#include "collectives/progress_monitor.hpp"

#include <algorithm>

#include "collectives/call.hpp"
#include "collectives/failure_detector.hpp"

namespace tutti::collectives {

Seconds ProgressMonitor::last_own_progress(Seconds now) const {
  if (has_advanced_) return now;
  return std::max({last_advance_.load(), last_work_.load(), last_presumption_.load()});
}

Seconds ProgressMonitor::last_progress(Seconds now) const {
  return std::max(last_own_progress(now), last_heartbeat_.load());
}

Seconds ProgressMonitor::last_recorded_progress() const {
  return std::max(
      {last_advance_.load(), last_work_.load(), last_presumption_.load(), last_heartbeat_.load()});
}

bool ProgressMonitor::is_update_due(Seconds now) const {
  constexpr Seconds longest_interval{2};
  constexpr double updates_per_timeout = 32;  // more than the hops of any heartbeat
  const Seconds elapsed = now - last_update_.load();
  const Seconds limit = timeout();
  return elapsed >= longest_interval || (limit > Seconds(0) && elapsed * updates_per_timeout >= limit);
}

std::string ProgressMonitor::update(Seconds now) {
  const bool has_worked = last_work_.load() > last_update_.exchange(now);
  std::uint64_t arriving = 0;
  for (const FailureDetector* detector : detectors_) arriving += detector->transport().arriving_bytes();
  if (std::exchange(arriving_bytes_, arriving) != arriving || has_advanced_) {
    last_advance_ = now;
    has_advanced_ = false;
  }
  if (carrier_ != nullptr) exchange_heartbeats(now);
  return report_transfer(now, std::exchange(is_awaited_, false) && !has_worked);
}

void ProgressMonitor::exchange_heartbeats(Seconds now) {
  const std::uint32_t known = heartbeat_number_;
  for (const Heartbeat& heartbeat : carrier_->take_heartbeats()) {
    // A rank in a long step may not know the newest number, but its own progress is always news.
    heartbeat_number_ = std::max({heartbeat_number_, heartbeat.number, heartbeat.is_relayed ? 0 : known + 1});
  }
  if (heartbeat_number_ != known) last_heartbeat_ = now;
  const Seconds own = last_own_progress(now);
  const bool has_own_news = std::exchange(announced_progress_, own) != own;
  if (has_own_news) ++heartbeat_number_;
  if (heartbeat_number_ != known && timeout() > Seconds(0))
    carrier_->send_heartbeat({.number = heartbeat_number_, .is_relayed = !has_own_news});
}

void ProgressMonitor::presume_progress(Seconds duration, Seconds now) {
  if (now < last_advance_.load() + duration) last_presumption_ = now;
}

void ProgressMonitor::remove(FailureDetector& detector) {
  std::erase(detectors_, &detector);
  if (carrier_ == &detector) carrier_ = nullptr;
}

bool ProgressMonitor::count_call(std::uint64_t bytes, std::string_view& name) {
  if (const char* const declared = expected_name_) name = declared;
  const std::uint64_t expected = expected_bytes_;
  const std::uint64_t rest = expected - std::min(expected, bytes);
  expected_bytes_ = rest;
  return still_expected_.exchange(rest) == expected && expected > 0;
}

void ProgressMonitor::begin_call(const Operation& operation, std::uint64_t bytes, std::string_view name,
                                 bool continues_transfer, Seconds now) {
  // Between the calls of a declared transfer, no call may be open.
  if (open_calls_.empty() && !continues_transfer) transfer_ = {std::string(name), base::TransferReport(now)};
  open_calls_.push_back({&operation, bytes});
}

void ProgressMonitor::end_call(const Operation* operation) {
  const auto call = std::ranges::find(open_calls_, operation, &OpenCall::operation);
  if (call == open_calls_.end()) return;
  transfer_.completed_bytes += call->bytes;
  open_calls_.erase(call);
  if (open_calls_.empty() && still_expected_ == 0) transfer_bytes_.store(0, std::memory_order_relaxed);
}

std::string ProgressMonitor::report_transfer(Seconds now, bool has_waited) {
  if (open_calls_.empty()) {
    transfer_bytes_ = 0;
    return {};
  }
  auto done = static_cast<double>(transfer_.completed_bytes);
  double total = done + static_cast<double>(expected_bytes_);
  for (const auto& [operation, bytes] : open_calls_) {
    done += operation->fraction_done() * static_cast<double>(bytes);
    total += static_cast<double>(bytes);
  }
  transfer_fraction_ = done / total;
  transfer_bytes_ = total;
  // A transfer that stands still waits for a late rank, which has a warning of its own.
  const bool stands_still = now - last_own_progress(now) > base::TransferReport::default_delay / 2;
  if (!has_waited || stands_still) transfer_.report = base::TransferReport(now, done);
  return transfer_.report.is_due(now) ? transfer_.report.next_line(now, transfer_.name, done, total) : "";
}

}  // namespace tutti::collectives
