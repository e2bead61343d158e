#include "codecs/codec.hpp"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <map>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/mutex.hpp"
#include "base/named_options.hpp"
#include "base/spelling.hpp"

namespace tutti {
namespace {

/// A codec from the literature that tutti does not offer.
struct OmittedCodec {
  std::string_view name;
  std::string_view replacement;  ///< more accurate in as many bytes or fewer
};

constexpr std::array omitted_codecs{OmittedCodec{"natural", "int8"}, OmittedCodec{"terngrad", "ternary"}};

/// The codecs of register_codec(). They are never changed or removed, so references need no lock.
struct RegisteredCodecs {
  base::Mutex mutex;
  std::map<std::string, CodecDescriptor, std::less<>> by_name TUTTI_GUARDED_BY(mutex);
};

RegisteredCodecs& registered_codecs() {
  static auto* const all = new RegisteredCodecs;  // leaked, since threads may still use it during exit
  return *all;
}

std::unique_ptr<Codec> create_codec(const CodecDescriptor& descriptor, std::string_view given) {
  OptionParser options(fmt::format("codec '{}'", descriptor.name), given);
  std::unique_ptr<Codec> codec = descriptor.make(options);
  options.finish();
  base::require(codec != nullptr, "codec '{}': make() returned null", descriptor.name);
  base::require(codec->block() > 0, "codec '{}': block() is 0; expected at least 1", descriptor.name);
  base::require(
      codec->aggregation() != Aggregation::allreduce || dynamic_cast<LinearCodec*>(codec.get()) != nullptr,
      "codec '{}': Aggregation::allreduce needs a class that derives from LinearCodec", descriptor.name);
  return codec;
}

/// The name becomes one part of the path of an entry in a State.
void require_savable(std::string_view name, bool is_taken) {
  base::require(!name.empty() && name.find('/') == std::string_view::npos && !is_taken,
                "codec state '{}' could not be saved: a name must not be empty, contain '/', or stand for "
                "both an array and a number",
                name);
}

}  // namespace

std::span<float> CodecState::array(std::string_view name) {
  return array(name, size_);
}

std::span<float> CodecState::array(std::string_view name, std::size_t size) {
  const auto known = arrays_.find(name);
  if (known == arrays_.end()) {
    require_savable(name, numbers_.contains(name));
    return arrays_.emplace(std::string(name), std::vector<float>(size)).first->second;
  }
  base::require(known->second.size() == size, "codec state '{}' has {} elements, but {} were requested", name,
                known->second.size(), size);
  return known->second;
}

double& CodecState::number(std::string_view name) {
  const auto known = numbers_.find(name);
  if (known != numbers_.end()) return known->second;
  require_savable(name, name == residual_name || arrays_.contains(name));
  return numbers_.emplace(std::string(name), 0.0).first->second;
}

std::span<float> CodecState::residual(const TensorSlice& slice, std::size_t count) {
  base::require(slice.offset <= size_ && count <= size_ - slice.offset,
                "elements {} to {} are outside the parameter, which has {} elements", slice.offset,
                slice.offset + count, size_);
  return array(residual_name).subspan(slice.offset, count);
}

// These defaults are for codecs with one round, whose encoding is the contribution itself.

std::size_t LinearCodec::sum_count(const TensorSlice& /*slice*/, std::size_t count, std::size_t round) const {
  return round == 0 ? max_bytes(count) / sizeof(float) : 0;
}

void LinearCodec::encode_round(const TensorSlice& slice, std::size_t /*round*/, std::span<const float> in,
                               CodecState& state, std::span<float> /*before*/, std::span<float> out) {
  encode(slice, in, state, std::as_writable_bytes(out));
}

void LinearCodec::decode_sums(const TensorSlice& slice, std::span<const float> sums, CodecState& /*state*/,
                              std::span<float> values) {
  decode(slice, std::as_bytes(sums), values);
}

void register_codec(CodecDescriptor descriptor) {
  const std::string name = descriptor.name;
  base::require(
      codecs::is_codec_name(name),
      "invalid codec name '{}': expected a lowercase letter, then lowercase letters, digits and hyphens",
      name);
  // "auto" would be mistaken for the method, and reports show uncompressed buckets as "dense".
  base::require(name != "auto" && name != "dense" && !codecs::is_built_in(name),
                "the codec name '{}' belongs to tutti; choose another one", name);
  base::require(descriptor.make != nullptr, "codec '{}' has no factory; set CodecDescriptor::make", name);
  const double factor = descriptor.advice.rate_factor;
  base::require(std::isfinite(factor) && factor > 0,
                "codec '{}' advises a rate_factor of {}; expected a positive number", name, factor);
  create_codec(descriptor, "");
  RegisteredCodecs& registered = registered_codecs();
  const base::Lock lock(registered.mutex);
  base::require(registered.by_name.try_emplace(name, std::move(descriptor)).second,
                "a codec '{}' is already registered; register it once in each process", name);
}

namespace codecs {

std::string state_name(std::string_view name, std::uint64_t offset) {
  return fmt::format("{}@{}", name, offset);
}

Advice delayed_gradient_advice() {
  return {.rate_factor = 4,
          .without_momentum = true,
          .reason = "error feedback accumulates gradients as momentum does"};
}

bool is_codec_name(std::string_view name) {
  return !name.empty() && name[0] >= 'a' && name[0] <= 'z' &&
         name.find_first_not_of("abcdefghijklmnopqrstuvwxyz0123456789-") == std::string_view::npos;
}

bool is_built_in(std::string_view spec) {
  return std::ranges::count(codec_table(), base::split_spec(spec).first, &CodecDescriptor::name) > 0;
}

const CodecDescriptor& find_codec(std::string_view spec) {
  const std::string_view name = base::split_spec(spec).first;
  std::vector<std::string_view> names;
  for (const CodecDescriptor& descriptor : codec_table()) {
    if (descriptor.name == name) return descriptor;
    names.push_back(descriptor.name);
  }
  RegisteredCodecs& registered = registered_codecs();
  const base::Lock lock(registered.mutex);
  for (const auto& [known, descriptor] : registered.by_name) {
    if (known == name) return descriptor;
    names.push_back(known);
  }
  for (const OmittedCodec& omitted : omitted_codecs) {
    if (omitted.name == name)
      base::fail<InvalidArgument>("unknown codec '{}'; use '{}' instead", name, omitted.replacement);
  }
  base::require(
      name != "auto",
      "unknown codec 'auto'; name a codec, such as int8, or use the method auto, which chooses one");
  base::fail<InvalidArgument>("unknown codec '{}'; expected one of {}{}", name, fmt::join(names, ", "),
                              base::suggestion(name, names));
}

std::unique_ptr<Codec> make_codec(std::string_view spec) {
  return create_codec(find_codec(spec), base::split_spec(spec).second);
}

}  // namespace codecs
}  // namespace tutti
