#include "unit/sync/synchronizer/random/trainee.hpp"

#include <cmath>
#include <cstring>
#include <utility>

#include "workspace/workspace.hpp"

namespace tutti::random_runs {

Trainee::Trainee(const Trial& trial, const Data& data, const std::shared_ptr<fakes::FakeDevice>& gpu,
                 bool has_plain_loop)
    : trial_(trial),
      data_(data),
      stride_(trial.is_large ? 700 : 1),
      gradient_(trained_weights * stride_),
      host_(gradient_.size() + 2 * trained_weights + 1),
      gpu_(trial.is_on_gpu ? gpu : nullptr),
      own_gradient_on_host_(has_plain_loop ? gradient_.size() : 0),
      own_gradient_(own_gradient_on_host_) {
  if (!gpu_) return;
  if (has_plain_loop) {
    own_gradient_on_gpu_ = cuda::Memory(gpu_, cuda::Memory::Kind::device, own_gradient_.size_bytes());
    own_gradient_ = {reinterpret_cast<float*>(own_gradient_on_gpu_.data()), own_gradient_.size()};
  }
  stream_.emplace(gpu_);
  on_gpu_ = cuda::Memory(gpu_, cuda::Memory::Kind::device, host_.size() * sizeof(float));
  upload();
}

std::vector<Synchronizer::Tensor> Trainee::tensors() {
  constexpr std::size_t matrices = 12;  // so that up to four fragments have equal sizes
  const std::span memory(gpu_ ? reinterpret_cast<float*>(on_gpu_.data()) : host_.data(), host_.size());
  const DType type = trial_.is_bf16 ? DType::bf16 : DType::f32;
  const std::size_t count = gradient_.size() / matrices;
  std::vector<Synchronizer::Tensor> all;
  for (std::size_t i = 0; i < matrices; ++i)
    all.push_back(
        {.name = std::to_string(i),
         .values = {std::as_writable_bytes(memory).data() + i * count * size_of(type), count, type},
         .gradient = own_gradient_.empty() ? own_gradient_ : own_gradient_.subspan(i * count, count),
         .rows = 4,
         .compress = i != trial_.steps % (2 * matrices)});
  const std::span<float> moments = memory.subspan(gradient_.size(), 2 * trained_weights);
  all.push_back(
      {.name = "m", .values = moments.first(trained_weights), .role = Synchronizer::Role::momentum});
  all.push_back(
      {.name = "v", .values = moments.last(trained_weights), .role = Synchronizer::Role::second_moment});
  all.push_back({.name = "mean",
                 .values = memory.last(1),
                 .role = trial_.steps % 3 == 0 ? Synchronizer::Role::buffer : Synchronizer::Role::statistic});
  return all;
}

SyncOptions Trainee::options() const {
  SyncOptions options{.method = trial_.method, .steps = trial_.tells_steps ? trial_.steps : 0};
  options.reducer.codec = trial_.codec;
  options.reducer.op = trial_.sums ? Op::sum : Op::average;
  options.reducer.order = Order::levels;
  if (stream_) options.reducer.stream = stream_->get();
  return options;
}

std::optional<Synchronizer::Request> Trainee::next(Synchronizer& sync, std::uint64_t until) {
  if (has_data_) {
    const std::optional<Synchronizer::Request> request = next_with_data(sync, until);
    has_data_ = !request || !request->wants_gradient || request->step < data_.end;
    if (has_data_) return request;
  }
  return sync.next_without_data(until);
}

std::optional<Synchronizer::Request> Trainee::next_with_data(Synchronizer& sync, std::uint64_t until) {
  if (own_gradient_.empty() || !sync.traits().is_lockstep) return sync.next(until);
  if (std::exchange(is_in_step_, false)) {
    if (const auto update = sync.reduce()) return update;
  }
  const std::optional<Synchronizer::Request> step = sync.begin(until);
  is_in_step_ = step.has_value();
  return step;
}

std::span<float> Trainee::shared_gradient(Synchronizer& sync) {
  return own_gradient_.empty() ? sync.gradients() : own_gradient_;
}

void Trainee::answer(Synchronizer& sync, const Synchronizer::Request& request, Rank ranks) {
  download();
  if (request.wants_gradient) {
    std::memset(gradient_.data(), 0, gradient_.size() * sizeof(float));
    for (std::size_t i = 0; i < trained_weights; ++i)
      gradient_[i * stride_] =
          static_cast<float>(trial_.gradient(data_, request.step, i, static_cast<double>(weight(i))) /
                             (trial_.sums ? ranks : 1));
    // onebit would send a lone value in a block of zeros some 30 steps late, and bsp never catches up on
    // that.
    if (trial_.method == "bsp" && trial_.codec.starts_with("onebit") &&
        trial_.task == Trial::Task::constant) {
      for (std::size_t i = 0; i < gradient_.size(); ++i) gradient_[i] = gradient_[i - i % stride_];
    }
    copy(shared_gradient(sync).data(), gradient_);
    // The other gradients are left to reduce().
    for (std::size_t tensor = 0; tensor < request.step % 5 && !own_gradient_.empty(); ++tensor)
      sync.ready(11 - tensor);
    host_.back() = 0.99F * host_.back() + gradient_[stride_];
  } else {
    copy(gradient_.data(), shared_gradient(sync));
    update(request);
  }
  upload();
}

void Trainee::update(const Synchronizer::Request& request) {
  const double rate = trial_.rate(request.step) * static_cast<double>(request.rate_factor);
  const float first_bias = 1 - std::pow(0.5F, static_cast<float>(request.update));
  const float second_bias = 1 - std::pow(0.99F, static_cast<float>(request.update));
  for (std::size_t i = 0; i < trained_weights; ++i) {
    float direction = gradient_[i * stride_];
    if (trial_.task == Trial::Task::adam) {
      float& m = host_[gradient_.size() + i];
      float& v = host_[gradient_.size() + trained_weights + i];
      m += 0.5F * (direction - m);
      v += 0.01F * (direction * direction - v);
      direction = m / first_bias / (std::sqrt(v / second_bias) + 1e-8F);
    }
    set_weight(i, static_cast<double>(weight(i)) - rate * static_cast<double>(direction));
  }
}

Vector Trainee::model() {
  download();
  Vector values;
  for (std::size_t i = 0; i < trained_weights; ++i) values.push_back(static_cast<double>(weight(i)));
  values.push_back(static_cast<double>(host_.back()));
  return values;
}

Trainee::Checkpoint Trainee::checkpoint(const State& state) {
  download();
  return {host_, state.encode()};
}

void Trainee::forget() {
  std::ranges::fill(host_, 0.0F);
  upload();
}

void Trainee::resume(Synchronizer& sync, const Checkpoint& saved) {
  std::ranges::copy(saved.memory, host_.begin());
  upload();
  sync.restore(State::decode(saved.state));
}

float Trainee::weight(std::size_t index) const {
  if (!trial_.is_bf16) return host_[index * stride_];
  float value = 0;
  workspace::host().convert(
      {&value}, {reinterpret_cast<const bfloat16*>(host_.data()) + index * stride_, DType::bf16}, 1);
  return value;
}

void Trainee::set_weight(std::size_t index, double value) {
  const auto rounded = static_cast<float>(value);
  if (trial_.is_bf16)
    workspace::host().convert({reinterpret_cast<bfloat16*>(host_.data()) + index * stride_, DType::bf16},
                              {&rounded}, 1);
  else
    host_[index * stride_] = rounded;
}

void Trainee::copy(float* to, std::span<const float> from) {
  if (!stream_) return workspace::host().copy({to, from.size()}, from);
  gpu_->copy(to, from.data(), from.size_bytes(), stream_->get());
  gpu_->synchronize(stream_->get());
}

void Trainee::download() {
  if (gpu_) copy(host_.data(), {reinterpret_cast<float*>(on_gpu_.data()), host_.size()});
}

void Trainee::upload() {
  if (gpu_) copy(reinterpret_cast<float*>(on_gpu_.data()), host_);
}

}  // namespace tutti::random_runs
