#include <fmt/format.h>

#include <algorithm>
#include <cerrno>
#include <fstream>
#include <memory>

#include "base/clock.hpp"
#include "base/error.hpp"
#include "base/options.hpp"
#include "bench/measure.hpp"
#include "schedule/explain.hpp"
#include "tools/command_line.hpp"
#include "tutti/session.hpp"

namespace tutti::tools {
namespace {

struct Options {
  std::string bytes;
  std::string type = "f32";
  std::string op = "sum";
  std::string order;
  std::string link_rate;
  bool measure = false;
  Rank ranks = 4;
  std::string collective = "allreduce";
  std::string algorithm;
  Rank root = 0;
  std::uint32_t radix = 0;
  Rank rank = -1;
  std::string svg;
};

/// The heading in --help of the options that require --bytes.
constexpr const char* call_group = "A call on these ranks, under mpirun";
/// The heading in --help of the options that cannot be combined with --bytes.
constexpr const char* schedule_group = "The schedule of an algorithm";

/// Throws InvalidArgument if the user has given an option that would have no effect.
void refuse_unused(const Subcommand& explain, bool has_bytes) {
  for (const Option& option : explain.options) {
    if (std::ranges::find(*explain.given, option.names) == explain.given->end()) continue;
    if (!has_bytes && option.group == call_group)
      base::fail<InvalidArgument>("{} has no effect without --bytes; add that option, such as --bytes 1M",
                                  option.names);
    if (has_bytes && option.group == schedule_group)
      base::fail<InvalidArgument>(
          "{} has no effect with --bytes, which runs a call on the ranks that mpirun starts; omit one of "
          "them",
          option.names);
  }
}

/// Explains a call on the ranks that mpirun has started.
int run_plan(const Options& options) {
  const std::uint64_t bytes = base::parse_bytes(options.bytes, "--bytes");
  bench::Options plan{.collective = schedule::parse_collective(options.collective),
                      .begin = bytes,
                      .type = dtype_from(options.type),
                      .op = op_from(options.op),
                      .root = options.root,
                      .algorithm = options.algorithm,
                      .order = options.order,
                      .phases = options.measure};
  if (!options.link_rate.empty())
    plan.wire_bytes_per_second = base::parse_rate(options.link_rate, "--link-rate");
  Session session;
  const base::SteadyClock clock;
  const std::string text = bench::explain_plan(session.world(), clock, plan);
  if (session.world().rank() == 0) fmt::print("{}", text);
  return 0;
}

int run(const Options& options) {
  if (!options.bytes.empty()) return run_plan(options);
  base::require(
      !options.algorithm.empty(),
      "choose what to explain: --algorithm NAME shows a schedule, --bytes SIZE a call on these ranks");
  const auto& algorithm =
      schedule::require_algorithm(schedule::parse_collective(options.collective), options.algorithm);
  const std::uint32_t radix = options.radix == 0 ? algorithm.radices.front() : options.radix;
  const schedule::GeneratedSchedule schedule(algorithm, options.ranks, options.root, radix);
  base::require(options.rank < options.ranks, "--rank {}: there are {} ranks", options.rank, options.ranks);
  const std::string title =
      fmt::format("{} {}, {} ranks", name_of(algorithm.collective), algorithm.name, options.ranks);
  fmt::print("{}, {} blocks\nsource: {}\n\n", title, schedule.blocks(), algorithm.source);
  fmt::print("{}\n", explain(schedule, options.rank < 0 ? std::nullopt : std::optional(options.rank)));
  fmt::print(
      ">1[0] sends block 0 to rank 1; <1[0] receives it; +1[0] adds it; ~1[0] keeps it apart; =[0] adds all "
      "that were kept apart\n");
  fmt::print("{}", summary_of(schedule));
  if (options.svg.empty()) return 0;
  std::ofstream file(options.svg);
  file << draw_svg(schedule, title);
  file.close();
  if (!file) base::fail<SystemError>("--svg: cannot write '{}': {}", options.svg, base::errno_text(errno));
  fmt::print("drawing: {}\n", options.svg);
  return 0;
}

}  // namespace

Subcommand describe_explain() {
  const auto o = std::make_shared<Options>();
  Subcommand explain{
      .options =
          {{"--collective", &o->collective, "NAME",
            "Explain this collective: " + schedule::collective_names()},
           {"--algorithm", &o->algorithm, "NAME",
            "Explain this algorithm, for example ring; tutti verify lists all"},
           {"--root", &o->root, "RANK", "Set the root of broadcast and reduce"},
           {"--bytes", &o->bytes, "BYTES",
            "Show how a call with a message of this size runs here, and its predicted and measured time",
            call_group},
           {"--type", &o->type, "TYPE", "Set the element type, such as f32 or bf16", call_group},
           {"--op", &o->op, "sum|average|min|max|product", "Set the reduction", call_group},
           {"--order", &o->order, "canonical|any", "Set the order of additions", call_group},
           {"--link-rate", &o->link_rate, "RATE",
            "Calculate the limit for this rate of a node's link, such as 1gbit, instead of the measured one",
            call_group},
           {"--measure", &o->measure, "",
            "Also measure the phases of an allreduce in shared memory, and the limit of each", call_group},
           {"--ranks", &o->ranks, "1..4096", "Show the schedule for this many ranks", schedule_group},
           {"--radix", &o->radix, "N", "Set the radix of a tree; 0 means the default", schedule_group},
           {"--rank", &o->rank, "RANK", "Show only the steps of this rank", schedule_group},
           {"--svg", &o->svg, "FILE", "Write a drawing to this file, too", schedule_group}},
      .notes = "Examples: tutti explain --algorithm ring --ranks 5; mpirun -n 4 tutti explain --bytes 1M"};
  explain.run = [o, explain] {
    refuse_unused(explain, !o->bytes.empty());
    return run(*o);
  };
  return explain;
}

}  // namespace tutti::tools
