#include "schedule/explain.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <map>
#include <tuple>
#include <vector>

#include "schedule/simulator.hpp"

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

// ---- drawing; all lengths are in pixels

constexpr int column_width = 90;
constexpr int row_height = 70;
constexpr int left_margin = 80;
constexpr int top_margin = 110;

std::string_view colour_of(StepKind receive) {
  if (receive == StepKind::recv) return "#1a7f5a";
  return receive == StepKind::recv_reduce ? "#c2410c" : "#6d28d9";
}

/// An arrow of the drawing.
struct Message {
  Rank from = -1;
  Rank to = -1;
  std::uint32_t sent = 0;      ///< round of the sender
  std::uint32_t received = 0;  ///< round of the receiver
  StepKind kind = StepKind::recv;
  std::string blocks;
};

/// All messages of a channel. The n-th send from one rank to another belongs to the n-th receive there.
std::vector<Message> messages_of(const Schedule& schedule, std::uint32_t channel) {
  std::map<std::tuple<Rank, Rank, std::size_t>, Message> found;
  std::map<std::pair<Rank, Rank>, std::size_t> sends;
  std::map<std::pair<Rank, Rank>, std::size_t> receives;
  for (Rank rank = 0; rank < schedule.ranks(); ++rank) {
    for (std::uint32_t round = 0; round < schedule.rounds(rank, channel); ++round) {
      for (const Step& step : steps_of(schedule, rank, channel, round)) {
        if (step.kind == StepKind::reduce_apart) continue;
        const bool sends_it = step.kind == StepKind::send;
        const std::pair pair = sends_it ? std::pair(rank, step.peer) : std::pair(step.peer, rank);
        std::size_t& count = sends_it ? sends[pair] : receives[pair];
        const std::size_t n = step.joined ? count - 1 : count++;
        Message& message = found[{pair.first, pair.second, n}];
        message.from = pair.first;
        message.to = pair.second;
        if (sends_it) message.blocks += text_of(step.blocks);
        (sends_it ? message.sent : message.received) = round;
        if (!sends_it) message.kind = step.kind;
      }
    }
  }
  std::vector<Message> messages;
  for (const auto& [key, message] : found) messages.push_back(message);
  return messages;
}

/// Places the rounds of one channel on a time axis that all ranks share. Round numbers cannot serve as that
/// axis, because each rank counts its own: in a tree, a child sends in its round 2 what the parent receives
/// in its round 0.
class Timeline {
 public:
  Timeline(const Schedule& schedule, std::uint32_t channel, const std::vector<Message>& messages) {
    for (Rank rank = 0; rank < schedule.ranks(); ++rank) {
      auto& rounds = rounds_.emplace_back();
      for (std::uint32_t round = 0; round < schedule.rounds(rank, channel); ++round) {
        if (!steps_of(schedule, rank, channel, round).empty()) rounds[round] = {round, round};
      }
    }
    // Only a schedule that deadlocks would need more passes than it has messages.
    for (std::size_t pass = 0; pass < messages.size() && delay_receives(messages); ++pass)
      delay_later_rounds();
    for (const Message& message : messages) first_ = std::min(first_, at(message.from, message.sent).begin);
    for (const Message& message : messages)
      rows_ = std::max(rows_, end_row(message.to, message.received) + 1);
  }

  /// The row in which a rank sends the messages of a round.
  std::uint32_t begin_row(Rank rank, std::uint32_t round) const { return at(rank, round).begin - first_; }

  /// The row in which a rank has received all messages of a round.
  std::uint32_t end_row(Rank rank, std::uint32_t round) const { return at(rank, round).end - first_; }

  std::uint32_t rows() const { return rows_; }

 private:
  struct Interval {
    std::uint32_t begin = 0;
    std::uint32_t end = 0;
  };

  const Interval& at(Rank rank, std::uint32_t round) const {
    return rounds_[static_cast<std::size_t>(rank)].at(round);
  }

  /// A round cannot end before its messages have been sent. Returns whether that has delayed any round.
  bool delay_receives(const std::vector<Message>& messages) {
    bool has_delayed = false;
    for (const Message& message : messages) {
      const std::uint32_t sent = at(message.from, message.sent).begin;
      std::uint32_t& end = rounds_[static_cast<std::size_t>(message.to)].at(message.received).end;
      has_delayed = has_delayed || end < sent;
      end = std::max(end, sent);
    }
    return has_delayed;
  }

  /// A round begins after the previous round of its rank has ended.
  void delay_later_rounds() {
    for (auto& rounds : rounds_) {
      std::uint32_t earliest = 0;
      for (auto& [round, interval] : rounds) {
        interval.begin = std::max(interval.begin, earliest);
        interval.end = std::max(interval.end, interval.begin);
        earliest = interval.end + 1;
      }
    }
  }

  std::vector<std::map<std::uint32_t, Interval>> rounds_;  ///< of each rank; only rounds that have steps
  std::uint32_t first_ = std::numeric_limits<std::uint32_t>::max();  ///< the time of the first message
  std::uint32_t rows_ = 0;
};

/// Draws one channel below the vertical position `top`.
std::string draw_channel(const Schedule& schedule, std::uint32_t channel,
                         const std::vector<Message>& messages, const Timeline& timeline, int top) {
  std::string svg;
  const auto x = [](Rank rank) { return left_margin + rank * column_width + column_width / 2; };
  const auto y = [top](std::uint32_t row) { return top + static_cast<int>(row) * row_height; };
  const std::uint32_t rows = timeline.rows();
  if (schedule.channels() > 1)
    svg += fmt::format("<text x='16' y='{}' class='small'>channel {}</text>\n", top - 24, channel);
  for (std::uint32_t row = 0; row < rows; ++row) {
    svg += fmt::format("<text x='16' y='{}' class='small'>time {}</text>\n", y(row) + row_height / 2, row);
    svg += fmt::format("<line x1='{}' y1='{}' x2='{}' y2='{}' class='grid'/>\n", left_margin, y(row),
                       x(schedule.ranks()) - column_width / 2, y(row));
  }
  for (Rank rank = 0; rank < schedule.ranks(); ++rank) {
    svg +=
        fmt::format("<line x1='{0}' y1='{1}' x2='{0}' y2='{2}' class='life'/>\n", x(rank), top - 10, y(rows));
    for (std::uint32_t round = 0; round < schedule.rounds(rank, channel); ++round) {
      for (const Step& step : steps_of(schedule, rank, channel, round)) {
        if (step.kind == StepKind::reduce_apart)
          svg += fmt::format("<circle cx='{}' cy='{}' r='6' fill='#6d28d9'/>\n", x(rank),
                             y(timeline.end_row(rank, round)) + row_height - 6);
      }
    }
  }
  // Labels would cover each other if every rank sends to every other. The table shows the blocks, too.
  const bool labels = messages.size() <= 2UL * static_cast<std::size_t>(schedule.ranks()) * rows;
  for (const Message& message : messages) {
    const int x1 = x(message.from);
    const int x2 = x(message.to);
    const int y1 = y(timeline.begin_row(message.from, message.sent)) + 10;
    const int y2 = y(timeline.end_row(message.to, message.received)) + row_height - 16;
    svg += fmt::format(
        "<line x1='{}' y1='{}' x2='{}' y2='{}' stroke='{}' class='message' marker-end='url(#{})'/>\n", x1, y1,
        x2, y2, colour_of(message.kind), name_of(message.kind));
    if (!labels) continue;
    // Labels are placed near the sender, because the arrows of a round cross further on.
    svg += fmt::format("<text x='{}' y='{}' class='label' text-anchor='{}' fill='{}'>{}</text>\n",
                       x1 + (x2 - x1) / 4, y1 + (y2 - y1) / 4 - 4, x2 > x1 ? "start" : "end",
                       colour_of(message.kind), message.blocks);
  }
  return svg;
}

/// The length of the longest chain of messages that wait for each other. The rounds of a single rank do not
/// tell that: in a tree, each rank has only a few, however deep the tree is.
long critical_path(const Schedule& schedule) {
  const NetworkModel only_latency{.link = {.latency_s = 1, .further_message = 0}};
  return std::lround(Simulator(schedule).seconds(only_latency, {1}));
}

std::string legend(int y) {
  std::string svg;
  int x = left_margin;
  for (const auto& [kind, text] :
       {std::pair(StepKind::recv, "overwrites"), std::pair(StepKind::recv_reduce, "adds"),
        std::pair(StepKind::recv_apart, "kept apart; dot: all added")}) {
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
  const std::string text = fmt::format(
      "{} rounds on the critical path; the busiest rank sends {} messages, {} blocks = {:.3g} of the "
      "buffer\n",
      critical_path(schedule), messages, blocks, static_cast<double>(blocks) / schedule.blocks());
  return text + fmt::format("proved: correct, {}, {}\n",
                            verdict.equal_bits ? "equal bits on all ranks" : "bits differ between ranks",
                            verdict.canonical ? "canonical order" : "not in canonical order");
}

std::string draw_svg(const Schedule& schedule, std::string_view title) {
  std::string body;
  int top = top_margin;
  for (std::uint32_t channel = 0; channel < schedule.channels(); ++channel) {
    const std::vector<Message> messages = messages_of(schedule, channel);
    const Timeline timeline(schedule, channel, messages);
    body += draw_channel(schedule, channel, messages, timeline, top);
    top += static_cast<int>(timeline.rows()) * row_height + 50;
  }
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
