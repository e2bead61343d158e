#pragma once

#include <cstdint>
#include <functional>
#include <initializer_list>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "tutti/synchronizer.hpp"

/// Seeded random runs of a Synchronizer, which are judged by what the model has learned. That all ranks end
/// with the same bits proves little, since finish() makes them equal whatever has happened before.
namespace tutti::random_runs {

/// Weights that the tasks train. A large model has constant ones between them.
constexpr std::size_t trained_weights = 192;
using Vector = std::vector<double>;

class Dice {
 public:
  explicit Dice(std::uint64_t seed) : state_(base::mix(seed)) {}

  std::uint64_t below(std::uint64_t limit) { return base::mix(++state_) % limit; }

  bool one_in(std::uint64_t cases) { return below(cases) == 0; }

  template <class T>
  T any_of(std::initializer_list<T> choices) {
    return choices.begin()[below(choices.size())];
  }

 private:
  std::uint64_t state_;
};

/// The data of one rank.
struct Data {
  std::uint64_t id = 0;
  std::uint64_t samples = 1;                  ///< in a batch
  std::uint64_t end = Synchronizer::forever;  ///< the first step without a batch
};

/// The choices that fixed jobs and elastic runs have in common.
struct Trial {
  Trial(Dice& dice, bool elastic);

  enum class Task : std::uint8_t {
    constant,  ///< SGD with the gradient -target on all ranks, so the model counts the steps
    sgd,       ///< the gradient is the distance to a target, with noise that differs by rank and step
    adam
  };
  enum class Rates : std::uint8_t { flat, warmup, restarts };
  enum class Outer : std::uint8_t { none, automatic, nesterov };  ///< the outer optimizer of local

  bool has(std::string_view word) const { return method.find(word) != std::string::npos; }

  /// Whether the method is bsp or local, whose steps with an exchange are known.
  bool has_schedule() const { return period > 0; }

  /// The number of exchanges that start within so many steps.
  std::uint64_t exchanges_until(std::uint64_t step) const;
  double rate(std::uint64_t step) const;
  static double target(std::size_t index);
  double gradient(const Data& data, std::uint64_t step, std::size_t index, double weight) const;
  std::string text() const;

  bool is_elastic;
  std::string method;
  std::string codec;
  std::uint64_t steps;
  std::uint64_t warmup = 0;  ///< steps of bsp before the local ones
  Outer outer = Outer::none;
  std::uint64_t period = 0;
  std::uint64_t fragments = 1;
  std::uint64_t delay = 0;
  Task task;
  Rates rates;
  bool tells_steps = false;
  bool sums = false;  ///< whether it uses Op::sum
  bool has_unequal_batches = false;
  bool is_bf16 = false;
  bool is_on_gpu = false;
  bool crashes_at_any_instant = false;
  bool is_large = false;                           ///< so that newcomers begin at the global model
  std::uint64_t bad_step = Synchronizer::forever;  ///< in which the data with the ID 1 give a broken gradient
  std::string notes;                               ///< later choices, which a failure reports

 private:
  void choose_method(Dice& dice);
};

/// Runs the trial that test_seed() selects. The test case fails if `run` throws.
void run_trial(bool is_elastic, const std::function<void(Trial&, Dice&)>& run);

}  // namespace tutti::random_runs
