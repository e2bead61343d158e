#include "schedule/explain.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <functional>
#include <map>
#include <span>
#include <tuple>
#include <utility>
#include <vector>

namespace tutti::schedule {
namespace {

std::string text_of(Block blocks) {
  return blocks.size() == 1 ? fmt::format("[{}]", blocks.first)
                            : fmt::format("[{}-{}]", blocks.first, blocks.last - 1);
}

std::string text_of(const Step& step) {
  constexpr std::string_view marks = "><+~=";
  const char mark = marks[static_cast<std::size_t>(step.kind)];
  if (step.joined) return text_of(step.blocks);
  if (step.kind == StepKind::reduce_apart) return fmt::format("{}{}", mark, text_of(step.blocks));
  return fmt::format("{}{}{}", mark, step.peer, text_of(step.blocks));
}

std::uint32_t max_rounds(const Schedule& schedule, std::uint32_t channel) {
  std::uint32_t longest = 0;
  for (Rank rank = 0; rank < schedule.ranks(); ++rank)
    longest = std::max(longest, schedule.rounds(rank, channel));
  return longest;
}

/// The steps of a round. Ranks can have fewer rounds than others; then the list is empty.
std::vector<Step> steps_of(const Schedule& schedule, Rank rank, std::uint32_t channel, std::uint32_t round) {
  if (round >= schedule.rounds(rank, channel)) return {};
  StepList step_list;
  schedule.emit(rank, channel, round, step_list);
  return {step_list.steps().begin(), step_list.steps().end()};
}

std::string without_trailing_spaces(std::string line) {
  line.erase(line.find_last_not_of(' ') + 1);
  return line + "\n";
}

/// The table of one channel. Each column is as wide as its longest cell.
std::string table_of_channel(const Schedule& schedule, std::uint32_t channel,
                             const std::vector<Rank>& ranks) {
  std::vector<std::vector<std::string>> cells;
  std::vector<std::size_t> widths;
  for (const Rank rank : ranks) widths.push_back(fmt::format("rank {}", rank).size());
  for (std::uint32_t round = 0; round < max_rounds(schedule, channel); ++round) {
    auto& row = cells.emplace_back();
    for (std::size_t column = 0; column < ranks.size(); ++column) {
      std::string cell;
      for (const Step& step : steps_of(schedule, ranks[column], channel, round)) {
        if (!cell.empty() && !step.joined) cell += ' ';
        cell += text_of(step);
      }
      widths[column] = std::max(widths[column], cell.size());
      row.push_back(std::move(cell));
    }
  }
  std::string line = "round";
  for (std::size_t column = 0; column < ranks.size(); ++column)
    line += fmt::format("  {:<{}}", fmt::format("rank {}", ranks[column]), widths[column]);
  std::string text = without_trailing_spaces(line);
  for (std::size_t round = 0; round < cells.size(); ++round) {
    line = fmt::format("{:>5}", round);
    for (std::size_t column = 0; column < ranks.size(); ++column)
      line += fmt::format("  {:<{}}", cells[round][column], widths[column]);
    text += without_trailing_spaces(line);
  }
  return text;
}

// ---- the time axis

/// A message, with the times at which its sender begins a round and its receiver completes a round.
struct Message {
  Rank from = -1;
  Rank to = -1;
  std::uint32_t sent = 0;
  std::uint32_t received = 0;
  StepKind kind = StepKind::recv;  ///< what the receiver does with the message
  std::string blocks = {};
};

/// Executes one channel on a time axis that all ranks share, and on which each message takes one unit.
/// Round numbers cannot serve as that axis, because each rank counts its own: in a tree, a child sends in its
/// round 2 what the parent receives in its round 0.
///
/// Only the messages in flight are kept, so a large ring needs little memory.
class Timeline {
 public:
  /// Receives each round that has steps, with its messages, after the round has ended at time `end`.
  using Visitor = std::function<void(Rank rank, std::uint32_t end, std::span<const Step> steps,
                                     std::span<const Message> received)>;

  Timeline(const Schedule& schedule, std::uint32_t channel, const Visitor& visit = {})
      : schedule_(schedule), channel_(channel), cursors_(static_cast<std::size_t>(schedule.ranks())) {
    for (bool has_advanced = true; std::exchange(has_advanced, false);) {
      for (Rank rank = 0; rank < schedule.ranks(); ++rank) has_advanced |= advance(rank, visit);
    }
  }

  /// The length of the critical path, which is the longest chain of messages that wait for each other. The
  /// rounds of a single rank do not tell it: in a tree, each rank has only a few, however deep the tree is.
  std::uint32_t length() const { return std::ranges::max(cursors_, {}, &Cursor::time).time; }

 private:
  /// The progress of one rank.
  struct Cursor {
    std::uint32_t next_round = 0;
    std::uint32_t time = 0;   ///< when the last message so far has arrived
    std::vector<Step> steps;  ///< of the open round; empty between rounds
    std::size_t next_step = 0;
    std::vector<Message> received;
  };

  /// Begins the next round of a rank, or ends its open round. Returns false if the rank can do neither.
  bool advance(Rank rank, const Visitor& visit) {
    Cursor& cursor = cursors_[static_cast<std::size_t>(rank)];
    if (cursor.steps.empty()) {
      if (cursor.next_round == schedule_.rounds(rank, channel_)) return false;
      cursor.steps = steps_of(schedule_, rank, channel_, cursor.next_round++);
      send(rank, cursor);
      return true;
    }
    if (!receive(rank, cursor)) return false;
    for (Message& message : cursor.received) message.received = cursor.time;
    if (visit) visit(rank, cursor.time, cursor.steps, cursor.received);
    cursor = {.next_round = cursor.next_round, .time = cursor.time, .steps = {}, .received = {}};
    return true;
  }

  void send(Rank rank, const Cursor& cursor) {
    auto latest = in_flight_.end();
    for (const Step& step : cursor.steps) {
      if (step.kind != StepKind::send) continue;
      if (!step.joined)
        latest = in_flight_.insert({{rank, step.peer}, {.from = rank, .to = step.peer, .sent = cursor.time}});
      latest->second.blocks += text_of(step.blocks);
    }
  }

  /// Takes the messages of the open round. Returns false if one of them has not been sent yet.
  bool receive(Rank rank, Cursor& cursor) {
    for (; cursor.next_step < cursor.steps.size(); ++cursor.next_step) {
      const Step& step = cursor.steps[cursor.next_step];
      if (step.kind == StepKind::send || step.kind == StepKind::reduce_apart || step.joined) continue;
      const std::pair route(step.peer, rank);
      const auto oldest = in_flight_.lower_bound(route);
      if (oldest == in_flight_.end() || oldest->first != route) return false;
      Message& message = cursor.received.emplace_back(std::move(in_flight_.extract(oldest).mapped()));
      message.kind = step.kind;
      cursor.time = std::max(cursor.time, message.sent + 1);
    }
    return true;
  }

  const Schedule& schedule_;
  std::uint32_t channel_;
  std::vector<Cursor> cursors_;
  std::multimap<std::pair<Rank, Rank>, Message> in_flight_;  ///< by sender and receiver, oldest first
};

// ---- drawing; all lengths are in pixels

constexpr int column_width = 90;
constexpr int row_height = 70;
constexpr int left_margin = 80;
constexpr int top_margin = 110;
constexpr int label_height = 13;
constexpr int character_width = 7;  // of a digit in a label; the other characters are narrower

std::string_view colour_of(StepKind receive) {
  if (receive == StepKind::recv) return "#1a7f5a";
  return receive == StepKind::recv_reduce ? "#c2410c" : "#6d28d9";
}

struct Point {
  int x = 0;
  int y = 0;
};

/// Places the labels of arrows so that none covers another.
class Labels {
 public:
  /// Puts a label above the arrow, and close to the sender if there is room, because the arrows of a round
  /// cross further on. A label that fits nowhere is left out; the table of explain() shows its blocks.
  void add(Point from, Point to, const Message& message) {
    const int width = character_width * static_cast<int>(message.blocks.size());
    for (const int eighths : {2, 1, 3, 4, 5, 6, 7}) {
      const Point anchor{from.x + (to.x - from.x) * eighths / 8, from.y + (to.y - from.y) * eighths / 8 - 4};
      const Box box{to.x > from.x ? anchor.x : anchor.x - width, width};
      if (box.left < left_margin || !is_free(box, anchor.y)) continue;
      boxes_.emplace(anchor.y, box);
      svg_ +=
          fmt::format("<text x='{}' y='{}' class='label' text-anchor='{}' fill='{}'>{}</text>\n", anchor.x,
                      anchor.y, to.x > from.x ? "start" : "end", colour_of(message.kind), message.blocks);
      return;
    }
  }

  const std::string& svg() const { return svg_; }

 private:
  struct Box {
    int left = 0;
    int width = 0;
  };

  bool is_free(Box box, int baseline) const {
    return std::none_of(boxes_.upper_bound(baseline - label_height),
                        boxes_.lower_bound(baseline + label_height), [&](const auto& entry) {
                          const Box& other = entry.second;
                          return box.left < other.left + other.width && other.left < box.left + box.width;
                        });
  }

  std::multimap<int, Box> boxes_;  ///< by the vertical position of the baseline
  std::string svg_;
};

/// Draws one channel below the vertical position `top`, and moves `top` to the place of the next channel.
std::string draw_channel(const Schedule& schedule, std::uint32_t channel, int& top) {
  std::vector<Message> messages;
  std::vector<std::pair<Rank, std::uint32_t>> sums;  // where and when a rank adds what it has kept apart
  const Timeline timeline(
      schedule, channel,
      [&](Rank rank, std::uint32_t end, std::span<const Step> steps, std::span<const Message> received) {
        messages.insert(messages.end(), received.begin(), received.end());
        if (std::ranges::count(steps, StepKind::reduce_apart, &Step::kind) > 0) sums.emplace_back(rank, end);
      });
  std::ranges::sort(messages, {},
                    [](const Message& each) { return std::tuple(each.from, each.to, each.sent); });
  const auto x = [](Rank rank) { return left_margin + rank * column_width + column_width / 2; };
  const auto y = [&](std::uint32_t time) { return top + static_cast<int>(time) * row_height; };
  const int rows = static_cast<int>(timeline.length());
  const int bottom = top + rows * row_height;
  std::string svg;
  if (schedule.channels() > 1)
    svg += fmt::format("<text x='16' y='{}' class='small'>channel {}</text>\n", top - 24, channel);
  for (int row = 0; row < rows; ++row) {
    const int line = top + row * row_height;
    svg += fmt::format("<text x='16' y='{}' class='small'>time {}</text>\n", line + row_height / 2, row);
    svg += fmt::format("<line x1='{0}' y1='{1}' x2='{2}' y2='{1}' class='grid'/>\n", left_margin, line,
                       x(schedule.ranks()) - column_width / 2);
  }
  for (Rank rank = 0; rank < schedule.ranks(); ++rank)
    svg +=
        fmt::format("<line x1='{0}' y1='{1}' x2='{0}' y2='{2}' class='life'/>\n", x(rank), top - 10, bottom);
  for (const auto& [rank, time] : sums)
    svg += fmt::format("<circle cx='{}' cy='{}' r='6' fill='#6d28d9'/>\n", x(rank), y(time) - 6);
  // If every rank sends to every other, nobody could tell to which arrow a label belongs.
  const bool has_labels = std::ssize(messages) <= 2L * schedule.ranks() * rows;
  Labels labels;
  for (const Message& message : messages) {
    const Point from{x(message.from), y(message.sent) + 10};
    const Point to{x(message.to), y(message.received) - 16};
    svg += fmt::format(
        "<line x1='{}' y1='{}' x2='{}' y2='{}' stroke='{}' class='message' marker-end='url(#{})'/>\n", from.x,
        from.y, to.x, to.y, colour_of(message.kind), name_of(message.kind));
    if (has_labels) labels.add(from, to, message);
  }
  top = bottom + 50;
  return svg + labels.svg();
}

std::string legend(int y) {
  std::string svg;
  int x = left_margin;
  for (const auto& [kind, text] :
       {std::pair(StepKind::recv, "overwrites"), std::pair(StepKind::recv_reduce, "adds"),
        std::pair(StepKind::recv_apart, "adds later, at the dot")}) {
    svg += fmt::format(
        "<line x1='{}' y1='{}' x2='{}' y2='{}' stroke='{}' class='message' marker-end='url(#{})'/>\n", x, y,
        x + 30, y, colour_of(kind), name_of(kind));
    svg += fmt::format("<text x='{}' y='{}' class='small'>{}</text>\n", x + 38, y + 4, text);
    x += 150;
  }
  return svg;
}

}  // namespace

std::string explain(const Schedule& schedule, std::optional<Rank> only) {
  std::vector<Rank> ranks;
  for (Rank rank = 0; rank < schedule.ranks(); ++rank) {
    if (!only || rank == *only) ranks.push_back(rank);
  }
  std::string text;
  for (std::uint32_t channel = 0; channel < schedule.channels(); ++channel) {
    if (schedule.channels() > 1) text += fmt::format("{}channel {}\n", channel == 0 ? "" : "\n", channel);
    text += table_of_channel(schedule, channel, ranks);
  }
  return text;
}

std::string summary_of(const Schedule& schedule) {
  std::size_t messages = 0;
  std::size_t blocks = 0;
  for (Rank rank = 0; rank < schedule.ranks(); ++rank) {
    std::size_t rank_messages = 0;
    std::size_t rank_blocks = 0;
    for (std::uint32_t channel = 0; channel < schedule.channels(); ++channel) {
      for (std::uint32_t round = 0; round < schedule.rounds(rank, channel); ++round) {
        for (const Step& step : steps_of(schedule, rank, channel, round)) {
          if (step.kind != StepKind::send) continue;
          rank_messages += step.joined ? 0 : 1;
          rank_blocks += step.blocks.size();
        }
      }
    }
    messages = std::max(messages, rank_messages);
    blocks = std::max(blocks, rank_blocks);
  }
  const CheckResult verdict = check(schedule);
  if (!verdict.correct) return fmt::format("NOT CORRECT: {}\n", verdict.first_error);
  std::uint32_t rounds = 0;
  for (std::uint32_t channel = 0; channel < schedule.channels(); ++channel)
    rounds = std::max(rounds, Timeline(schedule, channel).length());
  const std::string text = fmt::format(
      "{} rounds on the critical path; the busiest rank sends {} messages, {} blocks = {:.3g} of the "
      "buffer\n",
      rounds, messages, blocks, static_cast<double>(blocks) / schedule.blocks());
  return text + fmt::format("proved: correct, {}, {}\n",
                            verdict.equal_bits ? "equal bits on all ranks" : "bits differ between ranks",
                            verdict.canonical ? "canonical order" : "not in canonical order");
}

std::string draw_svg(const Schedule& schedule, std::string_view title) {
  std::string body;
  int top = top_margin;
  for (std::uint32_t channel = 0; channel < schedule.channels(); ++channel)
    body += draw_channel(schedule, channel, top);
  for (Rank rank = 0; rank < schedule.ranks(); ++rank) {
    body += fmt::format("<text x='{}' y='{}' class='head'>rank {}</text>\n",
                        left_margin + rank * column_width + column_width / 2, 78, rank);
  }
  const int width = std::max(left_margin + schedule.ranks() * column_width + 20, 640);
  std::string svg =
      fmt::format("<svg xmlns='http://www.w3.org/2000/svg' width='{0}' height='{1}' viewBox='0 0 {0} {1}'>\n",
                  width, top);
  svg +=
      "<style>text{font-family:sans-serif} .title{font-size:18px;font-weight:bold} "
      ".head{font-size:13px;text-anchor:middle;font-weight:bold}"
      " .small{font-size:12px;fill:#444} "
      ".label{font-size:11px;paint-order:stroke;stroke:#fff;stroke-width:3px}"
      " .grid{stroke:#eee} .life{stroke:#999;stroke-width:1.5} "
      ".message{stroke-width:1.8;fill:none}</style>\n<defs>\n";
  for (const StepKind kind : {StepKind::recv, StepKind::recv_reduce, StepKind::recv_apart}) {
    svg += fmt::format(
        "<marker id='{}' viewBox='0 0 8 8' refX='8' refY='4' markerWidth='7' markerHeight='7' orient='auto'>"
        "<path d='M0,0 L8,4 L0,8 z' fill='{}'/></marker>\n",
        name_of(kind), colour_of(kind));
  }
  svg += fmt::format(
      "</defs>\n<rect width='100%' height='100%' fill='white'/>\n<text x='16' y='28' "
      "class='title'>{}</text>\n",
      title);
  return svg + legend(50) + body + "</svg>\n";
}

}  // namespace tutti::schedule
