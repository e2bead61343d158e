#include "reducer/gradient_buffer.hpp"

#include <algorithm>
#include <vector>

#include "collectives/communicator/state.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "tutti/error.hpp"
#include "tutti/reducer.hpp"

using namespace tutti;
using tutti::reducer::GradientBuffer;
using tutti::reducer::make_gradient_buffer;

TEST_CASE("a gradient buffer in host memory is zero at first, and its parts can be changed") {
  run_local(1, {}, [](Communicator& world) {
    const auto buffer = make_gradient_buffer(world, 6, {});
    const std::span<float> all = buffer->all();
    REQUIRE(all.size() == 6);
    CHECK(buffer->is_zero(all));
    const std::vector<float> added{1, 2, 3};
    buffer->add(all.subspan(1, 3), added);
    buffer->add(all.subspan(2, 3), added);
    CHECK(std::ranges::equal(all, std::vector<float>{0, 1, 3, 5, 3, 0}));
    CHECK_FALSE(buffer->is_zero(all));
    CHECK(buffer->is_zero(all.first(1)));
    buffer->zero(all.subspan(1, 2));
    CHECK(std::ranges::equal(all, std::vector<float>{0, 0, 0, 5, 3, 0}));
    std::vector<float> out(2);
    const std::vector<simd::Copy> copies{{&all[3], out.data(), 1}, {&all[4], &out[1], 1}};
    buffer->copy(copies, 0.5F);
    CHECK(out == std::vector<float>{2.5F, 1.5F});
  });
}

TEST_CASE("a gradient buffer is in memory that the ranks of a node share") {
  run_local(2, {.shared_memory = true}, [](Communicator& world) {
    const auto buffer = make_gradient_buffer(world, 1000, {});
    const collectives::shm::SymmetricHeap& heap = collectives::state_of(world).shm_group()->heap();
    if (heap.offset_of(buffer->all().data(), buffer->all().size_bytes()) == 0)
      throw Error("the buffer is in private memory");
  });
}

TEST_CASE("a gradient buffer on a GPU needs one") {
  run_local(1, {}, [](Communicator& world) {
    CHECK_THROWS_WITH(Reducer(world, {{.name = "w", .count = 5}}, {.stream = nullptr}),
                      ContainsSubstring("this process has no device"));
  });
}
