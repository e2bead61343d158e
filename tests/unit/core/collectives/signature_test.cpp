#include "collectives/signature.hpp"

#include <array>
#include <string>
#include <vector>

#include "support/catch.hpp"

using namespace tutti;
using namespace tutti::collectives;
using Catch::Matchers::StartsWith;

namespace {

const Call base_request{.count = 12, .type = DType::f32, .op = Op::sum, .name = "conv1.weight"};

}  // namespace

TEST_CASE("the signature depends on exactly the fields that must be equal on all ranks") {
  const auto reference = signature_of(base_request);
  std::vector<Call> others(9, base_request);
  others[0].collective = schedule::Collective::reduce;
  others[1].count = 13;
  others[2].type = DType::i32;
  others[3].op = Op::max;
  others[4].root = 1;
  others[5].prescale = 0.5;
  others[6].order = Order::any;
  others[7].algorithm = parse_choice(schedule::Collective::allreduce, "ring");
  others[8].name = "conv1.weighT";
  for (const Call& other : others) CHECK_FALSE(signature_of(other) == reference);
  const std::array<std::size_t, 2> counts{5, 7};
  const std::array<std::size_t, 2> turned{7, 5};
  Call uneven = base_request;
  uneven.counts = counts;
  Call uneven_too = base_request;
  uneven_too.counts = turned;
  CHECK_FALSE(signature_of(uneven) == signature_of(uneven_too));
  Call other_buffers = base_request;
  std::array<float, 12> memory{};
  other_buffers.input = memory.data();
  other_buffers.output = memory.data();
  CHECK(signature_of(other_buffers) == reference);
}

TEST_CASE("long names have different signatures, although only their start is printed") {
  Call first = base_request;
  Call second = base_request;
  first.name = "a.very.long.name.of.layer.1";
  second.name = "a.very.long.name.of.layer.2";
  CHECK_FALSE(signature_of(first) == signature_of(second));
  CHECK_THAT(describe(signature_of(first)), StartsWith("allreduce sum of 12 f32 'a.very.long.name' ["));
}

TEST_CASE("CallLog numbers calls and tells whether earlier calls were equal") {
  CallLog here;
  CallLog there;
  Call other = base_request;
  other.count = 13;
  CHECK(here.add(base_request) == 0);
  CHECK(there.add(other) == 0);
  CHECK(here.add(base_request) == 1);
  CHECK(there.add(base_request) == 1);
  CHECK_THAT(difference(here.at(0), there.at(0)), StartsWith("allreduce sum of 13 f32"));
  CHECK_THAT(difference(here.at(1), there.at(1)), ContainsSubstring("an earlier call differs"));
  CHECK_FALSE(difference(here.at(0), there.at(0)).contains("stream"));
  Call with_stream = base_request;
  with_stream.launches_first = true;
  CHECK_THAT(difference(signature_of(base_request), signature_of(with_stream)),
             ContainsSubstring("a CUDA stream that only some ranks pass"));
  CHECK(here.contains(0));
  CHECK_FALSE(here.contains(2));
  for (int i = 0; i < 200; ++i) here.add(base_request);
  CHECK_FALSE(here.contains(0));
  CHECK(here.contains(201));
}

TEST_CASE("any signature that arrives can be described") {
  struct Field {
    unsigned shift;
    std::size_t known;  ///< number of values that tutti sends
  };

  // Besides the public values, there is a type for sums of integers, and marks for no op and a custom op.
  for (const Field field :
       {Field{56, schedule::collective_table.size()}, Field{48, dtype_count + 1}, Field{40, op_count + 2}}) {
    std::size_t unknown = 0;
    for (std::uint64_t value = 0; value < 256; ++value) {
      transport::Signature signature;
      signature.words[0] = value << field.shift;
      unknown += describe(signature).starts_with("an unknown operation") ? 1 : 0;
    }
    CHECK(unknown == 256 - field.known);
  }
}
