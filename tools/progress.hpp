#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "base/clock.hpp"
#include "base/non_copyable.hpp"

namespace tutti::tools {

/// A terminal or a log.
class Display : private base::NonCopyable {
 public:
  virtual ~Display() = default;

  /// Writes and flushes.
  virtual void write(std::string_view text) = 0;
  /// Returns the present width of the terminal; 0 for a log, which must get only plain lines.
  virtual std::size_t columns() const = 0;
};

/// A measured value that is shown with the progress, such as the loss.
struct Reading {
  std::string_view name;  ///< must stay valid; if it is empty, nothing is shown
  double value = 0;
};

/// Shows how far a long task has come, and the time to go. A terminal gets a bar below the other output. A
/// log gets a line after 30 seconds, and further ones at intervals that grow to five minutes.
///
/// It has no thread, so a task that hangs shows no progress. Not thread-safe.
class ProgressMeter : private base::NonCopyable {
 public:
  /// `prefix` begins each line in a log. `unit`, such as "steps", names what update() counts; if it is
  /// empty, only a percentage is shown.
  ProgressMeter(const base::Clock& clock, Display& display, std::string prefix, std::string unit);
  /// Erases the bar.
  ~ProgressMeter();

  /// Says that `done` of `total` units are complete. The estimate uses only the work since the first call, so
  /// a resumed task may begin anywhere. Most calls only read the clock.
  void update(std::uint64_t done, std::uint64_t total, Reading reading = {});
  /// Prints a line, without its newline in `text`, above the bar.
  void print(std::string_view text);
  /// Erases the bar and forgets the speed. Call it when the task ends, pauses or changes its speed.
  void reset();

 private:
  struct Sample {
    Seconds time{0};
    std::uint64_t done = 0;
  };

  /// The speed is measured from `older` to the present. From time to time, `newer` replaces it.
  struct Window {
    Seconds begin;  ///< time of the first sample
    Sample older;
    Sample newer;
  };

  void add_sample(const Sample& sample);
  std::optional<Seconds> time_to_go() const;
  std::string bar(std::size_t columns) const;
  std::string log_line() const;

  const base::Clock& clock_;
  Display& display_;
  std::string prefix_;
  std::string unit_;
  Sample latest_;
  Reading reading_;
  std::uint64_t total_ = 0;
  std::optional<Window> window_;
  std::optional<Seconds> begin_;  ///< time of the first update
  Seconds next_redraw_{0};        ///< until then, update() shows nothing
  Seconds next_line_{0};
  bool has_bar_ = false;  ///< whether the bar is on the terminal now
};

}  // namespace tutti::tools
