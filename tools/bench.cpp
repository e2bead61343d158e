#include <fmt/format.h>

#include <cstdio>
#include <memory>
#include <string>
#include <utility>

#include "base/clock.hpp"
#include "base/error.hpp"
#include "base/options.hpp"
#include "bench/measure.hpp"
#include "bench/report.hpp"
#include "collectives/communicator_state.hpp"
#include "tools/command_line.hpp"
#include "tools/device.hpp"
#include "tools/launch.hpp"
#include "train/replica/memory_check.hpp"
#include "tutti/session.hpp"

namespace tutti::tools {
namespace {

/// Options as text. They are parsed in run().
struct Text {
  std::string collective = "allreduce";
  std::string op = "sum";
  std::string type = "f32";
  std::string format = "nccl";
  std::string compare;
  std::string mode = "fresh";
  std::string buffer = "private";
  std::string device = "cpu";
  std::string link;
  std::string link_rate;
};

int run(bench::Options options, const Text& text) {
  options.collective = schedule::parse_collective(text.collective);
  options.op = op_from(text.op);
  options.type = dtype_from(text.type);
  options.compare_mpi = text.compare == "mpi";
  options.mode = text.mode == "batch" ? bench::Mode::batch : bench::Mode::fresh;
  options.host_memory =
      text.buffer == "symmetric" ? bench::HostMemory::symmetric_memory : bench::HostMemory::private_memory;
  const bench::Format format = bench::format_from(text.format);
  options.link = text.link;
  if (!text.link.empty()) base::parse_link(text.link, "--emulate-link");
  if (!text.link_rate.empty()) {
    options.wire_bytes_per_second = base::parse_rate(text.link_rate, "--link-rate");
    base::require(options.limit, "--link-rate has no effect without --limit; add that option");
  }
  if (options.limit && format == bench::Format::osu)
    base::fail<InvalidArgument>("--format osu has no column for --limit; choose nccl, csv or json");
  Session session({.emulate_link = text.link});
  Communicator& world = session.world();
  if (text.device == "cuda") options.device_memory = bench_memory(choose_device(world));
  if (text.device == "cpu") train::MemoryCheck::require_buffers(world, options.end);
  transport::MpiCollectives* const native = world.state().transport().mpi_collectives();
  const base::SteadyClock clock;
  const bool speaks = world.rank() == 0;
  const std::string& mpi = session.info().mpi_library;
  const auto print = [&](const std::string& part) {
    if (!speaks) return;
    fmt::print("{}", part);
    std::fflush(stdout);
  };
  // The header is printed with the first row, so that an invalid option does not leave an empty table.
  std::string header = bench::header(format, options, world.size(), mpi);
  const auto rows = bench::measure(world, native, clock, options, [&](const bench::Row& row) {
    print(std::exchange(header, {}) + bench::line(format, options, row));
  });
  print(bench::footer(format, options, rows, world.size(), mpi));
  return bench::count_wrong(rows) == 0 ? 0 : 1;
}

}  // namespace

Subcommand describe_bench() {
  const auto o = std::make_shared<bench::Options>();
  const auto text = std::make_shared<Text>();
  return with_ranks(
      {.options =
           {{"--collective", &text->collective, "NAME",
             "Measure this collective: " + schedule::collective_names()},
            {"-b,--minbytes", &o->begin, "BYTES", "Start with messages of this size, such as 4, 64K or 1M"},
            {"-e,--maxbytes", &o->end, "BYTES", "End with messages of this size"},
            {"-f,--stepfactor", &o->factor, "FACTOR", "Multiply the size by this after each measurement"},
            {"-n,--iters", &o->iterations, "N",
             "Take this many samples; 0 means 300 for short messages, 9 for long ones"},
            {"-w,--warmup_iters", &o->warmup, "N", "Discard this many samples first"},
            {"-o,--op", &text->op, "sum|average|min|max|product", "Set the reduction"},
            {"-d,--datatype", &text->type, "TYPE", "Set the type: f32 f64 f16 bf16 i8 u8 i32 u32 i64 u64"},
            {"-r,--root", &o->root, "RANK", "Set the root of broadcast and reduce"},
            {"-c,--check", &o->check, "", "Compare the results with the expected ones"},
            {"--algorithm", &o->algorithm, "NAME",
             "Use this algorithm, such as ring or shm; for GPU buffers nccl, mpi or host"},
            {"--order", &o->order, "canonical|any", "Set the order of additions"},
            {"--compare", &text->compare, "mpi", "Measure the collective of the MPI library, too, in turns"},
            {"--limit", &o->limit, "", "Show the lowest time that the memory or the network allows, too"},
            {"--link-rate", &text->link_rate, "RATE",
             "Calculate that limit for this rate of a node's link, such as 1gbit, instead of the measured "
             "one"},
            {"--emulate-link", &text->link, "LINK",
             "Emulate a slower network: every rank is a host behind a link of this "
             "RATE[,DELAY][,jitter=TIME][,burst=BYTES], for example 100mbit,1ms"},
            {"--mode", &text->mode, "fresh|batch",
             "Write new inputs before every call, or make calls back to back"},
            {"--buffer", &text->buffer, "private|symmetric",
             "Use private memory, or symmetric memory, which the ranks of a node share"},
            {"--device", &text->device, "cpu|cuda",
             "Use buffers in host memory, or on one GPU for each rank"},
            {"--format", &text->format, "nccl|osu|csv|json", "Print the results in this format"}},
       .notes =
           "Columns are those of nccl-tests: algbw is the message size divided by the time, busbw the "
           "bandwidth that a\n"
           "link must carry, #wrong the number of wrong elements. The time is the median over all calls, "
           "where\n"
           "each call takes as long as its slowest rank. On one node with more ranks than cores, a call in "
           "shared\n"
           "memory is timed from the earliest start on any rank to the latest end.\n"
           "The exit status is 1 if an element is wrong. Example: mpirun -n 4 tutti bench -b 4 -e 1M "
           "--compare mpi",
       .run = [o, text] { return run(*o, *text); }});
}

}  // namespace tutti::tools
