#include "base/trace.hpp"

#include <fmt/compile.h>
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <iterator>
#include <utility>

#include "base/host.hpp"
#include "base/json.hpp"

namespace tutti::base {
namespace {

constexpr std::string_view category_names[] = {"step", "exchange", "bucket", "collective",
                                               "late", "phase",    "message"};
constexpr int rows_per_category = 100'000;
/// Limits the memory of a process whose events cannot leave, for example because rank 0 is stopped.
constexpr std::size_t max_batch_bytes = 64 << 20;

std::int64_t nanoseconds_of(Seconds time) {
  return std::max<std::int64_t>(0, std::llround(time.count() * 1e9));
}

template <class Format, class... Args>
void append_formatted(std::string& events, const Format& format, const Args&... args) {
  fmt::memory_buffer line;
  fmt::format_to(fmt::appender(line), format, args...);
  events.append(line.data(), line.size());
}

}  // namespace

std::string json_string(std::string_view text) {
  const auto is_plain = [](char letter) {
    return letter >= ' ' && letter <= '~' && letter != '"' && letter != '\\';
  };
  return std::ranges::all_of(text, is_plain) ? '"' + std::string(text) + '"' : Json(std::string(text)).dump();
}

int TraceRows::append(const TraceSpan& span, std::string& events) {
  const auto category = static_cast<std::size_t>(span.category);
  const std::int64_t begin = nanoseconds_of(span.begin);
  const std::int64_t end = std::max(begin, nanoseconds_of(span.end));
  std::vector<std::int64_t>& ends = ends_[category];
  const auto free = std::ranges::find_if(ends, [begin](std::int64_t last) { return last <= begin; });
  const auto index = static_cast<std::size_t>(free - ends.begin());
  const int row = static_cast<int>((category + 1) * rows_per_category + index);
  if (free == ends.end()) {
    ends.push_back(0);
    append_formatted(events,
                     FMT_COMPILE(",\n{{\"ph\":\"M\",\"name\":\"thread_name\",\"pid\":{},\"tid\":{},\"args\":{"
                                 "{\"name\":\"{}\"}}}}"),
                     process_, row, category_names[category]);
  }
  ends[index] = end;
  append_formatted(events,
                   FMT_COMPILE(",\n{{\"ph\":\"X\",\"cat\":\"{}\",\"name\":\"{}\",\"pid\":{},\"tid\":{},"
                               "\"ts\":{}.{:03},\"dur\":{}.{:03},\"args\":{{{}}}}}"),
                   category_names[category], span.name, process_, row, begin / 1000, begin % 1000,
                   (end - begin) / 1000, (end - begin) % 1000, span.args);
  return row;
}

Trace::Trace(TraceProcess process, std::int32_t rank, Seconds offset)
    : process_(process), rank_(rank), offset_(offset) {
  const std::string host = host_name();
  add_metadata("process_name",
               fmt::format(R"("name":{},"rank":{},"host":{})",
                           json_string(fmt::format("rank {} ({})", rank, host)), rank, json_string(host)));
  add_metadata("process_sort_index", fmt::format(R"("sort_index":{})", rank));
}

bool Trace::has_room() {
  if (is_stopped_) return false;
  if (batch_.events.size() < max_batch_bytes) return true;
  ++dropped_;
  return false;
}

TraceSpan Trace::aligned(TraceSpan span) const {
  const Seconds offset = offset_;
  span.begin += offset;
  span.end += offset;
  return span;
}

void Trace::add(const TraceSpan& span) {
  const std::scoped_lock lock(mutex_);
  if (has_room()) rows_.append(aligned(span), batch_.events);
}

void Trace::add_collective(const TraceSpan& span, std::uint64_t group, std::uint32_t sequence,
                           std::int32_t ranks) {
  const TraceSpan shown = aligned(span);
  const std::scoped_lock lock(mutex_);
  if (!has_room()) return;
  rows_.append(shown, batch_.events);
  if (ranks > 1) batch_.arrivals.push_back({group, sequence, ranks, process_, rank_, shown.begin.count()});
}

void Trace::add_message(TraceSpan span, bool is_send, std::uint64_t id) {
  span = aligned(span);
  const std::int64_t at = nanoseconds_of(is_send ? span.begin : span.end);
  span.end += Seconds(5e-9);  // an arrow belongs to the span that contains its time
  const std::scoped_lock lock(mutex_);
  if (!has_room()) return;
  const int row = rows_.append(span, batch_.events);
  append_formatted(batch_.events,
                   FMT_COMPILE(",\n{{\"ph\":\"{}\",\"bp\":\"e\",\"cat\":\"arrow\",\"name\":\"message\","
                               "\"id\":{},\"pid\":{},\"tid\":{},\"ts\":{}.{:03}}}"),
                   is_send ? 's' : 'f', id, process_, row, at / 1000, at % 1000);
}

void Trace::add_metadata(std::string_view name, std::string_view args) {
  const std::scoped_lock lock(mutex_);
  if (!has_room()) return;
  batch_.events +=
      fmt::format(",\n{{\"ph\":\"M\",\"name\":\"{}\",\"pid\":{},\"args\":{{{}}}}}", name, process_, args);
}

void Trace::add(const TraceBatch& batch) {
  const std::scoped_lock lock(mutex_);
  if (!has_room()) return;
  batch_.events += batch.events;
  batch_.arrivals.insert(batch_.arrivals.end(), batch.arrivals.begin(), batch.arrivals.end());
}

TraceBatch Trace::take() {
  const std::scoped_lock lock(mutex_);
  TraceBatch taken = std::exchange(batch_, {});
  // The next batch will be about as large, and growing it would stall a step.
  batch_.events.reserve(taken.events.size() + taken.events.size() / 4);
  return taken;
}

}  // namespace tutti::base
