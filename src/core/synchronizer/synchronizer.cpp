#include "tutti/synchronizer.hpp"

#include <optional>
#include <utility>

#include "base/error.hpp"
#include "base/fork.hpp"
#include "synchronizer/driver.hpp"
#include "synchronizer/elastic/elastic.hpp"
#include "synchronizer/elastic/site.hpp"
#include "synchronizer/payload.hpp"

namespace tutti {

using synchronizer::Driver;
using synchronizer::Elastic;
using synchronizer::Site;

class Synchronizer::Impl {
 public:
  Impl(Communicator& communicator, const std::vector<Tensor>& tensors, const SyncOptions& options)
      : fixed_(std::in_place, communicator, tensors, options, false) {}

  Impl(Membership& members, std::vector<Tensor> tensors, const SyncOptions& options)
      : elastic_(std::in_place, members, std::move(tensors), options) {}

  Impl(Membership& members, Communicator& site, std::vector<Tensor> tensors, const SyncOptions& options)
      : site_(std::in_place, members, site, std::move(tensors), options) {}

  const base::OwningProcess& process() const { return process_; }

  Driver& driver() { return site_ ? site_->driver() : elastic_ ? elastic_->driver() : *fixed_; }

  /// Null unless a site is the member. Its ranks other than the first have no Driver that takes part in the
  /// run.
  Site* site() { return site_ ? &*site_ : nullptr; }

  synchronizer::Payload payload() { return site_ ? site_->payload() : driver().payload(); }

  /// Returns call(site), call(elastic) or call(driver), for the functions that a membership changes.
  template <class Call>
  auto visit(const Call& call) {
    return site_ ? call(*site_) : elastic_ ? call(*elastic_) : call(*fixed_);
  }

  void leave() {
    base::require(!fixed_,
                  "leave() needs a Membership, since a fixed job cannot go on without a rank; call "
                  "request_stop() instead");
    process_.require_owner("Synchronizer::leave");
    site_ ? site_->leave() : elastic_->leave();
  }

  /// Whether set_batch_size() was called before the first next(); empty before either.
  std::optional<bool> began_with_batch_size;

 private:
  base::OwningProcess process_;
  std::optional<Driver> fixed_;  ///< one of the three is set
  std::optional<Elastic> elastic_;
  std::optional<Site> site_;
};

Synchronizer::Synchronizer(Communicator& communicator, std::vector<Tensor> tensors,
                           const SyncOptions& options)
    : impl_(std::make_unique<Impl>(communicator, tensors, options)) {}

Synchronizer::Synchronizer(Membership& members, std::vector<Tensor> tensors, const SyncOptions& options)
    : impl_(std::make_unique<Impl>(members, std::move(tensors), options)) {}

Synchronizer::Synchronizer(Membership& members, Communicator& site, std::vector<Tensor> tensors,
                           const SyncOptions& options)
    : impl_(site.size() == 1 ? std::make_unique<Impl>(members, std::move(tensors), options)
                             : std::make_unique<Impl>(members, site, std::move(tensors), options)) {}

Synchronizer::Synchronizer(Synchronizer&&) noexcept = default;

Synchronizer& Synchronizer::operator=(Synchronizer&& other) noexcept {
  Synchronizer moved(std::move(other));
  std::swap(impl_, moved.impl_);
  return *this;
}

Synchronizer::~Synchronizer() {
  if (impl_ && impl_->process().is_inherited()) base::leak(impl_);
}

std::optional<Synchronizer::Request> Synchronizer::next(std::uint64_t until) {
  impl_->began_with_batch_size = impl_->began_with_batch_size.value_or(false);
  return impl_->visit([&](auto& self) { return self.usable("Synchronizer::next").next(until, true); });
}

std::optional<Synchronizer::Request> Synchronizer::next_without_data(std::uint64_t until) {
  base::require(impl_->driver().may_run_out(),
                "next_without_data() needs SyncOptions::uneven_data on all ranks");
  return impl_->visit(
      [&](auto& self) { return self.usable("Synchronizer::next_without_data").next(until, false); });
}

std::span<float> Synchronizer::gradient(std::size_t tensor) {
  return impl_->site() ? impl_->site()->gradient(tensor) : impl_->driver().gradient(tensor);
}

std::span<float> Synchronizer::gradients() {
  return impl_->payload().gradients();
}

std::span<float> Synchronizer::totals() {
  return impl_->payload().totals();
}

void Synchronizer::ready(std::size_t tensor) {
  impl_->visit([&](auto& self) { self.usable("Synchronizer::ready").ready(tensor); });
}

void Synchronizer::average_in_replica() {
  impl_->driver().usable("Synchronizer::average_in_replica").average_in_replica();
}

void Synchronizer::set_batch_size(std::uint64_t own, std::uint64_t global) {
  const bool is_early = impl_->began_with_batch_size.value_or(true);
  base::require(global > 0 || is_early,
                "invalid batch size: a global size of 0 needs a membership, and a first call of "
                "set_batch_size() before the first next(), where the members compare their batches");
  impl_->began_with_batch_size = is_early;
  impl_->visit([&](auto& self) { self.set_batch_size(own, global); });
}

void Synchronizer::set_learning_rate(float rate) {
  impl_->driver().set_learning_rate(rate);
}

void Synchronizer::enable_pace() {
  impl_->driver().enable_pace();
}

bool Synchronizer::is_late(double wait_seconds) {
  if (impl_->site()) return false;  // no method of an elastic run gives up a gradient
  impl_->visit([&](auto& self) { self.usable("Synchronizer::is_late"); });
  return impl_->driver().is_late(wait_seconds);
}

void Synchronizer::request_stop() {
  impl_->visit([&](auto& self) { self.usable("Synchronizer::request_stop").request_stop(); });
}

bool Synchronizer::is_stopped() const {
  return impl_->visit([&](auto& self) { return self.is_stopped(); });
}

std::uint64_t Synchronizer::step() const {
  return impl_->site() ? impl_->site()->step() : impl_->driver().run().step;
}

bool Synchronizer::depends_on_time() const {
  return impl_->driver().depends_on_time();
}

SyncTraits Synchronizer::traits() const {
  const Driver& driver = impl_->driver();
  SyncTraits traits{.is_bulk_synchronous = methods::is_bsp(driver.phases()),
                    .is_lockstep = driver.is_lockstep(),
                    .skips_steps = std::ranges::any_of(driver.phases(), &methods::Phase::skips_steps),
                    .has_phases = driver.phases().size() > 1};
  const bool has_codec = !driver.run().options.reducer.codec.empty();
  for (const methods::Phase& phase : driver.phases()) {
    const auto* const lockstep = std::get_if<methods::LockstepPolicy>(&phase.policy);
    traits.remembers_model |= lockstep == nullptr || lockstep->exchanges ||
                              lockstep->global_model.arrays() > 0 || lockstep->sends_deltas(has_codec);
    const bool is_planned = methods::has<methods::PlanningPolicy>(phase);
    traits.averages_parameters |=
        is_planned || !phase.adds_gradients() || methods::has<methods::RegistryPolicy>(phase);
    traits.has_outer_momentum |= is_planned || (lockstep != nullptr && lockstep->global_model.has_momentum());
    traits.depends_on_gradients |= lockstep != nullptr && lockstep->vote;
    traits.changes_momentum |= phase.momentum != methods::MomentumPolicy::keep ||
                               (lockstep != nullptr && lockstep->momentum != methods::MomentumPolicy::keep);
  }
  return traits;
}

Synchronizer::Replicas Synchronizer::replicas() const {
  // All ranks of a site must get the same answer, and only its first knows the other members.
  return impl_->site() ? Replicas::parameters_differ : impl_->driver().run().replicas;
}

SyncStatistics Synchronizer::statistics() const {
  return impl_->visit([&](auto& self) { return self.statistics(); });
}

void Synchronizer::use_averaged_model() {
  impl_->driver().usable("Synchronizer::use_averaged_model").use_averaged_model();
}

void Synchronizer::use_own_model() {
  impl_->driver().use_own_model();
}

void Synchronizer::finish() {
  impl_->visit([&](auto& self) { self.usable("Synchronizer::finish").finish(); });
}

void Synchronizer::leave() {
  impl_->leave();
}

State Synchronizer::save(bool gathers_codec) {
  return impl_->site() ? impl_->site()->save() : impl_->driver().save(gathers_codec);
}

void Synchronizer::restore(const State& state) {
  impl_->visit([&](auto& self) { self.usable("Synchronizer::restore").restore(state); });
}

}  // namespace tutti
