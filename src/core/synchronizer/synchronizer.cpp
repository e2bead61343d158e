#include "tutti/synchronizer.hpp"

#include <utility>

#include "base/error.hpp"
#include "base/fork.hpp"
#include "synchronizer/driver.hpp"

namespace tutti {

class Synchronizer::Impl : public synchronizer::Driver {
 public:
  using Driver::Driver;
};

Synchronizer::Synchronizer(Communicator& communicator, std::vector<Tensor> tensors,
                           const SyncOptions& options)
    : impl_(std::make_unique<Impl>(communicator, tensors, options)) {}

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
  return impl_->usable("Synchronizer::next").next(until, true);
}

std::optional<Synchronizer::Request> Synchronizer::next_without_data(std::uint64_t until) {
  base::require(impl_->may_run_out(), "next_without_data() needs SyncOptions::uneven_data on all ranks");
  return impl_->usable("Synchronizer::next_without_data").next(until, false);
}

std::span<float> Synchronizer::gradient(std::size_t tensor) {
  return impl_->gradient(tensor);
}

std::span<float> Synchronizer::gradients() {
  return impl_->payload().gradients();
}

std::span<float> Synchronizer::totals() {
  return impl_->payload().totals();
}

void Synchronizer::ready(std::size_t tensor) {
  impl_->usable("Synchronizer::ready").ready(tensor);
}

void Synchronizer::set_batch_size(std::uint64_t own, std::uint64_t global) {
  impl_->set_batch_size(own, global);
}

void Synchronizer::set_learning_rate(float rate) {
  impl_->set_learning_rate(rate);
}

bool Synchronizer::is_late(double wait_seconds) {
  return impl_->usable("Synchronizer::is_late").is_late(wait_seconds);
}

void Synchronizer::request_stop() {
  impl_->usable("Synchronizer::request_stop").request_stop();
}

bool Synchronizer::is_stopped() const {
  return impl_->run().stopped;
}

std::uint64_t Synchronizer::step() const {
  return impl_->run().step;
}

bool Synchronizer::depends_on_time() const {
  return impl_->depends_on_time();
}

Synchronizer::Replicas Synchronizer::replicas() const {
  return impl_->run().replicas;
}

SyncStatistics Synchronizer::statistics() const {
  return impl_->statistics();
}

void Synchronizer::use_common_model() {
  impl_->usable("Synchronizer::use_common_model").use_common_model();
}

void Synchronizer::use_own_model() {
  impl_->use_own_model();
}

void Synchronizer::finish() {
  impl_->usable("Synchronizer::finish").finish();
}

SyncState Synchronizer::save(bool gathers_codec) {
  return impl_->save(gathers_codec);
}

void Synchronizer::restore(const SyncState& state) {
  impl_->usable("Synchronizer::restore").restore(state);
}

}  // namespace tutti
