// Times an out-of-place fp32 allreduce of 4 bytes to 16 MiB, with the same loop for tutti and for any MPI
// library. Link it with tutti, or compile it with -DPLAIN_MPI and the mpicxx of an MPI library. With
// -DPLAIN_SOCKET, two ranks use a bare TCP socket instead, and need RANK, MASTER_ADDR and MASTER_PORT.
// fast_links.py compiles and runs it.
//
//   mpirun -n 2 bench_allreduce NAME [BYTES...]
//
// Prints a line "NAME,bytes,microseconds" for each size. Each rank rewrites its input before every call, as a
// backward pass does, and only the calls are timed. Unlike in `tutti bench`, no barrier precedes a call. The
// result is the median of 15 batches, where a batch counts the mean time of its calls on the slowest rank.
#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <vector>

#if defined(PLAIN_SOCKET)
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <sched.h>
#include <unistd.h>

#include <cerrno>

/// The least work that an allreduce of two ranks needs: each sends its input, and adds what arrives.
struct Library {
  int rank = std::atoi(std::getenv("RANK"));
  int ranks = 2;
  int wire = socket(AF_INET, SOCK_STREAM, 0);

  Library(int* /*argc*/, char*** /*argv*/) {
    const int on = 1;
    sockaddr_in master{.sin_family = AF_INET, .sin_port = htons(std::atoi(std::getenv("MASTER_PORT")))};
    master.sin_addr.s_addr = inet_addr(std::getenv("MASTER_ADDR"));
    const auto* const address = reinterpret_cast<sockaddr*>(&master);
    setsockopt(wire, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (rank == 0 && (bind(wire, address, sizeof master) != 0 || listen(wire, 1) != 0)) std::exit(1);
    if (rank == 0) wire = accept(wire, nullptr, nullptr);
    while (rank == 1 && connect(wire, address, sizeof master) != 0) usleep(20'000);
    setsockopt(wire, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
  }

  /// Receives into a small buffer, and sends only a few pieces ahead, so that the data stay in the cache.
  void sum(const std::vector<float>& input, std::vector<float>& output) {
    constexpr std::size_t piece = 2 * 65'160;  // two whole packets of the segmentation offload
    const auto bytes_of = [](ssize_t result) -> std::size_t {
      if (result == 0 || (result < 0 && errno != EAGAIN)) std::exit(1);
      return std::max<ssize_t>(result, 0);
    };
    const auto* const from = reinterpret_cast<const char*>(input.data());
    alignas(64) static float arrived[piece / sizeof(float)];
    auto* const to = reinterpret_cast<char*>(arrived);
    const std::size_t all = input.size() * sizeof(float);
    for (std::size_t sent = 0, received = 0, added = 0; sent < all || added < all;) {
      const std::size_t before = sent + received;
      const std::size_t end = std::min(all, added + piece);
      if (sent < std::min(all, added + 4 * piece))
        sent += bytes_of(send(wire, from + sent, std::min(piece, all - sent), MSG_DONTWAIT));
      if (received < end)
        received += bytes_of(recv(wire, to + received - added, end - received, MSG_DONTWAIT));
      if (received == end) {
        const std::size_t first = added / sizeof(float);
        for (std::size_t i = first; i < end / sizeof(float); ++i) output[i] = input[i] + arrived[i - first];
        added = end;
      }
      if (sent + received == before) sched_yield();
    }
  }

  double max(double value) {
    double other = 0;
    if (send(wire, &value, sizeof value, 0) <= 0 || recv(wire, &other, sizeof other, MSG_WAITALL) <= 0)
      std::exit(1);
    return std::max(value, other);
  }
};
#elif !defined(PLAIN_MPI)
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
  if (argc < 2) {
    std::fputs("usage: bench_allreduce NAME [BYTES...], where NAME labels the lines of the output\n", stderr);
    return 2;
  }
  std::vector<std::size_t> sizes;
  for (int i = 2; i < argc; ++i) sizes.push_back(std::strtoull(argv[i], nullptr, 10));
  for (std::size_t bytes = 4; argc == 2 && bytes <= 16 << 20; bytes *= 4) sizes.push_back(bytes);
  for (const std::size_t bytes : sizes) {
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
