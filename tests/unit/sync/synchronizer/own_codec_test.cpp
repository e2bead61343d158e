// Tests of register_codec(), and of what happens if a program's own codec is missing or fails.
#include <fmt/format.h>

#include <algorithm>
#include <atomic>
#include <cstring>
#include <stdexcept>
#include <thread>

#include "codecs/codec.hpp"
#include "tutti/codec.hpp"
#include "unit/sync/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;

namespace {

enum class CodecFault : std::uint8_t { none, encode, decode };

/// Ranks are threads of one process here, so their codecs take what makes them differ from these variables.
thread_local bool knows_own_codec = true;
std::atomic<CodecFault> codec_fault = CodecFault::none;

/// Sends half of gradient plus residual as fp32. The codec of rank 1 throws in step 2 if there is a fault.
template <class Base>
class Halving : public Base {
 public:
  bool has_feedback() const override { return true; }

  std::size_t max_bytes(std::size_t count) const override { return count * sizeof(float); }

  std::size_t encode(const TensorSlice& slice, std::span<const float> in, CodecState& state,
                     std::span<std::byte> out) override {
    if (slice.rank < slice.ranks) rank_ = slice.rank;
    fail_at(CodecFault::encode, slice);
    const std::span<float> residual = state.residual(slice, in.size());
    for (std::size_t i = 0; i < in.size(); ++i) {
      residual[i] = (residual[i] + in[i]) / 2;
      std::memcpy(&out[i * sizeof(float)], &residual[i], sizeof(float));
    }
    return in.size_bytes();
  }

 protected:
  void read(const TensorSlice& slice, std::span<const std::byte> in, std::span<float> values,
            bool add) const override {
    fail_at(CodecFault::decode, slice);
    for (std::size_t i = 0; i < values.size(); ++i) {
      float value = 0;
      std::memcpy(&value, &in[i * sizeof(float)], sizeof value);
      values[i] = add ? values[i] + value : value;
    }
  }

 private:
  void fail_at(CodecFault place, const TensorSlice& slice) const {
    if (codec_fault == place && rank_ == 1 && slice.step >= 2) throw std::runtime_error("the codec gave up");
  }

  Rank rank_ = 0;
};

class HalvingWith final : public Halving<Codec> {
 public:
  explicit HalvingWith(Aggregation aggregation) : aggregation_(aggregation) {}

  Aggregation aggregation() const override { return aggregation_; }

 private:
  Aggregation aggregation_;
};

std::unique_ptr<Codec> make_halving(OptionParser& options) {
  if (!knows_own_codec) return codecs::make_codec("not-registered");
  const auto aggregation =
      static_cast<Aggregation>(2 - options.index("by", {"allgather", "owner", "allreduce"}));
  if (aggregation == Aggregation::allreduce) return std::make_unique<Halving<LinearCodec>>();
  return std::make_unique<HalvingWith>(aggregation);
}

/// Returns a spec for each kind of aggregation.
std::vector<std::string> own_specs() {
  [[maybe_unused]] static const bool is_registered =
      (register_codec({.name = "halving", .make = make_halving, .advice = {.rate_factor = 2}}), true);
  return {"halving", "halving:by=owner", "halving:by=allreduce"};
}

constexpr std::array methods_with_codec{"bsp", "local:period=4:fragments=2:delay=1", "async"};

}  // namespace

TEST_CASE("a registered codec trains, with each kind of aggregation and of method") {
  for (const std::string& codec : own_specs()) {
    CHECK(codec_advice(codec).rate_factor == 2);
    for (const char* method : methods_with_codec) {
      INFO(method << " " << codec);
      CHECK(has_learned(trained(3, {.method = method, .reducer = {.codec = codec}}, 120)));
    }
  }
}

TEST_CASE("a codec is refused if an owner would keep state that no checkpoint has") {
  /// Keeps an additional array or number, on ranks and owners alike.
  struct Remembering final : Halving<Codec> {
    explicit Remembering(OptionParser& options)
        : kept(options.choice("keeps", {"array", "number", "residual", "cache"})) {}

    Aggregation aggregation() const override { return Aggregation::by_owner; }

    bool has_feedback() const override { return kept != "residual"; }

    bool is_cache(std::string_view array) const override { return array == "cache"; }

    std::size_t encode(const TensorSlice& slice, std::span<const float> in, CodecState& state,
                       std::span<std::byte> out) override {
      if (kept == "array" || kept == "cache") state.array(kept);
      if (kept == "number") state.number("number") += 1;
      return Halving::encode(slice, in, state, out);
    }

    std::string kept;
  };

  register_codec({.name = "remembering",
                  .make = [](OptionParser& options) { return std::make_unique<Remembering>(options); }});
  for (const std::string kept : {"array", "number", "residual"}) {
    const auto errors = local_errors(3, local_options(), [&](Communicator& world) {
      Program(world, {.reducer = {.codec = "remembering:keeps=" + kept}}).train(2);
    });
    CHECK(std::ranges::none_of(errors, &std::string::empty));
    CHECK_THAT(errors[0] + errors[1] + errors[2],
               ContainsSubstring("the codec keeps '" + kept + "' when an owner encodes"));
  }
  CHECK(all_equal(trained(3, {.reducer = {.codec = "remembering:keeps=cache"}}, 2)));
}

TEST_CASE("register_codec() refuses a descriptor that cannot work, and keeps nothing of it") {
  own_specs();
  const auto refuses = [](const CodecDescriptor& descriptor, const char* message) {
    CHECK_THROWS_WITH(register_codec(descriptor), ContainsSubstring(message));
  };
  for (const char* name : {"", "Upper", "3bit", "a:b", "a|b", "a b", "a=b", "-a"})
    refuses({.name = name, .make = make_halving}, "invalid codec name");
  for (const char* name : {"int8", "auto", "dense"})
    refuses({.name = name, .make = make_halving}, "belongs to tutti");
  refuses({.name = "halving", .make = make_halving}, "already registered");
  refuses({.name = "bad", .make = {}}, "has no factory");
  refuses({.name = "bad", .make = [](OptionParser&) { return nullptr; }}, "returned null");
  refuses({.name = "bad",
           .make = [](OptionParser&) { return std::make_unique<HalvingWith>(Aggregation::allreduce); }},
          "derives from LinearCodec");
  refuses({.name = "bad", .make = make_halving, .advice = {.rate_factor = 0}}, "rate_factor of 0");
  CHECK_THROWS_WITH(codec_advice("bad"),
                    ContainsSubstring("unknown codec 'bad'") && ContainsSubstring("halving"));
}

TEST_CASE("threads may register and use codecs at once, and exactly one gets each name") {
  constexpr int names = 50;
  std::atomic<int> registered = 0;
  std::atomic<int> found = 0;
  {
    std::vector<std::jthread> threads;
    for (int t = 0; t < 4; ++t) {
      threads.emplace_back([&] {
        for (int i = 0; i < names; ++i) {
          const std::string name = fmt::format("contested-{}", i);
          try {
            register_codec({.name = name, .make = make_halving, .advice = {.reason = name}});
            ++registered;
          } catch (const InvalidArgument&) {  // NOLINT(bugprone-empty-catch): another thread was first
          }
          if (codec_advice(name).reason == name) ++found;
        }
      });
    }
  }
  CHECK(registered == names);
  CHECK(found == 4 * names);
}

TEST_CASE("a codec that one rank lacks is an error on all ranks, which can then go on") {
  const std::string codec = own_specs().front();
  for (const Rank lacking : {0, 2}) {
    const auto errors = on_ranks(3, [&](Communicator& world) {
      knows_own_codec = world.rank() != lacking;
      std::vector<std::string> messages;
      const auto attempt = [&](const auto& construct) {
        try {
          construct();
        } catch (const InvalidArgument& error) {
          messages.emplace_back(error.what());
        }
      };
      attempt([&] { const Reducer reducer(world, {{.name = "w", .count = 4}}, {.codec = codec}); });
      attempt([&] { const Program program(world, {.reducer = {.codec = codec}}); });
      knows_own_codec = true;
      world.barrier();
      return messages;
    });
    for (const std::vector<std::string>& messages : errors) {
      REQUIRE(messages.size() == 2);
      for (const std::string& message : messages)
        CHECK_THAT(message, ContainsSubstring(fmt::format("rank {} of 3", lacking)) &&
                                ContainsSubstring("unknown codec"));
    }
  }
}

TEST_CASE("an exception of a codec on one rank ends the run on all") {
  for (const CodecFault fault : {CodecFault::encode, CodecFault::decode}) {
    for (const std::string& codec : own_specs()) {
      for (const char* method : methods_with_codec) {
        for (const bool shared_memory : {false, true}) {
          INFO(method << " " << codec << ", fault " << static_cast<int>(fault) << ", shared memory "
                      << shared_memory);
          LocalOptions options = local_options();
          options.shared_memory = shared_memory;
          codec_fault = fault;
          const auto errors = local_errors(3, options, [&](Communicator& world) {
            Program program(world, {.method = method, .reducer = {.codec = codec}});
            program.train(40);
            program.sync.finish();
          });
          codec_fault = CodecFault::none;
          CHECK_THAT(errors[1], ContainsSubstring("the codec gave up"));
          // The others may have completed that exchange. They then only learn that a rank has left.
          for (const std::string& error : {errors[0], errors[2]})
            CHECK_THAT(error, ContainsSubstring("the codec gave up") ||
                                  ContainsSubstring("destroyed its communicator"));
        }
      }
    }
  }
}

TEST_CASE("without the codec of a checkpoint, a Reducer sends its residuals, and a Synchronizer refuses it") {
  const std::string codec = own_specs().front();
  const auto results = on_ranks(2, [&](Communicator& world) {
    float sent = 0;
    const auto step = [&](Reducer& reducer, float gradient) {
      reducer.gradient(0)[0] = gradient;
      reducer.ready(0);
      reducer.finish();
      sent += reducer.gradient(0)[0];
    };
    Reducer reducer(world, {{.name = "w", .count = 1}}, {.codec = codec});
    step(reducer, 8);
    const auto reducer_state = reducer.save();
    Program program(world, {.reducer = {.codec = codec}});
    program.train(3);
    const auto sync_state = program.sync.save();
    program.sync.finish();

    knows_own_codec = false;
    Reducer plain(world, {{.name = "w", .count = 1}});
    plain.restore(reducer_state);
    for (int i = 0; i < 200; ++i) step(plain, 0);
    std::string error;
    try {
      Program(world, {}).sync.restore(sync_state);
    } catch (const InvalidArgument& refusal) {
      error = refusal.what();
    }
    knows_own_codec = true;
    return std::pair(sent, error);
  });
  for (const auto& [sent, error] : results) {
    CHECK(std::abs(sent - 8) < 1e-4F);
    CHECK_THAT(error, ContainsSubstring("codec"));
  }
}

TEST_CASE("a registered codec has no kernels, so it is refused for gradients on a GPU") {
  const std::string codec = own_specs().front();
  for (const std::string& error : local_errors(2, local_options(), [&](Communicator& world) {
         const Reducer reducer(world, {{.name = "w", .count = 4}}, {.stream = nullptr, .codec = codec});
       }))
    CHECK_THAT(error, ContainsSubstring("codec 'halving' cannot run on a GPU"));
}
