// Times an out-of-place fp32 allreduce of 4 bytes to 16 MiB, with the same loop for tutti and for any MPI
// library. Link it with tutti, or compile it with -DPLAIN_MPI and the mpicxx of an MPI library.
// docs/results.md has the commands.
//
//   mpirun -n 2 bench_allreduce NAME
//
// Prints a line "NAME,bytes,microseconds" for each size. Each rank rewrites its input before every call, as a
// backward pass does, and only the calls are timed. Unlike in `tutti bench`, no barrier precedes a call. The
// result is the median of 15 batches, where a batch counts the mean time of its calls on the slowest rank.
#include <algorithm>
#include <chrono>
#include <cstdio>
#include <vector>

#ifndef PLAIN_MPI
#include <tutti/tutti.hpp>

struct Library {
  tutti::Session session;
  int rank = session.world().rank();
  int ranks = session.world().size();

  Library(int* argc, char*** argv) : session(argc, argv) {}

  void sum(const std::vector<float>& input, std::vector<float>& output) {
    session.world().allreduce(input, output, tutti::Op::sum);
  }

  double max(double value) {
    session.world().allreduce(value, tutti::Op::max);
    return value;
  }
};
#else
#include <mpi.h>

struct Library {
  int rank = 0;
  int ranks = 0;

  Library(int* argc, char*** argv) {
    MPI_Init(argc, argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
  }

  ~Library() { MPI_Finalize(); }

  void sum(const std::vector<float>& input, std::vector<float>& output) {
    const int count = static_cast<int>(input.size());
    MPI_Allreduce(input.data(), output.data(), count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
  }

  double max(double value) {
    MPI_Allreduce(MPI_IN_PLACE, &value, 1, MPI_DOUBLE, MPI_MAX, MPI_COMM_WORLD);
    return value;
  }
};
#endif

/// Returns the mean seconds of a call on the slowest rank. In call k, each rank contributes k plus its rank.
double time_calls(Library& library, int calls, std::vector<float>& input, std::vector<float>& output) {
  std::chrono::duration<double> total{};
  for (int call = 0; call < calls; ++call) {
    std::fill(input.begin(), input.end(), static_cast<float>(call + library.rank));
    const auto begin = std::chrono::steady_clock::now();
    library.sum(input, output);
    total += std::chrono::steady_clock::now() - begin;
  }
  return library.max(total.count() / calls);
}

int main(int argc, char* argv[]) {
  Library library(&argc, &argv);
  if (argc != 2) {
    std::fputs("usage: bench_allreduce NAME, where NAME labels the lines of the output\n", stderr);
    return 2;
  }
  for (std::size_t bytes = 4; bytes <= 16 << 20; bytes *= 4) {
    std::vector<float> input(bytes / sizeof(float));
    std::vector<float> output(input.size());
    time_calls(library, 2, input, output);  // warms up
    const double estimate = time_calls(library, 5, input, output);
    const int calls = static_cast<int>(std::clamp(0.02 / estimate, 2.0, 2000.0));
    std::vector<double> batches(15);
    for (double& seconds : batches) seconds = time_calls(library, calls, input, output);
    const int expected = library.ranks * (calls - 1) + library.ranks * (library.ranks - 1) / 2;
    if (std::ranges::any_of(output, [&](float sum) { return sum != static_cast<float>(expected); })) {
      std::fprintf(stderr, "rank %d: a sum of %zu bytes is not %d\n", library.rank, bytes, expected);
      return 1;
    }
    std::sort(batches.begin(), batches.end());
    if (library.rank == 0) std::printf("%s,%zu,%.2f\n", argv[1], bytes, batches[batches.size() / 2] * 1e6);
  }
}
