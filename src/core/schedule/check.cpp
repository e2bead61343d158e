// Executes a schedule with symbols instead of numbers. Sends wait for their receives, as in a rendezvous
// protocol, so that a schedule that relies on buffering does not end. Each contribution is a 64-bit number. A
// block holds the wrapping sum of its contributions, which shows that all are included once, and a hash of
// its addition tree. The hash is commutative, like the reduction loops, but not associative: equal hashes
// mean equal trees and equal bits.
//
// A message never moves a value to another block, so a symbol need not name its block. Consecutive blocks
// that all steps of a rank treat alike can therefore share one symbol; see Cells.
#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "base/canonical.hpp"
#include "base/error.hpp"
#include "base/random.hpp"
#include "schedule/pairing.hpp"
#include "schedule/schedule.hpp"

namespace tutti::schedule {
namespace {

using base::mix;

/// Up to this rank count, a block also holds the exact set of its contributors, for better error messages.
constexpr Rank exact_limit = 64;

/// The symbolic value of a block.
struct Value {
  std::uint64_t sum = 0;   ///< wrapping sum of the contributions
  std::uint64_t tree = 0;  ///< hash of the addition tree
  std::uint64_t set = 0;   ///< bit r: includes the contribution of rank r; 0 above exact_limit ranks
  friend bool operator==(const Value&, const Value&) = default;
};

/// The content of a block: nothing, an input to which nothing was added, or anything else.
enum class Holds : std::uint8_t { nothing, contribution, something };

std::uint64_t add_trees(std::uint64_t a, std::uint64_t b) {
  return mix((a ^ b) * 0x9e3779b97f4a7c15ULL + (a + b));
}

struct Defect {
  std::string text;
};

template <class... Args>
[[noreturn]] void defect(fmt::format_string<Args...> format, Args&&... args) {
  throw Defect{fmt::format(format, std::forward<Args>(args)...)};
}

/// Divides the blocks of each rank into cells: ranges of blocks that have one symbolic value. With a cell for
/// each block, halving-doubling on p ranks needs p² values, which are gigabytes at 10,000 ranks. Its steps
/// cut the buffer of a rank in only log p places.
class Cells {
 public:
  /// A cell for each block.
  explicit Cells(const Schedule& schedule)
      : blocks_(schedule.blocks()), count_(static_cast<std::size_t>(schedule.ranks()) * blocks_) {}

  /// The largest cells that no step divides.
  static Cells coarsest(const Schedule& schedule) {
    Cells cells(schedule);
    StepList steps;
    const bool results_differ_by_block = properties_of(schedule.collective()).output_by_rank;
    if (results_differ_by_block || cuts_of(schedule, 0, steps).size() > schedule.blocks()) return cells;
    for (Rank rank = 0; rank < schedule.ranks(); ++rank) {
      const std::vector<std::uint32_t> cuts = cuts_of(schedule, rank, steps);
      cells.first_of_rank_.push_back(cells.ends_.size());
      cells.ends_.insert(cells.ends_.end(), cuts.begin() + 1, cuts.end());
    }
    cells.count_ = cells.ends_.size();
    cells.first_of_rank_.push_back(cells.count_);
    return cells;
  }

  std::size_t count() const { return count_; }

  /// The index of the cell that contains a block, among the cells of all ranks.
  std::size_t index(Rank rank, std::uint32_t block) const {
    const auto r = static_cast<std::size_t>(rank);
    if (ends_.empty()) return r * blocks_ + block;
    const std::uint32_t* const all = ends_.data();
    return static_cast<std::size_t>(
        std::upper_bound(all + first_of_rank_[r], all + first_of_rank_[r + 1], block) - all);
  }

  /// The first block after that cell.
  std::uint32_t next(Rank rank, std::uint32_t block) const {
    return ends_.empty() ? block + 1 : ends_[index(rank, block)];
  }

 private:
  /// The sorted boundaries of the cells of a rank, from 0 to the number of blocks.
  static std::vector<std::uint32_t> cuts_of(const Schedule& schedule, Rank rank, StepList& steps) {
    std::vector<std::uint32_t> cuts{0, schedule.blocks()};
    const auto cut_around = [&](Block blocks) {
      for (const std::uint32_t cut : {blocks.first, blocks.last})
        cuts.push_back(std::min(cut, schedule.blocks()));
    };
    const auto own = static_cast<std::uint32_t>(rank);
    if (is_by_rank(schedule.collective())) cut_around({own, own + 1});
    for (std::uint32_t channel = 0; channel < schedule.channels(); ++channel) {
      for (std::uint32_t round = 0; round < schedule.rounds(rank, channel); ++round) {
        schedule.emit(rank, channel, round, steps);
        for (const Step& step : steps.steps()) cut_around(step.blocks);
      }
    }
    std::ranges::sort(cuts);
    cuts.erase(std::unique(cuts.begin(), cuts.end()), cuts.end());
    return cuts;
  }

  std::uint32_t blocks_;
  std::size_t count_;
  std::vector<std::uint32_t> ends_;         ///< where each cell ends; empty if each block is a cell
  std::vector<std::size_t> first_of_rank_;  ///< index into ends_
};

/// Thrown when the blocks of one cell would get different values.
struct CellsTooCoarse {};

class Checker {
 public:
  Checker(const Schedule& schedule, Cells cells)
      : schedule_(schedule),
        cells_(std::move(cells)),
        p_(schedule.ranks()),
        blocks_(schedule.blocks()),
        channels_(schedule.channels()),
        exact_(p_ <= exact_limit),
        values_(cells_.count()),
        holds_(values_.size(), Holds::nothing),
        received_(values_.size(), 0),
        channel_of_(channels_ > 1 ? values_.size() : 0, no_channel),
        cursors_(static_cast<std::size_t>(p_) * channels_),
        apart_(static_cast<std::size_t>(p_)) {
    start();
  }

  CheckResult run() {
    CheckResult verdict;
    try {
      for (std::size_t cursor = 0; cursor < cursors_.size(); ++cursor) ready_.push_back(cursor);
      while (!ready_.empty()) {
        const std::size_t cursor = ready_.back();
        ready_.pop_back();
        advance(cursor);
      }
      find_stuck();
      conclude(verdict);
    } catch (const Defect& found) {
      verdict = {};
      verdict.first_error = found.text;
    }
    verdict.steps = steps_;
    return verdict;
  }

 private:
  static constexpr std::uint8_t no_channel = 255;

  /// A received message. Its values are applied at the end of the round.
  struct Arrived {
    StepKind kind;
    Rank peer;
    Block blocks;
    std::size_t first;  ///< index of its first value in Cursor::incoming
  };

  /// The progress of one channel on one rank.
  struct Cursor {
    std::uint32_t round = 0;
    std::uint32_t open = 0;  ///< messages of the round that have no counterpart yet
    bool posted = false;     ///< whether the steps of the round were executed
    std::vector<Arrived> arrived;
    std::vector<Value> incoming;
    std::vector<Block> sums_apart;
  };

  /// A contribution that is kept apart.
  struct Contribution {
    Rank peer;
    std::uint32_t block;
    Value value;
    Block received;  ///< all blocks of its message; they must also be added in one step
  };

  std::size_t at(Rank rank, std::uint32_t block) const { return cells_.index(rank, block); }

  Rank rank_of(std::size_t cursor) const { return static_cast<Rank>(cursor / channels_); }

  std::uint32_t channel_of(std::size_t cursor) const {
    return static_cast<std::uint32_t>(cursor % channels_);
  }

  std::string where(std::size_t cursor) const {
    return fmt::format("rank {} channel {} round {}", rank_of(cursor), channel_of(cursor),
                       cursors_[cursor].round);
  }

  Value contribution(Rank rank) const {
    const std::uint64_t n = mix(static_cast<std::uint64_t>(rank) + 1);
    return {n, mix(n), exact_ ? std::uint64_t{1} << static_cast<unsigned>(rank % exact_limit) : 0};
  }

  bool reduces() const { return is_reduction(schedule_.collective()); }

  void start() {
    for (Rank rank = 0; rank < p_; ++rank) rank_total_ += contribution(rank).sum;
    for (Rank rank = 0; rank < p_; ++rank) {
      for (std::uint32_t block = 0; block < blocks_; block = cells_.next(rank, block)) {
        if (!has_input(schedule_.collective(), rank, schedule_.root(), block)) continue;
        values_[at(rank, block)] = contribution(rank);
        holds_[at(rank, block)] = Holds::contribution;
      }
    }
  }

  /// The value of a block at the end.
  Value expected(Rank rank, std::uint32_t block) const {
    if (schedule_.collective() == Collective::broadcast) return contribution(schedule_.root());
    if (schedule_.collective() == Collective::allgather) return contribution(static_cast<Rank>(block));
    if (schedule_.collective() == Collective::alltoall)
      return contribution((rank + p_ - static_cast<Rank>(block)) % p_);
    const std::uint64_t everybody = p_ == exact_limit
                                        ? ~std::uint64_t{0}
                                        : (std::uint64_t{1} << static_cast<unsigned>(p_ % exact_limit)) - 1;
    return {rank_total_, 0, exact_ ? everybody : 0};
  }

  std::uint64_t canonical_tree() const {
    return base::canonical_sum(
        static_cast<std::uint32_t>(p_),
        [&](std::uint32_t rank) { return contribution(static_cast<Rank>(rank)).tree; }, add_trees);
  }

  void advance(std::size_t index) {
    Cursor& cursor = cursors_[index];
    const Rank rank = rank_of(index);
    const std::uint32_t channel = channel_of(index);
    const std::uint32_t rounds = schedule_.rounds(rank, channel);
    for (;;) {
      if (cursor.open > 0) return;  // ready_ can name a cursor that an earlier call took to its next round
      if (cursor.posted) {
        finish_round(index);
        ++cursor.round;
        cursor.posted = false;
      }
      if (cursor.round >= rounds) return;
      schedule_.emit(rank, channel, cursor.round, step_list_);
      cursor.posted = true;
      post(index);
    }
  }

  void post(std::size_t index) {
    Cursor& cursor = cursors_[index];
    const Rank rank = rank_of(index);
    const auto steps = step_list_.steps();
    // All messages are counted before the first one is matched. Otherwise the round could end too early.
    for (const Step& step : steps) {
      check_step(index, step);
      const Step* const before = &step == steps.data() ? nullptr : &step - 1;
      if (step.joined && (before == nullptr || before->kind != step.kind || before->peer != step.peer))
        defect("{}: joins block {} to no message", where(index), step.blocks.first);
      if (step.kind != StepKind::reduce_apart) ++cursor.open;
    }
    for (const Step& step : steps) {
      ++steps_;
      if (step.kind == StepKind::reduce_apart) {
        cursor.sums_apart.push_back(step.blocks);
        continue;
      }
      const bool sends = step.kind == StepKind::send;
      const UnmatchedStep own{rank, step};
      const Rank from = sends ? rank : step.peer;
      const Rank to = sends ? step.peer : rank;
      if (const auto other = pairing_.match(from, to, channel_of(index), sends, own)) {
        sends ? deliver(own, *other, channel_of(index)) : deliver(*other, own, channel_of(index));
      }
    }
  }

  void check_step(std::size_t index, const Step& step) {
    const Rank rank = rank_of(index);
    if (step.blocks.first >= step.blocks.last || step.blocks.last > blocks_) {
      defect("{}: {} of blocks [{}, {}), but the schedule has {} blocks", where(index), name_of(step.kind),
             step.blocks.first, step.blocks.last, blocks_);
    }
    if (step.kind != StepKind::reduce_apart && (step.peer < 0 || step.peer >= p_ || step.peer == rank)) {
      defect("{}: {} has peer {}; expected another rank below {}", where(index), name_of(step.kind),
             step.peer, p_);
    }
    const std::uint32_t stamp = cursors_[index].round + 1;
    for (std::uint32_t block = step.blocks.first; block < step.blocks.last;
         block = cells_.next(rank, block)) {
      if (channels_ > 1) {
        std::uint8_t& owner = channel_of_[at(rank, block)];
        if (owner == no_channel) owner = static_cast<std::uint8_t>(channel_of(index));
        if (owner != channel_of(index))
          defect("{}: block {} is also used by channel {}", where(index), block, owner);
      }
      if (step.kind == StepKind::send) {
        if (holds_[at(rank, block)] == Holds::nothing) {
          defect("{}: sends block {} to rank {} before it holds anything", where(index), block, step.peer);
        }
      } else if (step.kind != StepKind::recv_apart) {
        std::uint32_t& last = received_[at(rank, block)];
        if (last == stamp) defect("{}: block {} is written twice in one round", where(index), block);
        last = stamp;
      }
    }
  }

  /// Copies the values of a send to its receive and completes both.
  void deliver(const UnmatchedStep& send, const UnmatchedStep& receive, std::uint32_t channel) {
    const std::size_t from = static_cast<std::size_t>(send.rank) * channels_ + channel;
    const std::size_t to = static_cast<std::size_t>(receive.rank) * channels_ + channel;
    const Block blocks = send.step.blocks;
    if (!(blocks == receive.step.blocks)) {
      defect("{}: sends blocks [{}, {}) to rank {}, which receives [{}, {}) (round {})", where(from),
             blocks.first, blocks.last, receive.rank, receive.step.blocks.first, receive.step.blocks.last,
             cursors_[to].round);
    }
    if (send.step.joined != receive.step.joined)
      defect("{}: sends block {} in another message than rank {} expects", where(from), blocks.first,
             receive.rank);
    Cursor& cursor = cursors_[to];
    cursor.arrived.push_back({receive.step.kind, send.rank, blocks, cursor.incoming.size()});
    // Sender and receiver may have different cell boundaries, so stop at both.
    std::uint32_t next_receiver_cell = blocks.first;
    for (std::uint32_t block = blocks.first; block < blocks.last;
         block = std::min(cells_.next(send.rank, block), next_receiver_cell)) {
      const std::size_t source = at(send.rank, block);
      if (receive.step.kind == StepKind::recv_apart && holds_[source] != Holds::contribution) {
        defect("{}: sends block {} to rank {}, which keeps it apart, but something was already added to it",
               where(from), block, receive.rank);
      }
      if (receive.step.kind == StepKind::recv && reduces() &&
          values_[source].sum != expected(receive.rank, block).sum) {
        defect("{}: sends block {} as final to rank {}, but its sum is not complete", where(from), block,
               receive.rank);
      }
      if (block == next_receiver_cell) {
        cursor.incoming.push_back(values_[source]);
        next_receiver_cell = cells_.next(receive.rank, block);
      }
      if (values_[source] != cursor.incoming.back()) throw CellsTooCoarse{};
    }
    close(from);
    close(to);
  }

  void close(std::size_t index) {
    if (--cursors_[index].open == 0) ready_.push_back(index);
  }

  void finish_round(std::size_t index) {
    Cursor& cursor = cursors_[index];
    const Rank rank = rank_of(index);
    for (const Arrived& message : cursor.arrived) {
      std::size_t next_value = message.first;
      for (std::uint32_t block = message.blocks.first; block < message.blocks.last;
           block = cells_.next(rank, block)) {
        const Value& value = cursor.incoming[next_value++];
        if (message.kind == StepKind::recv_apart) {
          apart_[static_cast<std::size_t>(rank)].push_back({message.peer, block, value, message.blocks});
        } else {
          apply(index, message, block, value);
        }
      }
    }
    for (const Block blocks : cursor.sums_apart) {
      for (std::uint32_t block = blocks.first; block < blocks.last; block = cells_.next(rank, block))
        add_apart(index, block, blocks);
    }
    cursor.arrived.clear();
    cursor.incoming.clear();
    cursor.sums_apart.clear();
  }

  void apply(std::size_t index, const Arrived& message, std::uint32_t block, const Value& value) {
    Value& own = values_[at(rank_of(index), block)];
    Holds& holds = holds_[at(rank_of(index), block)];
    if (message.kind == StepKind::recv) {
      own = value;
    } else {
      if (holds == Holds::nothing) defect("{}: adds to block {}, which holds nothing", where(index), block);
      if ((own.set & value.set) != 0) {
        defect("{}: adds a contribution to block {} for the second time (received from rank {})",
               where(index), block, message.peer);
      }
      own = {own.sum + value.sum, add_trees(own.tree, value.tree), own.set | value.set};
    }
    holds = Holds::something;
  }

  void add_apart(std::size_t index, std::uint32_t block, Block added) {
    const Rank rank = rank_of(index);
    const std::size_t place = at(rank, block);
    if (holds_[place] != Holds::contribution)
      defect("{}: adds contributions kept apart to block {}, to which something was already added",
             where(index), block);
    contributions_.assign(static_cast<std::size_t>(p_), Value{});
    contributed_.assign(static_cast<std::size_t>(p_), false);
    contributions_[static_cast<std::size_t>(rank)] = values_[place];
    contributed_[static_cast<std::size_t>(rank)] = true;
    for (const Contribution& kept : apart_[static_cast<std::size_t>(rank)]) {
      if (kept.block != block) continue;
      const auto peer = static_cast<std::size_t>(kept.peer);
      if (kept.received.first != added.first || kept.received.last != added.last)
        defect("{}: blocks [{}, {}) were received from rank {} together, but are not added in one step",
               where(index), kept.received.first, kept.received.last, kept.peer);
      if (contributed_[peer])
        defect("{}: received the contribution of rank {} to block {} twice", where(index), kept.peer, block);
      contributed_[peer] = true;
      contributions_[peer] = kept.value;
    }
    const auto missing = std::find(contributed_.begin(), contributed_.end(), false);
    if (missing != contributed_.end()) {
      defect("{}: reduces block {} without the contribution of rank {}", where(index), block,
             missing - contributed_.begin());
    }
    values_[place] = base::canonical_sum(
        static_cast<std::uint32_t>(p_), [&](std::uint32_t r) { return contributions_[r]; },
        [](const Value& a, const Value& b) {
          return Value{a.sum + b.sum, add_trees(a.tree, b.tree), a.set | b.set};
        });
    holds_[place] = Holds::something;
  }

  void find_stuck() const {
    for (std::size_t index = 0; index < cursors_.size(); ++index) {
      const Cursor& cursor = cursors_[index];
      if (cursor.open == 0) continue;
      const auto waits = pairing_.find_unmatched(rank_of(index), channel_of(index));
      defect("{}: never ends: {} messages have no counterpart{}", where(index), cursor.open,
             waits ? fmt::format("; one is a {} {} rank {} of blocks [{}, {})", name_of(waits->kind),
                                 waits->kind == StepKind::send ? "to" : "from", waits->peer,
                                 waits->blocks.first, waits->blocks.last)
                   : "");
    }
  }

  void conclude(CheckResult& verdict) const {
    verdict = {.correct = true, .equal_bits = true, .canonical = true};
    const std::uint64_t tree = canonical_tree();
    for (Rank rank = 0; rank < p_; ++rank) {
      for (std::uint32_t block = 0; block < blocks_; block = cells_.next(rank, block)) {
        if (!has_output(schedule_.collective(), rank, schedule_.root(), block)) continue;
        const Value wanted = expected(rank, block);
        const Value& found = values_[at(rank, block)];
        if (holds_[at(rank, block)] == Holds::nothing) defect("rank {} ends without block {}", rank, block);
        if (found.sum != wanted.sum || found.set != wanted.set) wrong_end(rank, block, found, wanted);
        if (!reduces()) continue;
        if (found.tree != tree) verdict.canonical = false;
        // In the other reductions, only one rank gets each block.
        if (schedule_.collective() != Collective::allreduce) continue;
        for (std::uint32_t b = block; b < cells_.next(rank, block); b = cells_.next(0, b))
          if (found.tree != values_[at(0, b)].tree) verdict.equal_bits = false;
      }
    }
  }

  [[noreturn]] void wrong_end(Rank rank, std::uint32_t block, const Value& found, const Value& wanted) const {
    if (exact_ && reduces()) {
      for (Rank r = 0; r < p_; ++r) {
        if (((wanted.set & ~found.set) >> static_cast<unsigned>(r) & 1U) != 0)
          defect("rank {} ends with block {} without the contribution of rank {}", rank, block, r);
      }
    }
    defect("rank {} ends with a wrong value of block {}", rank, block);
  }

  const Schedule& schedule_;
  const Cells cells_;
  const Rank p_;
  const std::uint32_t blocks_;
  const std::uint32_t channels_;
  const bool exact_;
  std::uint64_t rank_total_ = 0;
  std::vector<Value> values_;
  std::vector<Holds> holds_;
  std::vector<std::uint32_t> received_;   ///< for each cell, 1 + the last round that wrote it
  std::vector<std::uint8_t> channel_of_;  ///< for each cell, the only channel that may use it
  std::vector<Cursor> cursors_;
  std::vector<std::vector<Contribution>> apart_;
  std::vector<Value> contributions_;
  std::vector<bool> contributed_;
  std::vector<std::size_t> ready_;  ///< cursors that may have no open message
  MessageMatcher pairing_;
  StepList step_list_;
  std::uint64_t steps_ = 0;
};

}  // namespace

CheckResult check(const Schedule& schedule) {
  try {
    return Checker(schedule, Cells::coarsest(schedule)).run();
  } catch (const CellsTooCoarse&) {
    return Checker(schedule, Cells(schedule)).run();
  }
}

}  // namespace tutti::schedule
