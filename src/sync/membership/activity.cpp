#include "membership/activity.hpp"

#include <algorithm>
#include <tuple>
#include <utility>

#include "base/error.hpp"
#include "base/json.hpp"
#include "collectives/progress_monitor.hpp"

namespace tutti::membership {

std::string Activity::encode() const {
  return base::Json{{"phase", static_cast<int>(phase)},
                    {"phase time", phase_time.count()},
                    {"idle time", idle_time.count()},
                    {"timeout", timeout.count()},
                    {"ranks", ranks},
                    {"min ranks", min_ranks},
                    {"step", step},
                    {"planned steps", planned_steps},
                    {"step time", step_time.count()},
                    {"pace", pace},
                    {"last exchange", last_exchange},
                    {"exchanges", exchanges},
                    {"exchanges due", exchanges_due},
                    {"drops", drops},
                    {"transferred bytes", transferred_bytes},
                    {"transfer bytes", transfer_bytes},
                    {"is uploading", is_uploading}}
      .dump();
}

Activity Activity::decode(const std::string& encoded) {
  try {
    const base::Json fields = base::Json::parse(encoded);
    const auto phase = fields.at("phase").get<unsigned>();
    if (phase > static_cast<unsigned>(Phase::finishing)) throw base::Json::Error("unknown phase");
    return {.phase = static_cast<Phase>(phase),
            .phase_time = Seconds(fields.at("phase time").get<double>()),
            .idle_time = Seconds(fields.at("idle time").get<double>()),
            .timeout = Seconds(fields.at("timeout").get<double>()),
            .ranks = fields.at("ranks"),
            .min_ranks = fields.at("min ranks"),
            .step = fields.at("step"),
            .planned_steps = fields.at("planned steps"),
            .step_time = Seconds(fields.at("step time").get<double>()),
            .pace = fields.at("pace"),
            .last_exchange = fields.at("last exchange"),
            .exchanges = fields.at("exchanges"),
            .exchanges_due = fields.at("exchanges due"),
            .drops = fields.at("drops"),
            .transferred_bytes = fields.at("transferred bytes"),
            .transfer_bytes = fields.at("transfer bytes"),
            .is_uploading = fields.at("is uploading")};
  } catch (const base::Json::Error& error) {
    base::fail<InvalidArgument>("a worker has sent a status that this version of tutti cannot read: {}",
                                error.what());
  }
}

void SharedActivity::begin(Activity::Phase phase) {
  const std::scoped_lock lock(mutex_);
  activity_.phase = phase;
  activity_.transferred_bytes = activity_.transfer_bytes = 0;
  phase_began_ = base::SteadyClock().now();
}

void SharedActivity::set_monitor(std::shared_ptr<const collectives::ProgressMonitor> monitor) {
  const std::scoped_lock lock(mutex_);
  monitor_ = std::move(monitor);
}

Activity SharedActivity::read() const {
  const std::scoped_lock lock(mutex_);
  const Seconds now = base::SteadyClock().now();
  Activity found = activity_;
  found.phase_time = found.idle_time = now - phase_began_;
  if (!monitor_) return found;
  found.idle_time = std::clamp(now - monitor_->last_recorded_progress(), Seconds(0), found.phase_time);
  std::tie(found.transferred_bytes, found.transfer_bytes) = monitor_->last_transfer();
  return found;
}

}  // namespace tutti::membership
