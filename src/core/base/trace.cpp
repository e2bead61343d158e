#include "base/trace.hpp"

#include <fmt/compile.h>
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <iterator>
#include <utility>

#include "base/host.hpp"
#include "base/json.hpp"
#include "base/options.hpp"

namespace tutti::base {
namespace {

constexpr std::string_view category_names[] = {"step",       "pause", "exchange", "bucket",
                                               "collective", "late",  "phase",    "message"};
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

void append_span(const TraceSpan& span, TraceProcess process, int row, std::string& events) {
  const std::int64_t begin = nanoseconds_of(span.begin);
  const std::int64_t length = std::max<std::int64_t>(0, nanoseconds_of(span.end) - begin);
  append_formatted(events,
                   FMT_COMPILE(",\n{{\"ph\":\"X\",\"cat\":\"{}\",\"name\":\"{}\",\"pid\":{},\"tid\":{},"
                               "\"ts\":{}.{:03},\"dur\":{}.{:03},\"args\":{{{}}}}}"),
                   category_names[static_cast<std::size_t>(span.category)], span.name, process, row,
                   begin / 1000, begin % 1000, length / 1000, length % 1000, span.args);
}

}  // namespace

std::string json_string(std::string_view text) {
  const auto is_plain = [](char letter) {
    return letter >= ' ' && letter <= '~' && letter != '"' && letter != '\\';
  };
  return std::ranges::all_of(text, is_plain) ? '"' + std::string(text) + '"' : Json(std::string(text)).dump();
}

int TraceRows::reserve(TraceCategory category, Seconds begin, Seconds end, std::string& events) {
  const auto number = static_cast<std::size_t>(category);
  const std::int64_t first = nanoseconds_of(begin);
  std::vector<std::int64_t>& ends = ends_[number];
  const auto free = std::ranges::find_if(ends, [first](std::int64_t last) { return last <= first; });
  const auto index = static_cast<std::size_t>(free - ends.begin());
  const int row = static_cast<int>((number + 1) * rows_per_category + index) + first_row_;
  if (free == ends.end()) {
    ends.push_back(0);
    append_formatted(events,
                     FMT_COMPILE(",\n{{\"ph\":\"M\",\"name\":\"thread_name\",\"pid\":{},\"tid\":{},\"args\":{"
                                 "{\"name\":\"{}\"}}}}"),
                     process_, row, category_names[number]);
  }
  ends[index] = std::max(first, nanoseconds_of(end));
  return row;
}

void TraceRows::append(const TraceSpan& span, std::string& events) {
  append_span(span, process_, reserve(span.category, span.begin, span.end, events), events);
}

void TraceMessage::append_to(std::string& events, Seconds correction) const {
  const bool sends = is_send != 0;
  std::string args =
      fmt::format(FMT_COMPILE(R"("{}":{},"bytes":{},"id":{})"), sends ? "to" : "from", peer, bytes, id);
  if (correction > Seconds(0)) args += fmt::format(R"(,"corrected_us":{:.3f})", correction.count() * 1e6);
  append_span({TraceCategory::message, sends ? "send" : "receive", begin, end + padding, args}, process, row,
              events);
  const std::int64_t at = nanoseconds_of(arrow());
  append_formatted(events,
                   FMT_COMPILE(",\n{{\"ph\":\"{}\",\"bp\":\"e\",\"cat\":\"arrow\",\"name\":\"message\","
                               "\"id\":{},\"pid\":{},\"tid\":{},\"ts\":{}.{:03}}}"),
                   sends ? 's' : 'f', id, process, row, at / 1000, at % 1000);
}

Trace::Trace(TraceProcess process, std::int32_t rank, Seconds offset)
    : process_(process), rank_(rank), offset_(offset) {
  const std::string host = host_name();
  add_metadata("process_name",
               fmt::format(R"("name":{},"rank":{},"host":{},"site":{})",
                           json_string(fmt::format("rank {} ({})", rank, host)), rank, json_string(host),
                           json_string(environment("TUTTI_SITE").value_or(""))));
  add_metadata("process_sort_index", fmt::format(R"("sort_index":{})", rank));
}

bool Trace::has_room() {
  if (is_stopped_) return false;
  if (batch_.events.size() + batch_.messages.size() * sizeof(TraceMessage) < max_batch_bytes) return true;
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

void Trace::add_message(TraceMessage message) {
  const Seconds offset = offset_;
  message.begin += offset;
  message.end += offset;
  message.process = process_;
  const std::scoped_lock lock(mutex_);
  if (!has_room()) return;
  message.row = rows_.reserve(TraceCategory::message, message.begin, message.end + TraceMessage::padding,
                              batch_.events);
  batch_.messages.push_back(message);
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
  batch_.messages.insert(batch_.messages.end(), batch.messages.begin(), batch.messages.end());
}

TraceBatch Trace::take() {
  const std::scoped_lock lock(mutex_);
  TraceBatch taken = std::exchange(batch_, {});
  // The next batch will be about as large, and growing it would stall a step.
  batch_.events.reserve(taken.events.size() + taken.events.size() / 4);
  batch_.messages.reserve(taken.messages.size() + taken.messages.size() / 4);
  return taken;
}

}  // namespace tutti::base
