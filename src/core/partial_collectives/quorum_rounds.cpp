#include "partial_collectives/quorum_rounds.hpp"

#include <algorithm>
#include <utility>

#include "base/error.hpp"
#include "base/host.hpp"
#include "partial_collectives/neighbor_exchange.hpp"
#include "simd/simd.hpp"

namespace tutti::partial_collectives {
namespace {

constexpr Seconds first_warning{60};
constexpr std::string_view usual_deadlock =
    "A rank that waits in a collective of the program takes no part in rounds: with this method, call "
    "collectives "
    "only after Synchronizer::next() has returned nothing, or in PyTorch after sync.batches() or inside "
    "sync.common_model()";

Communicator own_communicator(Communicator& world) {
  base::require(
      collectives::state_of(world).runtime().progress->has_thread(),
      "rounds that do not wait for slow ranks need a background progress thread, which this process does "
      "not have; see the line 'background progress' of tutti info");
  return collectives::split_internally(world, 0);
}

}  // namespace

QuorumRounds::QuorumRounds(Communicator& world, RoundsOptions options, const base::Clock& clock)
    : options_(std::move(options)),
      clock_(clock),
      world_(world),
      communicator_(own_communicator(world)),
      slot_(std::make_shared<ContributionSlot>(options_.count, clock)),
      buffer_(communicator_.allocate<float>(options_.count)),
      reports_(static_cast<std::size_t>(world.size())),
      settled_(options_.first - 1) {
  thread_ = std::thread([this] { serve(); });
}

QuorumRounds::~QuorumRounds() {
  {
    const std::scoped_lock lock(mutex_);
    leaves_ = true;
  }
  changed_.notify_all();
  if (!finished_) slot_->raise_flag(flag_leave);
  thread_.join();
}

bool QuorumRounds::ready() const {
  const std::scoped_lock lock(mutex_);
  return !ended_.empty() || error_;
}

bool QuorumRounds::await_members(std::uint64_t round, Seconds most) const {
  if (settled() >= round) return true;
  if (most == Seconds(0)) return false;
  std::unique_lock lock(mutex_);
  return changed_.wait_for(lock, most, [&] { return settled() >= round || error_; });
}

bool QuorumRounds::enough(Seconds most) const {
  if (enough_.load(std::memory_order_acquire)) return true;
  if (most == Seconds(0)) return false;
  std::unique_lock lock(mutex_);
  return changed_.wait_for(lock, most, [&] { return enough_.load() || error_; });
}

Round QuorumRounds::take() {
  const Seconds timeout = collectives::state_of(world_).timeout();
  std::unique_lock lock(mutex_);
  const auto there = [this] { return !ended_.empty() || error_; };
  const Seconds begin = clock_.now();
  for (Seconds warning = first_warning; !there(); warning *= 2) {
    const bool is_last_wait = timeout != Seconds(0) && timeout <= warning;
    if (changed_.wait_for(lock, (is_last_wait ? timeout : warning) - (clock_.now() - begin), there)) break;
    if (is_last_wait)
      base::fail<TimeoutError>(
          "round {} did not get enough ranks within {} s; if ranks are this slow, increase "
          "TUTTI_TIMEOUT. {}",
          settled() + 1, timeout.count(), usual_deadlock);
    collectives::log_of(communicator_)(base::Level::warning,
                                       "round {} has waited for enough ranks for {} s. {}", settled() + 1,
                                       warning.count(), usual_deadlock);
  }
  if (ended_.empty()) std::rethrow_exception(error_);
  Round round = std::move(ended_.front());
  ended_.pop_front();
  finished_ = round.last;
  lock.unlock();
  changed_.notify_all();
  return round;
}

void QuorumRounds::drain() {
  raise_flag(flag_done);
  while (!finished_) take();
}

void QuorumRounds::serve() {
  base::mark_library_thread();
  try {
    std::uint64_t number = options_.first;
    while (serve_round(number)) ++number;
  } catch (...) {
    {
      const std::scoped_lock lock(mutex_);
      error_ = std::current_exception();
    }
    changed_.notify_all();
  }
}

std::vector<std::uint64_t> QuorumRounds::made_so_far() const {
  std::vector<std::uint64_t> made;
  for (const RankReport& report : reports_) made.push_back(report.made);
  return made;
}

std::shared_ptr<RoundMembers> QuorumRounds::decide_members(std::uint64_t number) {
  RoundsOptions::Plan plan;
  if (communicator_.rank() == 0 && options_.plan) plan = options_.plan(number, contributions_, reports_);
  auto result = std::make_shared<RoundMembers>();
  const RoundMembersRequest request{.round = number,
                                    .stale = options_.stale,
                                    .limit = plan.limit,
                                    .exactly = plan.exactly.empty() ? nullptr : &plan.exactly,
                                    .slot = slot_,
                                    .enough = options_.enough,
                                    .made = made_so_far(),
                                    .result = result,
                                    .flags = late_flags_};
  Work(start_member_decision(collectives::state_of(communicator_), request, clock_)).wait();
  return result;
}

/// Carries out a round. Returns false if it was the last one.
bool QuorumRounds::serve_round(std::uint64_t number) {
  const std::shared_ptr<RoundMembers> decision = decide_members(number);
  if (decision->first_to_leave >= 0) {
    base::fail<PeerLostError>("rank {} has left in round {}, before all were complete; see its error message",
                              decision->first_to_leave, number);
  }
  Round round{.number = number, .members = decision->members, .reports = decision->reports};
  round.count = static_cast<Rank>(std::ranges::count(round.members, std::uint8_t{1}));
  round.mine = round.members[static_cast<std::size_t>(communicator_.rank())] != 0;
  {
    const std::scoped_lock lock(mutex_);
    settled_.store(number, std::memory_order_release);
    if ((decision->flags & (flag_enough | flag_stop)) != 0) enough_.store(true, std::memory_order_release);
  }
  changed_.notify_all();
  if (communicator_.rank() == 0) {
    reports_ = round.reports;
    // A slow rank may report after the members were decided. Its request to stop then counts in the next
    // round.
    for (const RankReport& report : reports_) late_flags_ |= report.flags & flag_stop;
  }
  contributions_ += static_cast<std::uint64_t>(round.count);
  add_up(round);
  const bool enough = options_.contributions > 0 && contributions_ >= options_.contributions;
  round.stopped = (decision->flags & flag_stop) != 0;
  round.last = enough || round.count == 0 || round.stopped;
  const bool last = round.last;
  publish(std::move(round));
  return !last;
}

void QuorumRounds::add_up(Round& round) {
  if (round.count == 0) {
    round.sum.assign(options_.count, 0.0F);
    return;
  }
  const std::span<float> values = buffer_.span();
  std::vector<float>& kept = options_.initial_contribution;
  if (round.mine)
    slot_->take(kept.empty() ? values : std::span(kept));
  else if (kept.empty())
    std::ranges::fill(values, 0.0F);
  if (options_.graph) return add_peers(round);
  if (!kept.empty()) std::ranges::copy(kept, values.begin());
  if (options_.reduce)
    options_.reduce(values);
  else
    communicator_.allreduce(values, Op::sum, {.name = "round"});
  round.sum.assign(values.begin(), values.end());
  round.parts = static_cast<std::size_t>(kept.empty() ? round.count : communicator_.size());
  if (kept.empty() || !is_done_.load()) return;
  std::ranges::copy(values, kept.begin());
  simd::divide(kept, round.parts);
}

void QuorumRounds::add_peers(Round& round) {
  sync::Peers peers = options_.graph(round.number);
  for (const Rank peer : peers.from) round.parts += round.members[static_cast<std::size_t>(peer)];
  const auto models = std::make_shared<NeighborModels>();
  models->mine.assign(buffer_.span().begin(), buffer_.span().end());
  Work(start_neighbor_exchange(collectives::state_of(communicator_), round.number, std::move(peers), models))
      .wait();
  round.sum.assign(options_.count, 0.0F);
  for (std::size_t i = 0; i < models->theirs.size(); ++i) round.sum[i % options_.count] += models->theirs[i];
}

void QuorumRounds::publish(Round round) {
  const std::uint64_t sent = communicator_.traffic().bytes;
  round.sent_bytes = sent - std::exchange(sent_bytes_, sent);
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this] { return ended_.size() < options_.max_queued || leaves_; });
  ended_.push_back(std::move(round));
  lock.unlock();
  changed_.notify_all();
}

}  // namespace tutti::partial_collectives
