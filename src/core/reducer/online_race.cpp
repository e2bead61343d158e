#include "reducer/online_race.hpp"

#include <algorithm>
#include <bit>
#include <cmath>

#include "base/error.hpp"
#include "base/median.hpp"

namespace tutti::reducer {
namespace {

/// Contenders that are this many times slower than the best after a round are removed.
constexpr double tolerance[OnlineRace::rounds] = {1.25, 1.10, 1.0};
/// Contenders within this factor of the best count as equally fast.
constexpr double equally_fast = 1.02;
/// The first trial of a contender ends early if it is this many times slower than another contender.
constexpr double far_slower = 1.5;
/// Duration of a trial in the first round, in seconds. Later trials take twice as long.
constexpr double trial_seconds = 0.2;
/// Relative difference from the usual duration of steps that counts as a change.
constexpr double max_drift = 0.2;

}  // namespace

OnlineRace::OnlineRace(std::vector<Contender> contenders, std::optional<std::size_t> incumbent,
                       std::size_t patience)
    : contenders_(std::move(contenders)),
      incumbent_(incumbent),
      patience_(patience),
      seconds_(contenders_.size()) {
  base::require(!contenders_.empty() && contenders_.size() <= max_contenders,
                "cannot choose among {} contenders: expected 1 to {}", contenders_.size(), max_contenders);
  survivors_ =
      contenders_.size() == max_contenders ? ~std::uint64_t{0} : (std::uint64_t{1} << contenders_.size()) - 1;
  racing_ = contenders_.size() > 1;
  if (racing_) start_round();
}

void OnlineRace::start_round() {
  pending_trials_.clear();
  for (std::size_t contender = 0; contender < contenders_.size(); ++contender) {
    if (competes(contender)) pending_trials_.push_back(contender);
  }
  // The order alternates, so that slow changes of the machine affect all contenders equally.
  if (round_ % 2 == 0) std::ranges::reverse(pending_trials_);
  next_trial();
}

void OnlineRace::next_trial() {
  current_ = pending_trials_.back();
  step_in_trial_ = 0;
  if (round_ == 0) trial_steps_ = 0;
}

bool OnlineRace::is_trial_length_open() const {
  return racing_ && trial_steps_ == 0;
}

std::uint64_t OnlineRace::trial_steps_for(double seconds) const {
  const double wanted = (is_trial_length_open() ? 1 : 2) * trial_seconds / std::max(seconds, 1e-6);
  const auto max_steps = static_cast<double>(is_trial_length_open() ? max_trial_steps / 2 : max_trial_steps);
  return static_cast<std::uint64_t>(std::clamp(wanted, static_cast<double>(min_trial_steps), max_steps));
}

bool OnlineRace::end_trial() {
  pending_trials_.pop_back();
  if (pending_trials_.empty()) return true;
  next_trial();
  return false;
}

bool OnlineRace::record_step(double seconds) {
  if (!racing_) {
    recent_steps_.push_back(seconds);
    return recent_steps_.size() >= window_;
  }
  // A trial's first step includes the cost of switching.
  if (step_in_trial_ > 0) seconds_[current_].push_back(seconds);
  ++step_in_trial_;
  if (is_trial_length_open()) return step_in_trial_ + 1 >= min_trial_steps;
  return step_in_trial_ >= trial_steps_ && end_trial();
}

std::optional<double> OnlineRace::measured(std::size_t contender) const {
  if (seconds_.at(contender).empty()) return {};
  return base::median(seconds_[contender]);
}

std::size_t OnlineRace::best() const {
  std::size_t best = contenders_.size();
  for (std::size_t contender = 0; contender < contenders_.size(); ++contender) {
    if (!competes(contender) || !measured(contender)) continue;
    const bool is_first = best == contenders_.size();
    if (is_first || *measured(contender) < *measured(best)) best = contender;
  }
  return best;
}

std::size_t OnlineRace::pick() const {
  const double limit = equally_fast * *measured(best());
  std::size_t picked = best();
  for (std::size_t contender = 0; contender < contenders_.size(); ++contender) {
    if (competes(contender) && *measured(contender) <= limit &&
        contenders_[contender].error < contenders_[picked].error)
      picked = contender;
  }
  const bool stays = incumbent_ && competes(*incumbent_) && *measured(*incumbent_) <= limit &&
                     contenders_[*incumbent_].error <= contenders_[picked].error;
  return stays ? *incumbent_ : picked;
}

std::uint64_t OnlineRace::window_for(double seconds) const {
  return static_cast<std::uint64_t>(std::clamp(2.0 / std::max(seconds, 1e-6), 8.0, 64.0));
}

OnlineRace::Decision OnlineRace::decide() const {
  if (!racing_) {
    const bool has_drifted =
        usual_seconds_ && std::abs(base::median(recent_steps_) / *usual_seconds_ - 1) > max_drift;
    return {.survivors = survivors_,
            .remeasure = has_drifted && changed_checks_ + 1 >= patience_ ? 1U : 0U,
            .window = window_};
  }
  if (is_trial_length_open()) {
    const bool hopeless = *measured(current_) > far_slower * *measured(best());
    return {.trial_steps = hopeless ? min_trial_steps : trial_steps_for(*measured(current_)),
            .survivors = survivors_,
            .window = window_};
  }
  Decision decision{.trial_steps = trial_steps_for(*measured(best()))};
  const double limit = tolerance[round_] * *measured(best());
  for (std::size_t contender = 0; contender < contenders_.size(); ++contender) {
    if (competes(contender) && *measured(contender) <= limit)
      decision.survivors |= std::uint64_t{1} << contender;
  }
  if (round_ + 1 == rounds)
    decision.survivors = std::uint64_t{1} << pick();
  else if (std::has_single_bit(decision.survivors))
    decision.survivors = std::uint64_t{1} << best();
  decision.window = window_for(*measured(best()));
  return decision;
}

void OnlineRace::apply(const Decision& decision) {
  const bool sets_only_trial_length = is_trial_length_open();
  window_ = std::max<std::uint64_t>(1, decision.window);
  if (!racing_) {
    const double now = base::median(recent_steps_);
    recent_steps_.clear();
    if (!usual_seconds_) usual_seconds_ = now;
    changed_checks_ = std::abs(now / *usual_seconds_ - 1) > max_drift ? changed_checks_ + 1 : 0;
    return;
  }
  trial_steps_ = std::max<std::uint64_t>(min_trial_steps, decision.trial_steps);
  if (sets_only_trial_length) return;
  survivors_ = decision.survivors;
  ++round_;
  if (std::has_single_bit(survivors_)) {
    racing_ = false;
    current_ = static_cast<std::size_t>(std::countr_zero(survivors_));
    // The competition changed nothing, so wait longer before the next one.
    if (incumbent_ && *incumbent_ == current_) patience_ = std::min<std::size_t>(2 * patience_, 64);
    return;
  }
  start_round();
}

}  // namespace tutti::reducer
