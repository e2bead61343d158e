#include "reducer/cost.hpp"

#include <algorithm>
#include <array>
#include <string_view>

#include "base/clock.hpp"
#include "base/median.hpp"
#include "base/random.hpp"
#include "reducer/buckets.hpp"

namespace tutti::reducer {
namespace {

/// The sample for measurements has 1 MiB, as a chunk of a bucket. It is square, for codecs that need a
/// matrix.
constexpr std::size_t sample_side = 512;
constexpr std::size_t sample_size = sample_side * sample_side;

/// Seconds after which a transfer is long enough to measure its rate.
constexpr double long_transfer = 0.01;

/// A linear cost: seconds of a call with one element, and seconds for each further element.
struct LinearCost {
  double latency = 0;
  double slope = 0;
};

/// Measures the cost of call(count) for one element, and for increasing counts until a call takes long
/// enough.
template <class Call>
LinearCost measure_cost(Communicator& communicator, const Call& call) {
  const auto time_of = [&](std::size_t count, int times) {
    return agreed_time(communicator, base::SteadyClock(), times, [&] { call(count); });
  };
  call(1);
  LinearCost line{.latency = time_of(1, 9)};
  for (std::size_t count = std::size_t{1} << 14U; count <= sample_size * 4; count *= 8) {
    call(count);
    double seconds = time_of(count, 1);
    if (seconds < long_transfer) seconds = time_of(count, 5);
    line.slope = base::time_for_bytes(seconds, line.latency) / static_cast<double>(count);
    if (seconds > long_transfer) break;
  }
  return line;
}

/// Returns the fraction of a buffer that a rank exchanges with others.
double exchanged_fraction(Rank ranks) {
  return static_cast<double>(ranks - 1) / static_cast<double>(ranks);
}

/// Measures the cost of messages by an allreduce of bf16 encodings, minus the time for encoding and decoding.
void measure_messages(Communicator& communicator, CollectiveCost& network, const CodecCandidate& bf16,
                      bool in_levels) {
  const collectives::Topology& topology = collectives::state_of(communicator).topology();
  const Rank members = in_levels ? topology.members() : topology.ranks();
  compressed_allreduce::ParameterCodecState state(sample_size * 4);
  std::array<compressed_allreduce::ParameterCodecState*, 1> states{&state};
  Buffer<float> bucket = communicator.allocate<float>(sample_size * 4);
  const LinearCost line = measure_cost(communicator, [&](std::size_t count) {
    const std::vector<compressed_allreduce::ParameterSlice> runs{{.count = count, .size = count}};
    const compressed_allreduce::Chunk chunk =
        in_levels ? compressed_allreduce::chunk_in_levels(runs, *bf16.codec, topology)
                  : compressed_allreduce::chunk_of(runs, *bf16.codec, members);
    Work(compressed_allreduce::start_coded_allreduce(collectives::state_of(communicator),
                                                     {.bucket = bucket.span().first(count),
                                                      .chunk = &chunk,
                                                      .states = states,
                                                      .codec = bf16.codec.get()}))
        .wait();
  });
  network.shares = in_levels ? static_cast<double>(topology.shares()) : 1;
  const double work = work_with_owners(bf16, members) / network.shares;
  network.message_latency = line.latency / 2;
  // Noise can make the difference vanish, but a byte is no cheaper here than in an uncompressed allreduce.
  network.message_per_byte =
      std::max((line.slope - work) / bf16.bytes, network.dense_per_byte) / (2 * exchanged_fraction(members));
}

/// Predicts the allreduces of a codec whose encodings can be added, one for each round.
double predict_sums(const CollectiveCost& network, const LinearCodec& codec, Rank ranks,
                    std::span<const compressed_allreduce::ParameterSlice> bucket) {
  double seconds = 0;
  for (std::size_t round = 0; round < codec.rounds(); ++round) {
    std::size_t sums = 0;
    for (const compressed_allreduce::ParameterSlice& run : bucket) {
      const TensorSlice slice{.parameter = run.parameter, .size = run.size, .rows = run.rows, .ranks = ranks};
      sums += codec.sum_count(slice, run.count, round);
    }
    if (sums > 0)
      seconds += network.dense_latency + network.dense_per_byte * sizeof(float) * static_cast<double>(sums);
  }
  return seconds;
}

}  // namespace

double agreed_time(Communicator& communicator, const base::Clock& clock, int times,
                   const std::function<void()>& call) {
  double seconds = base::median_time(clock, times, call);
  communicator.allreduce(seconds, Op::max, {.name = "measured time"});
  return seconds;
}

double work_with_owners(const CodecCandidate& candidate, Rank ranks) {
  return candidate.encode * (1 + 1.0 / ranks) + 2 * candidate.decode;
}

double predict(const CollectiveCost& network, const CodecCandidate& candidate, Rank ranks,
               std::span<const compressed_allreduce::ParameterSlice> bucket) {
  double n = 0;
  for (const compressed_allreduce::ParameterSlice& run : bucket) n += static_cast<double>(run.count);
  if (!candidate.codec) return network.dense_latency + network.dense_per_byte * sizeof(float) * n;
  const double p = ranks;
  const double own = n / network.shares;
  switch (candidate.codec->aggregation()) {
    case Aggregation::allreduce: {
      const auto& codec = dynamic_cast<const LinearCodec&>(*candidate.codec);
      return own * (candidate.encode + candidate.decode) + predict_sums(network, codec, ranks, bucket);
    }
    case Aggregation::allgather:
      return own * (candidate.encode + p * candidate.decode) + network.message_latency +
             network.message_per_byte * (p - 1) * candidate.bytes * n;
    case Aggregation::by_owner: break;
  }
  return own * work_with_owners(candidate, ranks) + 2 * network.message_latency +
         network.message_per_byte * 2 * exchanged_fraction(ranks) * candidate.bytes * n;
}

std::vector<CodecCandidate> candidates_of(ErrorClass max_error) {
  std::vector<CodecCandidate> candidates;
  candidates.push_back({.spec = "dense"});
  for (const CodecDescriptor& descriptor : codecs::codec_table()) {
    if (!descriptor.is_automatic) continue;
    auto codec = codecs::make_codec(descriptor.name);
    if (codec->error_class() <= max_error)
      candidates.push_back({.spec = descriptor.name, .codec = std::move(codec)});
  }
  return candidates;
}

void measure_codec(CodecCandidate& candidate) {
  base::Random random(1);
  std::vector<float> values(sample_size);
  for (float& x : values) x = static_cast<float>(random.normal());
  Codec& codec = *candidate.codec;
  CodecState state(values.size());
  std::vector<std::byte> out(codec.max_bytes(values.size()));
  std::vector<float> sum(values.size());
  TensorSlice slice{.size = values.size(), .rows = sample_side};
  std::size_t bytes = 0;
  const base::SteadyClock clock;
  const double encode = base::median_time(clock, 5, [&] {
    bytes = codec.encode(slice, values, state, out);
    ++slice.step;
  });
  const double decode =
      base::median_time(clock, 5, [&] { codec.decode_add(slice, std::span(out).first(bytes), sum); });
  const auto n = static_cast<double>(values.size());
  candidate.encode = encode / n;
  candidate.decode = decode / n;
  candidate.bytes = static_cast<double>(bytes) / n;
}

CollectiveCost measure(Communicator& communicator, std::span<CodecCandidate> candidates, Order order) {
  CodecCandidate bf16{.spec = "bf16", .codec = codecs::make_codec("bf16")};
  measure_codec(bf16);
  std::vector<double> slowest{bf16.encode, bf16.decode};
  for (CodecCandidate& candidate : candidates) {
    if (candidate.codec) measure_codec(candidate);
    slowest.insert(slowest.end(), {candidate.encode, candidate.decode});
  }
  communicator.allreduce(slowest, Op::max, {.name = "rates of codecs"});
  bf16.encode = slowest[0];
  bf16.decode = slowest[1];
  for (std::size_t i = 0; i < candidates.size(); ++i) {
    candidates[i].encode = slowest[2 * i + 2];
    candidates[i].decode = slowest[2 * i + 3];
  }
  Buffer<float> buffer = communicator.allocate<float>(sample_size * 4);
  const LinearCost dense = measure_cost(communicator, [&](std::size_t count) {
    communicator.allreduce(buffer.span().first(count), Op::sum,
                           {.name = "measured allreduce", .order = order});
  });
  CollectiveCost network{.dense_latency = dense.latency, .dense_per_byte = dense.slope / sizeof(float)};
  measure_messages(communicator, network, bf16, compresses_in_levels(communicator, order));
  return network;
}

}  // namespace tutti::reducer
