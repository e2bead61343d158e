#pragma once

#include <fcntl.h>
#include <sched.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <span>
#include <stdexcept>
#include <string>

namespace operations {

inline double microseconds_now() {
  return std::chrono::duration<double, std::micro>(std::chrono::steady_clock::now().time_since_epoch())
      .count();
}

/// A shared file in which the ranks meet, so that the library under test does nothing but the timed calls.
class Board {
 public:
  /// The file must be new. Each rank is bound to a core of its own, if there are enough.
  Board(const std::string& path, int rank, int ranks)
      : rank_(static_cast<std::size_t>(rank)), ranks_(static_cast<std::size_t>(ranks)) {
    const std::size_t count = probed_lines + 2 * ranks_;
    const int file = open(path.c_str(), O_RDWR | O_CREAT, 0600);
    void* const memory =
        file >= 0 && ftruncate(file, static_cast<off_t>(count * sizeof(Line))) == 0
            ? mmap(nullptr, count * sizeof(Line), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0)
            : MAP_FAILED;
    if (memory == MAP_FAILED) throw std::runtime_error("cannot map " + path);
    lines_ = {static_cast<Line*>(memory), count};
    const long cores = sysconf(_SC_NPROCESSORS_ONLN);
    shares_cores_ = ranks > cores;
    cpu_set_t allowed;
    if (shares_cores_ || sched_getaffinity(0, sizeof allowed, &allowed) != 0 || CPU_COUNT(&allowed) < cores)
      return;
    CPU_ZERO(&allowed);
    CPU_SET(rank_, &allowed);
    sched_setaffinity(0, sizeof allowed, &allowed);
  }

  bool shares_cores() const { return shares_cores_; }

  /// Returns the maximum over all ranks.
  double max(double value) {
    const std::span<Line> row = lines_.subspan(probed_lines + ++turn_ % 2 * ranks_, ranks_);
    row[rank_].value = value;
    row[rank_].turn.store(turn_, std::memory_order_release);
    for (const Line& line : row) {
      await(line, turn_);
      value = std::max(value, line.value);
    }
    return value;
  }

  /// Returns at the same moment on all ranks, with the time.
  double start() {
    const double moment = max(microseconds_now()) + (shares_cores_ ? 0 : 1.5);
    double now = microseconds_now();
    while (now < moment) now = microseconds_now();
    return shares_cores_ ? moment : now;
  }

  /// Returns the nanoseconds of a cache line's round trip between ranks 0 and 1, or 0 if ranks share cores.
  double round_trip() {
    if (shares_cores_) return 0;
    constexpr int trips = 4;
    std::array<double, probed_lines> times{};
    for (std::size_t i = 0; i < probed_lines && rank_ < 2; ++i) {
      bounce(lines_[i]);
      const double begin = microseconds_now();
      for (int trip = 0; trip < trips; ++trip) bounce(lines_[i]);
      times.at(i) = (microseconds_now() - begin) * 1e3 / trips;
    }
    std::ranges::sort(times);
    return max(rank_ == 0 ? times[1] : 0);
  }

 private:
  struct alignas(128) Line {
    std::atomic<std::uint64_t> turn;
    double value;
  };

  static constexpr std::size_t probed_lines = 4;

  void await(const Line& line, std::uint64_t turn) const {
    for (unsigned spins = 1; line.turn.load(std::memory_order_acquire) < turn; ++spins) {
      if (shares_cores_ || spins % 65536 == 0) sched_yield();
    }
  }

  void bounce(Line& line) {
    if (rank_ == 1) await(line, bounces_ + 1);
    line.turn.store(bounces_ + 1 + rank_, std::memory_order_release);
    bounces_ += 2;
    if (rank_ == 0) await(line, bounces_);
  }

  std::size_t rank_;
  std::size_t ranks_;
  std::span<Line> lines_;
  bool shares_cores_ = false;
  std::uint64_t turn_ = 0;
  std::uint64_t bounces_ = 0;
};

}  // namespace operations
