#include "collectives/call.hpp"

#include <array>
#include <vector>

#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::collectives;
using schedule::Collective;

TEST_CASE("input and output must be the same or separate, and partial overlap is an error") {
  std::array<float, 64> memory{};
  Call call{
      .collective = Collective::allreduce, .input = memory.data(), .output = memory.data(), .count = 16};
  CHECK(buffer_problem(call, 0, 2).empty());
  call.output = memory.data() + 16;
  CHECK(buffer_problem(call, 0, 2).empty());
  for (const std::size_t shift : {1U, 8U, 15U}) {
    call.output = memory.data() + shift;
    CHECK_THAT(buffer_problem(call, 0, 2),
               ContainsSubstring("input") && ContainsSubstring("overlap in part"));
    call.input = memory.data() + 2 * shift;
    CHECK_THAT(buffer_problem(call, 0, 2), ContainsSubstring("overlap") || ContainsSubstring("null pointer"));
    call.input = memory.data();
  }
}

TEST_CASE("reduce_scatter and allgather in place use the rank's own block") {
  std::array<float, 64> memory{};
  Call scatter{.collective = Collective::reduce_scatter,
               .input = memory.data(),
               .output = memory.data() + 32,
               .count = 16};
  CHECK(buffer_problem(scatter, 2, 4).empty());
  CHECK_THAT(buffer_problem(scatter, 1, 4),
             ContainsSubstring("overlap") || ContainsSubstring("null pointer"));
  Call gather{
      .collective = Collective::allgather, .input = memory.data() + 16, .output = memory.data(), .count = 16};
  CHECK(buffer_problem(gather, 1, 4).empty());
  CHECK_THAT(buffer_problem(gather, 0, 4), ContainsSubstring("overlap") || ContainsSubstring("null pointer"));
}

TEST_CASE("alltoall needs separate buffers of one block for each rank") {
  std::array<float, 64> memory{};
  Call call{.collective = Collective::alltoall, .input = memory.data(), .output = memory.data(), .count = 8};
  for (const std::size_t shift : {0U, 8U, 31U}) {
    call.output = memory.data() + shift;
    CHECK_THAT(buffer_problem(call, 1, 4),
               ContainsSubstring("32 elements each") && ContainsSubstring("alltoall needs separate buffers"));
  }
  call.output = memory.data() + 32;
  CHECK(buffer_problem(call, 1, 4).empty());
}

TEST_CASE("null pointers are allowed only for zero elements") {
  Call call{.collective = Collective::allreduce, .count = 0};
  CHECK(buffer_problem(call, 0, 2).empty());
  call.count = 1;
  CHECK_THAT(buffer_problem(call, 0, 2), ContainsSubstring("null pointer"));
  float value = 0;
  Call reduce{.collective = Collective::reduce, .input = &value, .count = 1, .root = 1};
  CHECK(buffer_problem(reduce, 0, 2).empty());  // only the root has an output
  CHECK_THAT(buffer_problem(reduce, 1, 2), ContainsSubstring("overlap") || ContainsSubstring("null pointer"));
}

TEST_CASE("a call is in place if the rank's part of one buffer is the other buffer") {
  const std::array<float, 16> memory{};
  const auto in_place = [&](Collective collective, std::size_t input, std::size_t output, Rank rank,
                            std::span<const std::size_t> counts = {}) {
    auto* const data = const_cast<float*>(memory.data());
    return Call{.collective = collective,
                .input = data + input,
                .output = data + output,
                .count = 3,
                .counts = counts}
        .in_place(rank);
  };
  for (const Collective whole : {Collective::allreduce, Collective::reduce, Collective::broadcast}) {
    CHECK(in_place(whole, 5, 5, 2));
    CHECK_FALSE(in_place(whole, 5, 11, 2));
  }
  CHECK(in_place(Collective::reduce_scatter, 1, 7, 2));
  CHECK_FALSE(in_place(Collective::reduce_scatter, 1, 7, 1));
  CHECK_FALSE(in_place(Collective::reduce_scatter, 1, 1, 2));
  CHECK(in_place(Collective::allgather, 7, 1, 2));
  CHECK_FALSE(in_place(Collective::allgather, 1, 7, 2));
  const std::vector<std::size_t> counts{4, 0, 1};
  CHECK(in_place(Collective::allgather, 0, 0, 0, counts));
  CHECK(in_place(Collective::allgather, 4, 0, 1, counts));
  CHECK(in_place(Collective::allgather, 4, 0, 2, counts));
  CHECK_FALSE(in_place(Collective::allgather, 6, 0, 2, counts));
  CHECK_FALSE(in_place(Collective::alltoall, 5, 5, 0));
}

TEST_CASE("buffers have the sizes that their collective needs") {
  const auto sizes = [](Collective collective, std::span<const std::size_t> counts = {}) {
    const Call call{.collective = collective, .count = 6, .counts = counts};
    return std::pair(call.input_count(1, 4), call.output_count(1, 4));
  };
  for (const Collective whole : {Collective::allreduce, Collective::reduce, Collective::broadcast})
    CHECK(sizes(whole) == std::pair<std::size_t, std::size_t>(6, 6));
  CHECK(sizes(Collective::reduce_scatter) == std::pair<std::size_t, std::size_t>(24, 6));
  CHECK(sizes(Collective::allgather) == std::pair<std::size_t, std::size_t>(6, 24));
  CHECK(sizes(Collective::alltoall) == std::pair<std::size_t, std::size_t>(24, 24));
  const std::vector<std::size_t> counts{3, 2, 0, 1};
  CHECK(sizes(Collective::allgather, counts) == std::pair<std::size_t, std::size_t>(2, 6));
}

TEST_CASE("only a partial sum is returned in the accumulator type, and not divided") {
  const Call call{.type = DType::bf16, .op = Op::average, .partial_output = true};
  CHECK(call.output_type() == DType::f32);
  CHECK(call.divisor(5) == 0);
  CHECK(Call{.type = DType::bf16, .op = Op::average}.output_type() == DType::bf16);
  CHECK(Call{.type = DType::bf16, .op = Op::average}.divisor(5) == 5);
  CHECK(Call{.op = Op::sum}.divisor(5) == 0);
}

TEST_CASE("the order of additions matters only for floating-point sums of at least three ranks") {
  const auto any = [](Collective collective, DType type, Op op, Rank ranks) {
    return any_order_gives_equal_bits({.collective = collective, .type = type, .op = op}, ranks);
  };
  for (const Op op : {Op::sum, Op::average, Op::product}) {
    CHECK_FALSE(any(Collective::allreduce, DType::f32, op, 3));
    CHECK_FALSE(any(Collective::reduce_scatter, DType::bf16, op, 3));
    CHECK(any(Collective::reduce, DType::f64, op, 2));
    CHECK(any(Collective::allreduce, DType::u8, op, 100));
  }
  CHECK(any(Collective::allreduce, DType::f32, Op::max, 3));
  CHECK(any(Collective::allreduce, DType::f16, Op::min, 3));
  for (const Collective copies : {Collective::broadcast, Collective::allgather, Collective::alltoall})
    CHECK(any(copies, DType::f32, Op::sum, 3));
}
