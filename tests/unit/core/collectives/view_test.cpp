#include "tutti/view.hpp"

#include <Eigen/Core>
#include <array>
#include <complex>
#include <functional>
#include <valarray>
#include <vector>

#include "base/error.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;

namespace {

struct Sample {
  std::int32_t label = 0;
  float weight = 0;
  friend bool operator==(Sample, Sample) = default;
};

bool is_refused_call(const std::function<void()>& call) {
  try {
    call();
  } catch (const InvalidArgument&) {
    return true;
  }
  return false;
}

}  // namespace

TEST_CASE("reductions take containers, single values and pointers with a count") {
  run_local(3, {}, [](Communicator& world) {
    const auto own = static_cast<float>(world.rank() + 1);
    std::vector<float> vector(4, own);
    world.allreduce(vector, Op::sum, {});
    world.allreduce({vector.data() + 1, 2}, Op::sum);
    world.allreduce(std::span(vector).last(2), Op::sum);
    base::require(vector == std::vector<float>{6, 18, 54, 18}, "a vector and its parts");

    const float nested[2][2] = {{own, 0}, {0, own}};
    std::array<float, 4> array{};
    world.allreduce_async(nested, array, Op::max).wait();
    base::require(array == std::array<float, 4>{3, 0, 0, 3}, "arrays");

    const Buffer<float> buffer = world.allocate<float>(2);
    world.allreduce(std::valarray<float>{1, own}, buffer, Op::average);
    base::require(buffer[0] == 1 && buffer[1] == 2, "a temporary valarray and a Buffer");

    long long total = 0;
    world.allreduce(std::int64_t{world.rank()}, total, Op::sum);
    base::require(total == 3, "single values");
  });
}

TEST_CASE("dense objects of Eigen are reduced unless they have gaps") {
  run_local(2, {}, [](Communicator& world) {
    Eigen::MatrixXd matrix = Eigen::MatrixXd::Ones(3, 3);
    world.allreduce(matrix, Op::sum);
    world.allreduce(matrix.rightCols(2), Op::sum);
    world.allreduce_async(matrix.col(2).tail(1), Op::sum).wait();
    world.allreduce(Eigen::Map<Eigen::Array2d>(matrix.data()), Op::sum);
    const auto refuses = [&](auto part) {
      base::require(is_refused_call([&] { world.allreduce(part, Op::sum); }), "a part with gaps");
    };
    refuses(matrix.row(0));
    refuses(matrix.topRows(2));
    refuses(matrix.diagonal());
    base::require(
        std::vector(matrix.data(), matrix.data() + 9) == std::vector<double>{4, 4, 2, 4, 4, 4, 4, 4, 8},
        "the matrix");
  });
}

TEST_CASE("calls that only move data take plain structs, and count in them") {
  run_local(2, {}, [](Communicator& world) {
    const Rank rank = world.rank();
    const Sample own{rank, 0.5F};
    const Sample first{0, 0.5F};
    const Sample second{1, 0.5F};
    base::require(world.allgather_value(own) == std::vector{first, second}, "allgather_value");
    base::require(world.allgather_value(rank == 1) == std::vector{false, true}, "bool");
    std::complex<double> number(rank, 2);
    world.broadcast(number, 1);
    base::require(number == std::complex<double>(1, 2), "a complex number");

    const std::vector<std::size_t> counts{1, 2};
    std::vector<Sample> all(3);
    world.allgatherv(std::vector(rank == 0 ? 1U : 2U, own), all, counts);
    base::require(all == std::vector{first, second, second}, "allgatherv");
    const std::vector<std::size_t> received(2, rank == 0 ? 1 : 2);
    all.resize(2 * received[0]);
    world.alltoallv(std::vector(3, own), counts, all, received);
    base::require(all == (rank == 0 ? std::vector{first, second} : std::vector{first, first, second, second}),
                  "alltoallv");
    Sample one;
    base::require(is_refused_call([&] { world.alltoall(own, one); }), "half a struct for each rank");
  });
}

TEST_CASE("a rank passes {} for a buffer that only the root needs") {
  run_local(2, {}, [](Communicator& world) {
    double own = world.rank() + 1;
    double all[2] = {};
    world.rank() == 0 ? world.gather(own, all, 0) : world.gather(own, {}, 0);
    world.rank() == 0 ? world.reduce(own, all[1], Op::sum, 0) : world.reduce(own, {}, Op::sum, 0);
    world.rank() == 0 ? world.scatter(all, own, 0) : world.scatter({}, own, 0);
    base::require(own == (world.rank() == 0 ? 1 : 3), "the scattered sum");
  });
}

TEST_CASE("types that are known only at run time must match") {
  run_local(1, {}, [](Communicator& world) {
    double in = 1;
    float out = 0;
    CHECK_THROWS_WITH(world.allreduce({&in, 1}, out, Op::sum),
                      ContainsSubstring("the input (1 f64) and the output (1 f32) do not match"));
  });
}

TEST_CASE("a receive counts whole elements") {
  run_local(1, {}, [](Communicator& world) {
    std::vector<Sample> samples(3);
    std::size_t count = 0;
    world.send(std::vector(2, Sample{7, 1}), 0);
    world.receive(samples, 0, 0, {.count = &count});
    CHECK(count == 2);
    world.send(1.0F, 0);
    CHECK_THROWS_AS(world.receive(samples, 0, 0, {.count = &count}), MismatchError);
    CHECK(samples == std::vector<Sample>{{7, 1}, {7, 1}, {}});
    CHECK_THROWS_AS(world.send({&count, std::size_t{1} << 61U}, 0), InvalidArgument);  // 2^64 bytes
  });
}

TEST_CASE("a communicator tells its nodes and its traffic") {
  run_local(4, {.shared_memory = true, .nodes = {7, 3, 7, 7}}, [](Communicator& world) {
    base::require(world.node_count() == 2 && world.node_of(1) == 1 && world.node_of(3) == 0, "nodes");
    base::require(world.allgather_value(world.local_rank()) == std::vector{0, 0, 1, 2}, "local ranks");
    base::require(is_refused_call([&] { world.node_of(4); }), "no such rank");
    const Traffic before = world.traffic();
    std::vector<float> values(100);
    world.allreduce(values, Op::sum, {.algorithm = "ring"});
    base::require(world.traffic().bytes - before.bytes == 600, "a ring sends three quarters twice");
  });
}
