// A small neural network with its data and its optimizer, for the programs of docs/guides/cpp.md. It stands
// for your own trainer, and does not depend on tutti.
#pragma once

#include <array>
#include <cmath>
#include <cstdint>
#include <functional>
#include <random>
#include <vector>

struct Layer {
  explicit Layer(std::size_t size) : weights(size), gradient(size), velocity(size) {}

  std::vector<float> weights, gradient, velocity;
};

// Learns y = x₁ x₂ + sin(2 x₃) with one hidden layer.
class Network {
 public:
  static constexpr std::size_t inputs = 4, units = 64, batch_size = 60;

  Network() {
    std::mt19937_64 random(0);
    for (Layer& layer : layers) {
      for (float& weight : layer.weights) weight = uniform(random) * (&layer == &layers[0] ? 1 : 0.1F);
    }
  }

  // Computes the gradients for part `rank` of `ranks` of a global batch. It begins with the last layer, and
  // calls on_gradient(layer) after each layer.
  void backward(
      std::uint64_t batch, int rank, int ranks,
      const std::function<void(std::size_t)>& on_gradient = [](std::size_t) {}) {
    const std::vector<Sample> samples = forward(batch, batch_size, rank, ranks);
    layers[1].gradient.assign(units, 0);
    for (const Sample& sample : samples) {
      for (std::size_t j = 0; j < units; ++j)
        layers[1].gradient[j] += sample.error * sample.hidden[j] / samples.size();
    }
    on_gradient(1);
    layers[0].gradient.assign(units * inputs, 0);
    for (const Sample& sample : samples) {
      for (std::size_t j = 0; j < units; ++j) {
        const float delta = sample.error * layers[1].weights[j] * (1 - sample.hidden[j] * sample.hidden[j]);
        for (std::size_t i = 0; i < inputs; ++i)
          layers[0].gradient[j * inputs + i] += delta * sample.x[i] / samples.size();
      }
    }
    on_gradient(0);
  }

  // Takes a step of SGD with momentum.
  void update(float learning_rate) {
    for (Layer& layer : layers) {
      for (std::size_t i = 0; i < layer.weights.size(); ++i) {
        layer.velocity[i] = 0.9F * layer.velocity[i] + layer.gradient[i];
        layer.weights[i] -= learning_rate * layer.velocity[i];
      }
    }
  }

  // Returns the mean squared error on samples that training does not use. It begins at about 0.7.
  double test_loss() const {
    double sum = 0;
    for (const Sample& sample : forward(UINT64_MAX, 1000, 0, 1)) sum += std::pow(sample.error, 2);
    return sum / 1000;
  }

  std::array<Layer, 2> layers{Layer(units * inputs), Layer(units)};

 private:
  struct Sample {
    std::array<float, inputs> x;
    std::array<float, units> hidden;
    float error;
  };

  // From -1 to 1.
  static float uniform(std::mt19937_64& random) { return static_cast<float>(random() % 2001) / 1000 - 1; }

  std::vector<Sample> forward(std::uint64_t batch, int count, int rank, int ranks) const {
    std::mt19937_64 random(batch);
    std::vector<Sample> samples;
    for (int index = 0; index < count; ++index) {
      const std::array<float, inputs> x{1, uniform(random), uniform(random), uniform(random)};
      if (index % ranks != rank) continue;
      auto& [stored_x, hidden, error] = samples.emplace_back(Sample{x, {}, 0});
      error = -(x[1] * x[2] + std::sin(2 * x[3]));
      for (std::size_t j = 0; j < units; ++j) {
        float sum = 0;
        for (std::size_t i = 0; i < inputs; ++i) sum += layers[0].weights[j * inputs + i] * x[i];
        hidden[j] = std::tanh(sum);
        error += layers[1].weights[j] * hidden[j];
      }
    }
    return samples;
  }
};
