// A rank of many_ranks.py, for tutti or, with PLAIN_MPI, for MPI alone. Usage: bench_ranks BYTES CALLS
//
// After each phase, the rank prints a line and waits for SIGUSR1. So the script reads the counters while
// all ranks rest, and counts no barrier.
#include <unistd.h>

#include <csignal>
#include <cstdio>
#include <ctime>
#include <string>
#include <vector>

#ifdef PLAIN_MPI
#include <mpi.h>
#else
#include "tutti/tutti.hpp"
#endif

namespace {

/// Lets MPI deliver the messages of calls that have returned.
void poll_mpi() {
#ifdef PLAIN_MPI
  int flag = 0;
  MPI_Initialized(&flag);
  if (flag != 0) MPI_Iprobe(MPI_ANY_SOURCE, MPI_ANY_TAG, MPI_COMM_WORLD, &flag, MPI_STATUS_IGNORE);
#endif
}

/// The first call must precede all other threads, which inherit the signal mask.
void end_phase(const std::string& name) {
  static std::clock_t began = 0;
  sigset_t next{};
  sigemptyset(&next);
  sigaddset(&next, SIGUSR1);
  pthread_sigmask(SIG_BLOCK, &next, nullptr);
  const double cpu_ms = 1e3 * static_cast<double>(std::clock() - began) / CLOCKS_PER_SEC;
  std::printf("phase %s: process %d, %.1f ms\n", name.c_str(), getpid(), cpu_ms);
  std::fflush(stdout);
  const timespec interval{.tv_sec = 0, .tv_nsec = 50'000'000};
  while (sigtimedwait(&next, nullptr, &interval) != SIGUSR1) poll_mpi();
  began = std::clock();
}

template <class Call>
void repeat(const std::string& name, int calls, const Call& call) {
  call();  // makes the connections
  end_phase("first " + name);
  for (int i = 0; i < calls; ++i) call();
  end_phase(name);
}

}  // namespace

int main(int argc, char* argv[]) {
  if (argc != 3) {
    std::fputs("bench_ranks is started by benchmarks/collectives/many_ranks.py\n", stderr);
    return 2;
  }
  const std::size_t count = std::stoul(argv[1]) / sizeof(float);
  const int calls = std::stoi(argv[2]);
  end_phase("launch");
#ifdef PLAIN_MPI
  MPI_Init(&argc, &argv);
  MPI_Barrier(MPI_COMM_WORLD);
  end_phase("start");
  std::vector<float> values(count);
  repeat("dense", calls, [&] {
    MPI_Allreduce(MPI_IN_PLACE, values.data(), static_cast<int>(count), MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
  });
  MPI_Finalize();
#else
  tutti::Session session(&argc, &argv);
  session.world().barrier();
  end_phase("start");
  std::vector<float> values(count);
  repeat("dense", calls, [&] { session.world().allreduce(values, tutti::Op::sum); });
  const tutti::View halves(values.data(), 2 * count, tutti::DType::bf16);
  repeat("bf16", calls, [&] { session.world().allreduce(halves, tutti::Op::sum); });
  values = std::vector<float>();
  tutti::Reducer reducer(session.world(), {{.name = "weights", .count = count}}, {.codec = "int4"});
  repeat("int4", calls, [&] {
    std::size_t index = 0;
    for (float& value : reducer.gradient(0)) value = static_cast<float>(index++ % 1013);
    reducer.ready(0);
    reducer.finish();
  });
#endif
}
