// Tests gpu_selftest: it finds no difference here, and finds each one that is planted.
#include "gpu/selftest.hpp"

#include <map>

#include "base/random.hpp"
#include "codecs/codec.hpp"
#include "gpu/fakes/fake_device.hpp"
#include "simd/simd.hpp"
#include "support/catch.hpp"
#include "support/skip.hpp"

using namespace tutti;
using namespace tutti::selftest;

namespace {

/// An implementation that changes one bit in the results of one codec and one type.
class WithWrongBit final : public Implementation {
 public:
  WithWrongBit(std::string codec, DType type) : codec_(std::move(codec)), type_(type) {}

  bool knows(const std::string& codec) const override { return good_->knows(codec); }

  Bytes reduce(const ReduceCase& c, std::span<const Bytes> contributions) override {
    Bytes bytes = good_->reduce(c, contributions);
    if (c.type == type_ && c.op == Op::max && c.count == 7) bytes[3] ^= std::byte{1};
    return bytes;
  }

  std::vector<Bytes> exchange(const CodecCase& c, std::span<const std::vector<float>> gradients) override {
    std::vector<Bytes> outcome = good_->exchange(c, gradients);
    if (c.codec == codec_ && c.ranks == 2) outcome.back().back() ^= std::byte{1};
    return outcome;
  }

 private:
  std::unique_ptr<Implementation> good_ = make_host_subject(reference_target());
  std::string codec_;
  DType type_;
};

std::map<std::string, Group> groups_of(Implementation& subject) {
  std::map<std::string, Group> groups;
  check(subject, *make_host_subject(reference_target()), 5000,
        [&](const Group& group) { groups[group.name] = group; });
  return groups;
}

}  // namespace

TEST_CASE("every instruction set has the bits of the scalar loops for every codec") {
  skip_unless(simd::simd_targets().size() > 1, "this build has only one instruction set; use the preset ci");
  for (const std::string_view target : simd::simd_targets()) {
    INFO(target);
    const auto groups = groups_of(*make_host_subject(std::string(target)));
    CHECK(groups.size() == dtype_count + codecs::codec_table().size());
    for (const auto& [name, group] : groups) {
      INFO(name << ": " << group.first);
      CHECK(group.cases > 9);
      CHECK(group.wrong == 0);
    }
  }
}

TEST_CASE("gpu_selftest finds a wrong bit and names the case") {
  WithWrongBit subject("int8:rounding=stochastic", DType::f16);
  for (const auto& [name, group] : groups_of(subject)) {
    INFO(name << ": " << group.first);
    if (name == "codec int8") {
      CHECK(group.wrong == 3);
      CHECK(group.first == "int8:rounding=stochastic of 2 ranks, 1 values");
    } else if (name == "reductions of f16") {
      CHECK(group.wrong == 4);
      CHECK(group.first == "max of 1 ranks, 7 f16 to f16");
    } else {
      CHECK(group.wrong == 0);
    }
  }
}

TEST_CASE("the kernels of codecs, reductions and models pass on a simulated device") {
  const auto api = std::make_shared<fakes::FakeDevice>();
  std::size_t groups = 0;
  const Report report = [&](const Group& group) {
    INFO(group.name << ": " << group.first);
    ++groups;
    CHECK(group.cases > 5);
    CHECK(group.wrong == 0);
  };
  check(*make_device_subject(api), *make_host_subject(reference_target()), 20000, report);
  std::size_t with_kernels = 0;
  for (const CodecDescriptor& codec : codecs::codec_table())
    with_kernels += codecs::make_codec(codec.name)->device_format() != nullptr ? 1 : 0;
  CHECK(groups == dtype_count + with_kernels);
  groups = 0;
  check_models(api, report);
  CHECK(groups == 3);
  CHECK(api->allocated() == 0);
}

TEST_CASE("sums over more ranks than fit into one launch have the bits of the host") {
  const auto api = std::make_shared<fakes::FakeDevice>();
  const auto device = make_device_subject(api);
  const auto host = make_host_subject(reference_target());
  const Rank ranks = cuda::max_peers + 3;
  std::vector<std::vector<float>> gradients(codec_steps * static_cast<std::size_t>(ranks));
  for (std::size_t i = 0; i < gradients.size(); ++i) {
    base::Random random(i, 1);
    for (std::size_t j = 0; j < 150; ++j) gradients[i].push_back(static_cast<float>(random.normal()));
  }
  for (const char* codec : {"int8:block=64:feedback=on", "bf16", "blocktopk:density=0.2",
                            "blocktopk:density=0.2:values=2bit:sum=everywhere"}) {
    for (const Op op : {Op::sum, Op::average}) {
      INFO(codec << ", " << name_of(op));
      const CodecCase c{.codec = codec, .op = op, .ranks = ranks, .count = 150};
      CHECK(device->exchange(c, gradients) == host->exchange(c, gradients));
    }
  }
}
