// A member of life.py. Usage: bench_life STORE METHOD f32|bf16 SPEED TRAINED COUNT…
// Each COUNT is the size of a tensor. The first TRAINED tensors are parameters, and the others are frozen.
// For each line of commands on standard input (see Member::execute), it prints a line of JSON with the costs.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <bit>
#include <chrono>
#include <cmath>
#include <ctime>
#include <fstream>
#include <iostream>
#include <random>
#include <sstream>
#include <thread>

#include "tutti/synchronizer.hpp"

using namespace tutti;

namespace {

double seconds_of(clockid_t clock) {
  timespec time{};
  clock_gettime(clock, &time);
  return static_cast<double>(time.tv_sec) + 1e-9 * static_cast<double>(time.tv_nsec);
}

double bytes_in_status(std::string_view key) {
  std::ifstream status("/proc/self/status");
  for (std::string line; std::getline(status, line);) {
    if (line.starts_with(key)) return 1024 * std::stod(line.substr(key.size()));
  }
  throw std::runtime_error(fmt::format("/proc/self/status has no line '{}'", key));
}

/// Measures the process from one report to the next, without the program's own work.
class Meter {
 public:
  Meter() { reset(); }

  template <class Call>
  void library_call(const Call& call) {
    const double begin = seconds_of(CLOCK_MONOTONIC);
    call();
    pause_ = std::max(pause_, seconds_of(CLOCK_MONOTONIC) - begin);
  }

  template <class Work>
  void own_work(const Work& work) {
    const double begin = seconds_of(CLOCK_THREAD_CPUTIME_ID);
    work();
    excluded_cpu_ += seconds_of(CLOCK_THREAD_CPUTIME_ID) - begin;
  }

  /// Returns members of a JSON object, in seconds and bytes.
  std::string report() const {
    return fmt::format(R"("cpu": {}, "pause": {}, "peak": {})",
                       seconds_of(CLOCK_PROCESS_CPUTIME_ID) - excluded_cpu_, pause_,
                       bytes_in_status("VmHWM:") - first_bytes_);
  }

  void reset() {
    std::ofstream("/proc/self/clear_refs") << "5";  // resets VmHWM
    excluded_cpu_ = seconds_of(CLOCK_PROCESS_CPUTIME_ID);
    pause_ = 0;
  }

 private:
  double first_bytes_ = bytes_in_status("VmRSS:");
  double excluded_cpu_ = 0;
  double pause_ = 0;
};

float widened(float value) {
  return value;
}

float widened(bfloat16 value) {
  return std::bit_cast<float>(std::uint32_t{std::bit_cast<std::uint16_t>(value)} << 16U);
}

void store(float& to, float value) {
  to = value;
}

void store(bfloat16& to, float value) {
  to.bits = static_cast<std::uint16_t>((std::bit_cast<std::uint32_t>(value) + 0x8000U) >> 16U);
}

/// Each weight moves in a random direction of its own, +1 or -1, so a misplaced value shows in its distance.
template <class Element>
class Model {
 public:
  using Extremes = std::array<float, 2>;

  Model(std::size_t trained_tensors, std::span<char* const> counts) {
    std::mt19937 random;  // NOLINT(cert-msc32-c,cert-msc51-cpp): all members need the same directions
    for (float& direction : directions_) direction = random() % 2 == 0 ? 1 : -1;
    std::size_t size = 0;
    for (const char* const count : counts) size += std::stoul(count);
    weights_.resize(size);
    for_each(0, size, [](Element& weight, float direction) { store(weight, origin * direction); });
    Element* next = weights_.data();
    for (const char* const text : counts) {
      const std::size_t count = std::stoul(text);
      const bool is_trained = tensors_.size() < trained_tensors;
      tensors_.push_back({.name = std::to_string(tensors_.size()),
                          .values = {std::exchange(next, next + count), count},
                          .role = is_trained ? Role::parameter : Role::statistic});
      if (is_trained) trained_ += count;
    }
  }

  const std::vector<Synchronizer::Tensor>& tensors() const { return tensors_; }

  void step(float speed) {
    for_each(0, trained_, [speed](Element& weight, float direction) {
      store(weight, widened(weight) + speed * direction);
    });
  }

  /// Returns the least and the greatest distance that a parameter has moved, in each of some equal parts.
  std::vector<Extremes> distances(std::size_t parts) {
    std::vector<Extremes> all;
    for (std::size_t part = 0; part < parts; ++part) {
      float least = HUGE_VALF;
      float greatest = -HUGE_VALF;
      for_each(trained_ * part / parts, trained_ * (part + 1) / parts, [&](Element weight, float direction) {
        const float distance = widened(weight) * direction - origin;
        if (!std::isfinite(distance)) throw std::runtime_error("a parameter is not finite");
        least = std::min(least, distance);
        greatest = std::max(greatest, distance);
      });
      all.push_back({least, greatest});
    }
    return all;
  }

 private:
  using Role = Synchronizer::Role;
  static constexpr float origin = -16;  ///< keeps the weights near 0, where bf16 resolves a part of a step

  template <class Visit>
  void for_each(std::size_t first, std::size_t last, Visit visit) {
    while (first < last) {
      const std::size_t offset = first % directions_.size();
      const std::size_t count = std::min(last - first, directions_.size() - offset);
      for (std::size_t i = 0; i < count; ++i) visit(weights_[first + i], directions_[offset + i]);
      first += count;
    }
  }

  std::array<float, 4099> directions_{};  ///< repeated along the model; a prime divides no block size
  std::vector<Element> weights_;
  std::vector<Synchronizer::Tensor> tensors_;
  std::size_t trained_ = 0;  ///< number of elements
};

template <class Element>
class Member {
 public:
  explicit Member(std::span<char* const> arguments)
      : options_{.method = arguments[2]},
        speed_(std::stof(arguments[4])),
        model_(std::stoul(arguments[5]), arguments.subspan(6)),
        members_(open_store(arguments[1]), {.expected_ranks = 2}) {}

  void serve() {
    for (std::string line; std::getline(std::cin, line);) {
      std::istringstream words(line);
      for (std::string command; words >> command;) execute(command, words);
      std::cout << fmt::format(R"({{{}, "distances": {}}})", meter_.report(), std::exchange(distances_, {}))
                << std::endl;  // NOLINT(performance-avoid-endl)
      meter_.reset();
    }
  }

 private:
  void execute(std::string_view command, std::istream& words) {
    std::uint64_t number = 0;
    if (command == "train-until" && words >> number) return train(number);
    if (command == "distances" && words >> number)
      return meter_.own_work([&] { distances_ = model_.distances(number); });
    if (command == "await-newcomer") return await_newcomer();
    meter_.library_call([&] { call(command); });
  }

  void call(std::string_view command) {
    if (command == "start-fixed")
      sync_ = std::make_unique<Synchronizer>(*members_.next(0), model_.tensors(), options_);
    else if (command == "start-elastic")
      sync_ = std::make_unique<Synchronizer>(members_, model_.tensors(), options_);
    else if (command == "use-averaged-model")
      sync_->use_averaged_model();
    else if (command == "use-own-model")
      sync_->use_own_model();
    else if (command == "save")
      sync_->save();
    else if (command == "finish")
      sync_->finish();
    else
      throw std::runtime_error(fmt::format("unknown command '{}'", command));
  }

  void train(std::uint64_t until) {
    for (std::optional<Synchronizer::Request> request;;) {
      meter_.library_call([&] { request = sync_->next(until); });
      if (!request) return;
      if (!request->wants_gradient) meter_.own_work([&] { model_.step(speed_); });
    }
  }

  /// Serves a newcomer's download without taking steps, so that it joins at the same step in every run.
  void await_newcomer() {
    while (!members_.someone_waits()) {
      train(sync_->step());
      std::this_thread::sleep_for(std::chrono::milliseconds(10));
    }
  }

  SyncOptions options_;
  float speed_;
  Model<Element> model_;
  Meter meter_;  ///< after the model, whose memory does not count
  Membership members_;
  std::unique_ptr<Synchronizer> sync_;
  std::vector<typename Model<Element>::Extremes> distances_;  ///< for the next report
};

}  // namespace

int main(int argc, char** argv) {
  try {
    if (argc < 7) throw std::runtime_error("this program is started by benchmarks/fault_tolerance/life.py");
    const std::span arguments(argv, static_cast<std::size_t>(argc));
    if (std::string_view(arguments[3]) == "bf16")
      Member<bfloat16>(arguments).serve();
    else
      Member<float>(arguments).serve();
  } catch (const std::exception& error) {
    std::cerr << "bench_life: " << error.what() << '\n';
    return 1;
  }
  return 0;
}
