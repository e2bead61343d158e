#pragma once

#include <bit>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "tutti/tutti.hpp"

/// The model of cpp_program.cpp. The stored outcomes depend on its arithmetic.
namespace stored {

inline constexpr std::size_t size = 1024;
inline constexpr std::size_t rows = 32;

inline float to_float(tutti::bfloat16 x) {
  return std::bit_cast<float>(std::uint32_t{x.bits} << 16);
}

inline float to_float(double x) {
  return static_cast<float>(x);
}

inline void assign(float& to, float x) {
  to = x;
}

inline void assign(tutti::bfloat16& to, float x) {
  to.bits = static_cast<std::uint16_t>((std::bit_cast<std::uint32_t>(x) + 0x8000) >> 16);
}

/// Returns a value from -1 to 1, which is the same on every machine.
inline float noise(std::uint64_t a, std::uint64_t b, std::uint64_t c) {
  std::uint64_t x = (a * 1000003 + b) * 1000003 + c;
  for (int i = 0; i < 2; ++i) x = (x ^ (x >> 31)) * 0x9E3779B97F4A7C15 + 1;
  return static_cast<float>(x >> 53) / 1024 - 1;
}

/// A gradient is the sum of a slope that all ranks share, a part that only this rank has, and noise.
inline float gradient_of(float weight, std::size_t i, std::uint64_t batch, tutti::Rank rank) {
  const auto own = static_cast<std::uint64_t>(rank);
  return 0.01F * weight + noise(i, 0, 0) + 0.5F * noise(i, 1, own) + 0.5F * noise(i, batch + 2, own);
}

template <class Weight>
struct AdamModel {
  std::vector<Weight> weights = std::vector<Weight>(size);
  std::vector<float> gradient = std::vector<float>(size);
  std::vector<float> momentum = std::vector<float>(size);
  std::vector<float> second_moment = std::vector<float>(size);
  std::vector<float> buffer = std::vector<float>(4);  ///< the first value counts the steps

  std::vector<tutti::Synchronizer::Tensor> tensors() {
    using Role = tutti::Synchronizer::Role;
    return {{.name = "w", .values = weights, .gradient = gradient, .rows = rows},
            {.name = "buffer", .values = buffer, .role = Role::buffer},
            {.name = "m", .values = momentum, .role = Role::momentum},
            {.name = "v", .values = second_moment, .role = Role::second_moment}};
  }

  void train(tutti::Synchronizer& sync, std::uint64_t until) {
    while (const auto step = sync.begin(until)) {
      for (std::size_t i = 0; i < size; ++i) {
        gradient[i] = gradient_of(to_float(weights[i]), i, step->batch, step->rank);
      }
      buffer[0] += 1;
      if (const auto update = sync.reduce()) apply(static_cast<double>(update->update), update->rate_factor);
    }
  }

  void apply(double count, float rate_factor) {
    for (std::size_t i = 0; i < size; ++i) {
      momentum[i] = 0.9F * momentum[i] + 0.1F * gradient[i];
      second_moment[i] = 0.99F * second_moment[i] + 0.01F * gradient[i] * gradient[i];
      const double direction = momentum[i] / (1 - std::pow(0.9, count)) /
                               (std::sqrt(second_moment[i] / (1 - std::pow(0.99, count))) + 1e-2);
      assign(weights[i], to_float(to_float(weights[i]) - 0.01 * rate_factor * direction));
    }
  }
};

}  // namespace stored
