#include "tools/progress.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "base/transfer_report.hpp"

namespace tutti::tools {
namespace {

constexpr Seconds redraw_interval{0.2};
constexpr Seconds min_log_interval{30};
constexpr Seconds max_log_interval{300};

constexpr std::string_view erase_line = "\r\033[K";

std::uint64_t percent(std::uint64_t done, std::uint64_t total) {
  return total == 0 ? 100 : 100 * done / total;
}

std::string text_of(const Reading& reading) {
  return fmt::format("{} {:#.4g}", reading.name, reading.value);
}

}  // namespace

ProgressMeter::ProgressMeter(const base::Clock& clock, Display& display, std::string prefix, std::string unit)
    : clock_(clock), display_(display), prefix_(std::move(prefix)), unit_(std::move(unit)) {}

ProgressMeter::~ProgressMeter() {
  reset();
}

void ProgressMeter::update(std::uint64_t done, std::uint64_t total, Reading reading) {
  const Seconds now = clock_.now();
  total_ = total;
  reading_ = reading;
  add_sample({now, std::min(done, total)});
  if (!begin_) {
    begin_ = now;
    next_line_ = now + min_log_interval;
  }
  if (now < next_redraw_) return;
  next_redraw_ = now + redraw_interval;
  // The width is read each time, since the window may be resized, or the job moved to the background.
  const std::size_t columns = display_.columns();
  has_bar_ = columns > 0;
  if (has_bar_) return display_.write("\r" + bar(columns));
  if (now < next_line_ || done >= total) return;
  next_line_ = now + std::clamp((now - *begin_) / 4, min_log_interval, max_log_interval);
  display_.write(log_line());
}

void ProgressMeter::print(std::string_view text) {
  const std::size_t columns = has_bar_ ? display_.columns() : 0;
  has_bar_ = columns > 0;
  display_.write(has_bar_ ? fmt::format("{}{}\n{}", erase_line, text, bar(columns))
                          : fmt::format("{}\n", text));
}

void ProgressMeter::reset() {
  if (std::exchange(has_bar_, false) && display_.columns() > 0) display_.write(erase_line);
  window_.reset();
}

// The window grows with the run. So it soon includes whole epochs with their tests and checkpoints, and yet
// forgets a slow start or a pause.
void ProgressMeter::add_sample(const Sample& sample) {
  if (!window_ || sample.done < latest_.done) window_ = Window{sample.time, sample, sample};
  latest_ = sample;
  const Seconds length = std::clamp((sample.time - window_->begin) / 4, Seconds(5), Seconds(1800));
  if (sample.time - window_->newer.time >= length && sample.done > window_->newer.done)
    window_->older = std::exchange(window_->newer, sample);
}

std::optional<Seconds> ProgressMeter::time_to_go() const {
  const Sample& older = window_->older;
  const Seconds elapsed = latest_.time - older.time;
  if (latest_.done == older.done || elapsed < Seconds(0.5)) return std::nullopt;
  return elapsed * static_cast<double>(total_ - latest_.done) /
         static_cast<double>(latest_.done - older.done);
}

// The result fills the line, which leaves the cursor at the right margin. A carriage return still returns to
// the start of this line, but any other character begins a new one. So a warning of any rank or library, or
// the prompt after a crash, gets a line of its own, although its writer knows nothing of the bar.
std::string ProgressMeter::bar(std::size_t columns) const {
  constexpr std::size_t max_time_width = std::string_view("  59 min 59 s to go").size();
  constexpr std::size_t min_cells = 10;
  constexpr std::size_t max_cells = 40;
  const std::optional<Seconds> left = time_to_go();
  std::string figures = fmt::format("{:>3} %", percent(latest_.done, total_));
  const std::string count =
      fmt::format("  {:>{}}/{} {}", latest_.done, fmt::formatted_size("{}", total_), total_, unit_);
  // A narrow terminal loses the count first, then the reading, then the cells.
  const auto cells_beside = [&](std::size_t width) {
    return std::min(max_cells, columns - std::min(columns, width + max_time_width + 3));
  };
  const std::string reading = reading_.name.empty() ? "" : fmt::format("  {:<12}", text_of(reading_));
  if (!unit_.empty() && cells_beside(figures.size() + count.size() + reading.size()) >= min_cells)
    figures += count;
  if (cells_beside(figures.size() + reading.size()) >= min_cells) figures += reading;
  std::string text;
  if (const std::size_t cells = cells_beside(figures.size()); cells >= min_cells) {
    const std::size_t full = cells * percent(latest_.done, total_) / 100;
    text = fmt::format("[{}{}] ", std::string(full, '#'), std::string(cells - full, '.'));
  }
  text += figures;
  const std::string time = left ? fmt::format("  {} to go", base::duration_text(*left)) : "";
  if (text.size() + time.size() <= columns) text += time;
  text.resize(columns, ' ');
  return text;
}

std::string ProgressMeter::log_line() const {
  std::string text = fmt::format("{}progress {} %", prefix_, percent(latest_.done, total_));
  if (!unit_.empty()) text += fmt::format(", {} of {} {}", latest_.done, total_, unit_);
  if (!reading_.name.empty()) text += ", " + text_of(reading_);
  if (const std::optional<Seconds> left = time_to_go())
    text += fmt::format(", {} to go", base::duration_text(*left));
  return text + "\n";
}

}  // namespace tutti::tools
