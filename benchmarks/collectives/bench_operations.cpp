// Times collectives and messages on one node, with the same code for tutti and for any MPI library. Compile
// it with -DPLAIN_MPI for MPI, or with -DC_API for tutti's C API. against_mpi.py compiles and runs it.
//
//   mpirun -n 2 bench_operations PATH
//
// Each rank reads lines "CELL BYTES" from the file PATH.RANK, and sleeps while none arrives. Jobs of several
// libraries can therefore take turns. For each cell, rank 0 appends a line to PATH.out: a JSON object with
// the microseconds of a call in each state of the machine.
//
// For each sample, all ranks write new input, start at the same moment, make the call, and read their output.
// The sample is the time of the slowest rank. It is dropped if another process has taken a core, or if the
// state of the machine has changed. The first and the last result of a cell are verified.
#include <malloc.h>
#include <sys/resource.h>

#include <algorithm>
#include <array>
#include <cstdint>
#include <cstdlib>
#include <fstream>
#include <iostream>
#include <map>
#include <memory>
#include <numeric>
#include <set>
#include <span>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "operations/board.hpp"
#include "operations/cell.hpp"
#if defined(PLAIN_MPI)
#include "operations/with_mpi.hpp"
#elif defined(C_API)
#include "operations/with_tutti_c.hpp"
#else
#include "operations/with_tutti.hpp"
#endif

namespace operations {
namespace {

/// Two cores are far apart if a cache line's round trip between them takes longer than this.
constexpr double far_nanoseconds = 250;

/// A cell ends after so many microseconds of calls, with at least `min_samples`, and at the latest after
/// `max_samples`.
constexpr double time_of_cell = 3000;
constexpr unsigned min_samples = 5;
constexpr unsigned max_samples = 60;

/// Sends each part of a buffer by a nonblocking call, and waits for all of them.
void run_in_parts(Library& library, const Call& call) {
  std::array<Library::Request, calls_in_flight> requests{};
  for (std::size_t i = 0; i < calls_in_flight; ++i) {
    const std::span in(call.in + i * call.count, call.count);
    const std::span out(call.out + i * call.count, call.count);
    if (call.operation == Operation::buckets)
      library.start({Operation::allreduce, in.data(), out.data(), call.count, call.count, call.count},
                    requests.at(i));
    else if (library.rank() == 0)
      library.start_send(in, library.ranks() - 1, requests.at(i));
    else
      library.start_receive(out, 0, requests.at(i));
  }
  for (Library::Request& request : requests) Library::wait(request);
}

void run(Library& library, const Cell& cell, const Call& call) {
  if (call.operation < Operation::pingpong) {
    if (!cell.is_async) return library.run(call);
    Library::Request request{};
    library.start(call, request);
    return Library::wait(request);
  }
  if (call.in_count + call.out_count == 0) return;
  if (call.operation != Operation::pingpong) return run_in_parts(library, call);
  const int other = library.ranks() - 1 - library.rank();
  if (library.rank() == 0) library.send({call.in, call.count}, other);
  library.receive({call.out, call.count}, other);
  if (library.rank() != 0) library.send({call.out, call.count}, other);
}

std::shared_ptr<float> allocate(Library& library, const Cell& cell, std::size_t bytes) {
  const std::size_t count = (bytes / 64 + static_cast<std::size_t>(library.ranks()) + calls_in_flight) * 16;
  std::shared_ptr<float> buffer = cell.is_symmetric ? library.allocate_symmetric(count) : nullptr;
  if (!buffer) buffer = {static_cast<float*>(std::aligned_alloc(64, count * sizeof(float))), std::free};
  if (!buffer) throw std::bad_alloc();
  std::fill_n(buffer.get(), count, 0.0F);
  return buffer;
}

void fill(std::span<float> input, int rank, unsigned sample) {
  for (std::uint32_t i = 0, count = static_cast<std::uint32_t>(input.size()); i < count; ++i)
    input[i] = value_of(i, rank, sample);
}

void verify(const Library& library, const Call& call, unsigned sample) {
  const std::size_t step = call.out_count > 25'000 ? 61 : 1;
  for (std::size_t i = 0; i < call.out_count; i += step) {
    if (call.out[i] != expected(call, i, library.rank(), library.ranks(), sample))
      throw std::runtime_error("element " + std::to_string(i) + " of a result is wrong");
  }
}

/// Tells whether another process has taken this rank's core for more than a twentieth of the time.
class CoreWatch {
 public:
  bool has_lost_core() const {
    const rusage now = usage();
    const double elapsed = microseconds_now() - begin_;
    return now.ru_nivcsw != before_.ru_nivcsw && on_core(now) - on_core(before_) < 0.95 * elapsed;
  }

 private:
  static rusage usage() {
    rusage result{};
    getrusage(RUSAGE_SELF, &result);
    return result;
  }

  static double on_core(const rusage& used) {
    return 1e6 * static_cast<double>(used.ru_utime.tv_sec + used.ru_stime.tv_sec) +
           static_cast<double>(used.ru_utime.tv_usec + used.ru_stime.tv_usec);
  }

  rusage before_ = usage();
  double begin_ = microseconds_now();
};

/// Returns the samples of a cell by the state of the machine.
std::map<std::string, std::vector<double>> take_samples(Library& library, Board& board, const Cell& cell,
                                                        const Call& call) {
  std::map<std::string, std::vector<double>> samples;
  double trip_before = board.round_trip();
  double spent = 0;
  for (unsigned sample = 0; sample <= max_samples; ++sample) {
    const CoreWatch watch;
    fill({call.in, call.in_count}, library.rank(), sample);
    const double begin = board.start();
    run(library, cell, call);
    const double end = microseconds_now();
    const bool has_lost_core = watch.has_lost_core() && !board.shares_cores();
    const double time = board.max(end - begin);
    const bool is_disturbed = board.max(has_lost_core ? 1 : 0) > 0;
    // As after an optimizer step, the next call finds the output in this core's cache.
    for (std::size_t i = 0; i < call.out_count; i += 16)
      static_cast<void>(*static_cast<volatile float*>(call.out + i));
    spent += time;
    const bool is_last = sample == max_samples || (spent > time_of_cell && sample >= min_samples);
    if (sample == 0 || is_last) verify(library, call, sample);
    const double trip = board.round_trip();
    const bool has_moved = (trip > far_nanoseconds) != (std::exchange(trip_before, trip) > far_nanoseconds);
    if (sample > 0 && !is_disturbed && !has_moved)
      samples[board.shares_cores() ? "shared" : trip > far_nanoseconds ? "far" : "near"].push_back(time);
    if (is_last) break;
  }
  return samples;
}

/// Unlike the median, this resolves less than a tick of the clock.
double mean_of_middle_half(std::vector<double> values) {
  std::ranges::sort(values);
  const std::span middle =
      std::span(values).subspan((values.size() + 1) / 4, values.size() - (values.size() + 1) / 4 * 2);
  return std::reduce(middle.begin(), middle.end()) / static_cast<double>(middle.size());
}

void serve(Library& library, const std::string& path) {
  Board board(path + ".board", library.rank(), library.ranks());
  std::ifstream orders(path + "." + std::to_string(library.rank()));
  std::ofstream answers(library.rank() == 0 ? path + ".out" : "/dev/null", std::ios::app);
  board.max(0);
  answers << "{}\n" << std::flush;
  std::set<std::pair<std::string, std::size_t>> known;
  std::string name;
  for (std::size_t bytes = 0; orders >> name >> bytes;) {
    const Cell cell(name);
    const std::array buffers{allocate(library, cell, bytes), allocate(library, cell, bytes)};
    const Call call =
        call_of(cell.operation, bytes, buffers[0].get(), buffers[1].get(), library.rank(), library.ranks());
    library.prepare(call);
    // Libraries go round rings in shared memory, and the first lap has page faults.
    const std::size_t warm_calls = cell.operation == Operation::split  ? 1
                                   : known.emplace(name, bytes).second ? 400
                                                                       : 40;
    board.max(0);
    for (std::size_t i = 0; i < std::min(warm_calls, 1 + 3'000'000 / std::max<std::size_t>(bytes, 1)); ++i)
      run(library, cell, call);
    const char* separator = "";
    const auto samples = take_samples(library, board, cell, call);
    answers << '{';
    for (const auto& [state, times] : samples)
      answers << std::exchange(separator, ",") << '"' << state << "\":" << mean_of_middle_half(times);
    answers << "}\n" << std::flush;
  }
}

}  // namespace
}  // namespace operations

int main(int argc, char* argv[]) {
  try {
    if (argc != 2) throw std::runtime_error("usage: bench_operations PATH; against_mpi.py runs this program");
    const std::string path = argv[1];
    // As in a process that has run for a while. Some MPI libraries would otherwise map new memory in every
    // call.
    mallopt(M_MMAP_THRESHOLD, 32 << 20);
    mallopt(M_TRIM_THRESHOLD, 512 << 20);
    operations::Library library(&argc, &argv);
    try {
      operations::serve(library, path);
    } catch (const std::exception& error) {
      std::cerr << "bench_operations: " << error.what() << '\n';
      std::_Exit(1);  // the destructor of the library would wait for the other ranks
    }

  } catch (const std::exception& error) {
    std::cerr << "bench_operations: " << error.what() << '\n';
    return 1;
  }
}
