#include "collectives/choice.hpp"

#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::collectives;
using schedule::Collective;

TEST_CASE("an algorithm choice is parsed and printed as text") {
  for (const char* text :
       {"shm", "hierarchical", "p2p", "mpi", "ring", "double_tree:segment=65536:in-flight=4"})
    CHECK(text_of(parse_choice(Collective::allreduce, text)) == text);
  CHECK(text_of(parse_choice(Collective::broadcast, "binomial:radix=4")) == "binomial:radix=4");
  CHECK(text_of(parse_choice(Collective::broadcast, "binomial:radix=2")) == "binomial");
  CHECK(text_of(parse_choice(Collective::allreduce, "ring:segment=64K")) == "ring:segment=65536");
  CHECK(text_of(parse_choice(Collective::allreduce, "tree:in-flight=4")) == "double_tree:in-flight=4");
  CHECK(text_of(AlgorithmChoice{}) == "automatic");
  for (const char* text : {"", "rung", "ring:", "ring:x=1", "ring:radix=3", "ring:in-flight=0",
                           "ring:in-flight=65", "mpi:in-flight=1", "ring:segment=many", "binomial"})
    CHECK_THROWS_AS(parse_choice(Collective::allreduce, text), InvalidArgument);
}

TEST_CASE("a parsed choice has the values of the text, and leaves all others to the backend") {
  const AlgorithmChoice choice =
      parse_choice(Collective::broadcast, "binomial:in-flight=64:segment=3M:radix=8");
  CHECK(choice.backend == "p2p");
  CHECK(choice.algorithm == schedule::find(Collective::broadcast, "binomial"));
  CHECK(choice.radix == 8);
  CHECK(choice.segment_bytes == 3 << 20);
  CHECK(choice.in_flight == 64);
  const AlgorithmChoice plain = parse_choice(Collective::broadcast, "binomial");
  CHECK(plain.radix == 2);
  CHECK(plain.segment_bytes == 0);
  CHECK(plain.in_flight == 0);
  CHECK_FALSE(plain.automatic());
  CHECK(AlgorithmChoice{}.automatic());
}

TEST_CASE("buffers in device memory have backends of their own") {
  for (const char* text : {"nccl", "mpi", "host"})
    CHECK(parse_choice(Collective::allreduce, text, true).backend == text);
  for (const char* text : {"shm", "hierarchical", "ring"})
    CHECK_THROWS_WITH(parse_choice(Collective::allreduce, text, true),
                      ContainsSubstring("known are nccl, mpi, host"));
  CHECK_THROWS_AS(parse_choice(Collective::allreduce, "nccl"), InvalidArgument);
}
