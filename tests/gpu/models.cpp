#include <algorithm>
#include <cmath>
#include <span>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "gpu/selftest.hpp"
#include "model/cuda/kernel_api.hpp"
#include "model/cuda/sequential.hpp"
#include "model/loss.hpp"
#include "model/optimizer.hpp"
#include "model/sequential.hpp"
#include "model/shape.hpp"
#include "support/difference.hpp"

namespace tutti::selftest {
namespace {

using cuda::Memory;

/// The largest accepted difference, relative to the largest value. Sums on a device are added in
/// another order.
constexpr double tolerance = 1e-5;

bool alike(std::span<const float> a, std::span<const float> b) {
  return std::isfinite(largest_magnitude(a)) && largest_relative_difference(a, b) <= tolerance;
}

std::vector<float> normals(std::size_t count, std::uint64_t seed) {
  base::Random random(seed);
  std::vector<float> values(count);
  for (float& value : values) value = static_cast<float>(random.normal());
  return values;
}

class Check {
 public:
  explicit Check(std::shared_ptr<cuda::DeviceApi> api) : api_(std::move(api)), stream_(api_) {}

  Group passes() {
    Group group{"forward and backward passes"};
    const model::SampleSizes table{.features = 19, .outputs = 5};
    const model::SampleSizes images{.features = 17 * 14, .outputs = 10, .height = 17, .width = 14};
    for (const char* activation : {"relu", "tanh"}) {
      for (const std::size_t batch : {1, 6, 70}) {
        pass(group, "dense layers", model::model_shape("33,7", activation, table), batch);
        pass(group, "lenet", model::model_shape("lenet", activation, images), batch);
        pass(group, "residual", model::model_shape("residual:17x2", activation, table), batch);
      }
    }
    return group;
  }

  Group losses() {
    Group group{"losses"};
    for (const std::size_t batch : {1, 7, 300}) {
      for (const bool squared : {false, true}) {
        loss(group, batch, squared);
        distillation(group, batch, squared);
      }
    }
    return group;
  }

  Group optimizers() {
    Group group{"optimizers"};
    for (const char* name : {"sgd", "adam"}) {
      for (const std::size_t count : {1, 1000, 70001})
        step(group, {.name = name, .weight_decay = 0.01F}, count);
    }
    return group;
  }

 private:
  Memory upload(const void* from, std::size_t bytes) {
    Memory memory(api_, Memory::Kind::device, bytes);
    api_->copy(memory.data(), from, bytes, stream_.get());
    api_->synchronize(stream_.get());
    return memory;
  }

  Memory upload(const std::vector<float>& from) { return upload(from.data(), from.size() * sizeof(float)); }

  std::vector<float> download(const void* from, std::size_t count) {
    std::vector<float> values(count);
    api_->copy(values.data(), from, count * sizeof(float), stream_.get());
    api_->synchronize(stream_.get());
    return values;
  }

  static float* floats(const Memory& memory) { return reinterpret_cast<float*>(memory.data()); }

  void pass(Group& group, const char* name, const model::ModelShape& shape, std::size_t batch) {
    model::Sequential<float> sequential(shape);
    std::vector<float> parameters(sequential.parameter_count());
    sequential.initialize(parameters, 5);
    const std::vector<float> x = normals(batch * sequential.inputs(), 1);
    const std::vector<float> slope = normals(batch * sequential.outputs(), 2);
    std::vector<float> gradient(parameters.size());
    const auto outputs = sequential.forward(parameters, x, batch);
    sequential.backward(parameters, x, slope, gradient);

    model_cuda::Sequential there(api_, shape, batch);
    const Memory values = upload(parameters);
    const Memory inputs = upload(x);
    const Memory result = upload(gradient);
    const float* const found = there.forward(floats(values), floats(inputs), batch, stream_.get());
    const std::string what = fmt::format("{}, batch of {}", name, batch);
    group.add(alike(download(found, outputs.size()), outputs), "forward: " + what);
    api_->copy(there.output_gradient(), slope.data(), slope.size() * sizeof(float), stream_.get());
    there.backward(floats(values), floats(inputs), floats(result), stream_.get(), {});
    group.add(alike(download(result.data(), gradient.size()), gradient), "backward: " + what);
  }

  void loss(Group& group, std::size_t batch, bool squared) {
    constexpr std::size_t width = 10;
    const std::vector<float> outputs = normals(batch * width, 3);
    const std::vector<float> targets = normals(batch * width, 4);
    std::vector<std::uint32_t> labels(batch);
    for (std::size_t i = 0; i < batch; ++i) labels[i] = static_cast<std::uint32_t>(i * 7 % width);
    std::vector<float> gradient(batch * width);
    const double expected = squared
                                ? model::squared_error<float>(outputs, targets, 0.5F, gradient)
                                : model::cross_entropy<float>(outputs, labels, width, 0.5F, gradient).loss;
    const Memory values = upload(outputs);
    const Memory wanted = upload(targets);
    const Memory classes = upload(labels.data(), labels.size() * sizeof(std::uint32_t));
    const Memory result = upload(std::vector<float>(gradient.size()));
    const Memory sums = upload(std::vector<float>(4));  // two doubles
    kernels_->run(model_cuda::LossSums{.outputs = floats(values),
                                       .labels = reinterpret_cast<const std::uint32_t*>(classes.data()),
                                       .targets = squared ? floats(wanted) : nullptr,
                                       .gradient = floats(result),
                                       .sums = reinterpret_cast<double*>(sums.data()),
                                       .totals = nullptr,
                                       .batch = static_cast<std::uint32_t>(batch),
                                       .width = width,
                                       .scale = 0.5F},
                  stream_.get());
    double found = 0;
    api_->copy(&found, sums.data(), sizeof found, stream_.get());
    const bool good = alike(download(result.data(), gradient.size()), gradient) &&
                      std::abs(found - expected) <= tolerance * std::abs(expected);
    group.add(good, fmt::format("{}, batch of {}", squared ? "squared" : "cross-entropy", batch));
  }

  void distillation(Group& group, std::size_t batch, bool squared) {
    constexpr std::uint32_t width = 10;
    constexpr float scale = 0.5F;
    const std::vector<float> student = normals(batch * width, 8);
    const std::vector<float> teacher = normals(batch * width, 9);
    std::vector<float> gradient = normals(batch * width, 10);
    const Memory outputs = upload(student);
    const Memory others = upload(teacher);
    const Memory result = upload(gradient);
    kernels_->run(model_cuda::DistillationGradient{.outputs = floats(outputs),
                                                   .others = floats(others),
                                                   .gradient = floats(result),
                                                   .batch = batch,
                                                   .width = width,
                                                   .scale = scale,
                                                   .squared = squared},
                  stream_.get());
    model::add_distance(squared ? model::OutputDistance::squared : model::OutputDistance::kl, student,
                        teacher, width, scale, gradient);
    group.add(alike(download(result.data(), gradient.size()), gradient),
              fmt::format("distillation with {}, batch of {}", squared ? "squares" : "KL divergence", batch));
  }

  void step(Group& group, const model::OptimizerOptions& o, std::size_t count) {
    std::vector<float> parameters = normals(count, 6);
    const std::vector<float> gradient = normals(count, 7);
    const Memory values = upload(parameters);
    const Memory slopes = upload(gradient);
    const Memory first = upload(std::vector<float>(count));
    const Memory second = upload(std::vector<float>(count));
    const Memory broken = upload(std::vector<float>(1));
    auto* const wrong = reinterpret_cast<std::uint32_t*>(broken.data());
    constexpr float rate = 0.1F;
    if (o.name == "sgd")
      kernels_->run(model_cuda::SgdStep{floats(values), floats(first), floats(slopes), count, rate,
                                        o.momentum, o.weight_decay, wrong},
                    stream_.get());
    else
      kernels_->run(
          model_cuda::AdamStep{floats(values), floats(first), floats(second), floats(slopes), count, rate,
                               o.beta1, o.beta2, 1 - o.beta1, 1 - o.beta2, o.epsilon, o.weight_decay, wrong},
          stream_.get());
    model::make_optimizer(o, count)->apply(parameters, gradient, rate, 1);
    group.add(alike(download(values.data(), count), parameters),
              fmt::format("{} of {} parameters", o.name, count));
  }

  std::shared_ptr<cuda::DeviceApi> api_;
  std::shared_ptr<model_cuda::ModelKernelApi> kernels_ = model_cuda::open_model_kernels(api_);
  cuda::StreamHandle stream_;
};

}  // namespace

void check_models(const std::shared_ptr<cuda::DeviceApi>& api, const Report& report) {
  Check check(api);
  report(check.passes());
  report(check.losses());
  report(check.optimizers());
}

}  // namespace tutti::selftest
