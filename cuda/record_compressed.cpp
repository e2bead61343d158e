#include "cuda/record_compressed.hpp"

#include <algorithm>
#include <utility>
#include <vector>

#include "codecs/device_format.hpp"
#include "codecs/loops/block.hpp"
#include "cuda/record_dense.hpp"

namespace tutti::cuda {

using compressed_allreduce::CompressedAllreduce;
using compressed_allreduce::ParameterSlice;

namespace {

static_assert(compressed_allreduce::max_ranks_of_rail_node <= static_cast<Rank>(max_peers));

/// Reduces slices at their owners, as compressed_allreduce/by_owner.cpp does on the host. Each step is one
/// kernel launch for up to max_segments slices. Unlike on the host, the encoding of each slice begins at a
/// multiple of 16 bytes.
class ByOwnerRecorder {
 public:
  ByOwnerRecorder(CommandList& commands, const CompressedExchange& exchange)
      : commands_(commands),
        exchange_(exchange),
        request_(exchange.request),
        shape_(codecs::device_settings<codecs::BlockShape>(*request_.codec)) {
    std::size_t at = 0;
    for (const Rank owner : exchange.group.ranks) {
      const std::size_t begin = at;
      for (const ParameterSlice& run : (*request_.slices)[static_cast<std::size_t>(owner)]) {
        all_.push_back(segment_of(run, false, at));
        if (owner == own_rank()) owned_.push_back(segment_of(run, true, at - begin));
        at += padded(request_.codec->max_bytes(run.count));
      }
      encodings_.push_back({begin, at - begin});
    }
  }

  void record() {
    const std::size_t bytes = encodings_.back().offset + encodings_.back().bytes;
    std::byte* const gradients = commands_.allocate(bytes);
    std::byte* const results = commands_.allocate(bytes);
    encode(gradients);
    const auto contributions = send_to_owners(commands_, exchange_.group, gradients, encodings_);
    encode_sum(contributions, results + encodings_[exchange_.group.own].offset);
    gather_from_owners(commands_, exchange_.group, results, encodings_);
    decode({{results}, 1}, all_, false);
  }

 private:
  Rank own_rank() const { return exchange_.group.ranks[exchange_.group.own]; }

  float* residual(const ParameterSlice& run, bool as_owner) const {
    if (!request_.codec->has_feedback()) return nullptr;
    const compressed_allreduce::ParameterCodecState& state = *request_.states[run.parameter];
    return (as_owner ? state.device_owner : state.on_device(residual_name)) + run.offset;
  }

  Segment segment_of(const ParameterSlice& run, bool as_owner, std::size_t at) const {
    return {.values = request_.bucket.data() + run.at,
            .residual = residual(run, as_owner),
            .at = at,
            .count = run.count,
            .first = run.offset,
            .parameter = run.parameter};
  }

  /// `rank` selects the random numbers; see tensor_slice_of().
  Encoding encoding_as(Rank rank, std::byte* out) const {
    return {
        .format = shape_->format,
        .block = static_cast<std::uint32_t>(shape_->block),
        .stochastic = shape_->stochastic,
        .draws = codecs::draws_of(compressed_allreduce::tensor_slice_of(request_, {}, rank, exchange_.ranks)),
        .out = out};
  }

  void sum_halves(HalfSum sum, const Messages& messages, const std::vector<Segment>& segments) {
    sum.type = *codecs::device_settings<DType>(*request_.codec);
    commands_.add(
        [=](DeviceApi& api, Stream stream) { api.kernels().sum_halves(sum, messages, segments, stream); });
  }

  void encode(std::byte* out) {
    if (shape_ == nullptr) return sum_halves({.add = true, .out = out}, {}, all_);
    commands_.add([encoding = encoding_as(exchange_.encoder, out), all = all_](
                      DeviceApi& api, Stream stream) { api.kernels().encode_blocks(encoding, all, stream); });
  }

  /// One launch takes up to max_peers contributions. Earlier ones are first summed in the bucket.
  void encode_sum(std::span<const std::byte* const> contributions, std::byte* out) {
    if (contributions.empty()) return;
    bool add = false;
    for (; contributions.size() > max_peers; contributions = contributions.subspan(max_peers))
      decode(messages_of(contributions.first(max_peers)), owned_, std::exchange(add, true));
    const Messages messages = messages_of(contributions);
    if (shape_ == nullptr)
      return sum_halves({.divisor = exchange_.divisor, .add = add, .out = out}, messages, owned_);
    Encoding encoding = encoding_as(exchange_.ranks, out);
    encoding.divisor = exchange_.divisor;
    encoding.add = add;
    commands_.add([encoding, messages, owned = owned_](DeviceApi& api, Stream stream) {
      api.kernels().encode_sum(encoding, messages, owned, stream);
    });
  }

  void decode(const Messages& messages, const std::vector<Segment>& segments, bool add) {
    if (shape_ == nullptr) return sum_halves({.add = add}, messages, segments);
    commands_.add([=, shape = *shape_](DeviceApi& api, Stream stream) {
      api.kernels().decode_blocks(shape.format, static_cast<std::uint32_t>(shape.block), messages, segments,
                                  add, stream);
    });
  }

  CommandList& commands_;
  const CompressedExchange& exchange_;
  const CompressedAllreduce& request_;
  const codecs::BlockShape* shape_;   ///< null for fp16 and bf16
  std::vector<Segment> all_;          ///< all slices, and their places among the encodings
  std::vector<Segment> owned_;        ///< slices that this rank owns, and their places in its encoding
  std::vector<ByteRange> encodings_;  ///< one for each owner
};

void record_exchange(CommandList& commands, const CompressedExchange& exchange) {
  if (exchange.runs.empty()) return;
  const Codec& codec = *exchange.request.codec;
  if (codecs::device_settings<codecs::Selection>(codec) != nullptr) return record_topk(commands, exchange);
  if (codecs::device_settings<codecs::Factorization>(codec) != nullptr)
    return record_powersgd(commands, exchange);
  ByOwnerRecorder(commands, exchange).record();
}

/// The allreduce in two levels. Links inside a node are too fast to be worth a codec, so each GPU first sums
/// one *share* of the bucket over its node, exactly. It compresses this sum and adds it to those of the GPUs
/// with the same share on the other nodes, which form a *rail*. Finally the GPUs of a node send each other
/// their results. A share consists of *runs*, which are whole parameters or parts of them.
///
/// A rank has a residual only for its share, as the part of the node's sum that it has not sent. So the sum
/// of all residuals means the same as with one level, and a saved state fits both.
class RailAllreduce {
 public:
  RailAllreduce(CommandList& commands, const CompressedAllreduce& request,
                const collectives::Topology& topology, Rank rank, Rank ranks)
      : commands_(commands),
        request_(request),
        topology_(topology),
        rank_(rank),
        ranks_(ranks),
        node_level_(node_level(topology, rank)),
        shares_(divide_bucket()) {}

  void record() {
    std::vector<ByteRange> ranges;
    for (const auto& share : shares_) ranges.push_back(range_of(share));
    if (request_.shares_are_new) {
      for (const std::string_view name : {residual_name, codecs::momentum_name}) move_to_shares(name, ranges);
    }
    const auto contributions = send_to_owners(commands_, node_level_, request_.bucket.data(), ranges);
    if (!contributions.empty()) reduce_share(contributions, ranges[node_level_.own]);
    gather_from_owners(commands_, node_level_, request_.bucket.data(), ranges);
    gather_common_state();
  }

 private:
  /// Returns the runs of each rail. Without owners, a codec needs whole parameters, so shares can be uneven.
  std::vector<std::vector<ParameterSlice>> divide_bucket() const {
    if (request_.codec->aggregation() != Aggregation::by_owner)
      return compressed_allreduce::slices_of(request_.runs, topology_.smallest(), request_.bucket.size());
    std::vector<std::vector<ParameterSlice>> shares(node_level_.owners);
    for (std::size_t rail = 0; rail < shares.size(); ++rail) {
      for (const Rank owner : rail_level(topology_, node_level_.ranks[rail]).ranks)
        std::ranges::copy((*request_.slices)[static_cast<std::size_t>(owner)],
                          std::back_inserter(shares[rail]));
    }
    return shares;
  }

  void reduce_share(std::span<const std::byte* const> contributions, ByteRange share) {
    // The sum of a node could exceed the range of fp16 although the average does not. So a factor of the rank
    // count, no smaller than any node, is divided out before the encoding, and the rest after it.
    const bool averages = request_.op == Op::average;
    Rank early_divisor = averages && codecs::has_small_range(*request_.codec) ? topology_.largest() : 1;
    while (ranks_ % early_divisor != 0) ++early_divisor;
    record_reduce(
        commands_,
        {.op = request_.op, .divisor = early_divisor > 1 ? static_cast<std::uint64_t>(early_divisor) : 0},
        contributions, request_.bucket.data() + share.offset / sizeof(float), share.bytes / sizeof(float));
    const Level rail = rail_level(topology_, rank_);
    record_exchange(commands_,
                    {.request = request_,
                     .runs = shares_[node_level_.own],
                     .group = rail,
                     .levels = split_level(rail),
                     .ranks = ranks_,
                     .encoder = node_level_.ranks.front(),
                     .divisor = averages ? static_cast<std::uint32_t>(ranks_ / early_divisor) : 0});
  }

  /// Returns an array of the codec state at the start of a run, or null if the parameter has none of this
  /// name.
  float* state_of(const ParameterSlice& run, std::string_view name) const {
    const compressed_allreduce::ParameterCodecState& state = *request_.states[run.parameter];
    return state.device_local.contains(name) ? state.on_device(name) + run.offset : nullptr;
  }

  /// After a restore or a change of buckets, a rank can have residuals or momentum outside its share, which
  /// it would never use. Both are linear in the gradients, so they are summed at the rank that has the share
  /// now.
  void move_to_shares(std::string_view name, std::span<const ByteRange> ranges) {
    const auto has_array = [&](const ParameterSlice& run) { return state_of(run, name) != nullptr; };
    if (std::ranges::none_of(request_.runs, has_array)) return;
    auto* const values = reinterpret_cast<float*>(commands_.allocate(request_.bucket.size_bytes()));
    commands_.zero(values, request_.bucket.size_bytes());
    for (const ParameterSlice& run : request_.runs) {
      if (!has_array(run)) continue;
      commands_.copy(values + run.at, state_of(run, name), run.count * sizeof(float));
      commands_.zero(state_of(run, name), run.count * sizeof(float));
    }
    if (const auto contributions = send_to_owners(commands_, node_level_, values, ranges);
        !contributions.empty()) {
      const ByteRange share = ranges[node_level_.own];
      record_reduce(commands_, {}, contributions, values + share.offset / sizeof(float),
                    share.bytes / sizeof(float));
      for (const ParameterSlice& run : shares_[node_level_.own]) {
        if (has_array(run)) commands_.copy(state_of(run, name), values + run.at, run.count * sizeof(float));
      }
    }
    commands_.reuse_scratch();
  }

  /// Some state must be equal on all ranks, such as the factor Q of powersgd, but only one rail has updated
  /// it.
  void gather_common_state() {
    for (std::size_t rail = 0; rail < shares_.size(); ++rail) {
      for (const ParameterSlice& run : shares_[rail]) {
        for (const codecs::DeviceArray& array : codecs::device_arrays(*request_.codec, run.size, run.rows)) {
          if (!request_.codec->same_on_all_ranks(array.name)) continue;
          std::vector<ByteRange> only_this_rail(shares_.size());
          only_this_rail[rail].bytes = array.size * sizeof(float);
          gather_from_owners(commands_, node_level_, state_of(run, array.name), only_this_rail);
        }
      }
    }
  }

  CommandList& commands_;
  const CompressedAllreduce& request_;
  const collectives::Topology& topology_;
  Rank rank_;
  Rank ranks_;
  Level node_level_;
  std::vector<std::vector<ParameterSlice>> shares_;  ///< one for each rail
};

}  // namespace

ByteRange range_of(std::span<const ParameterSlice> runs) {
  if (runs.empty()) return {};
  return {runs.front().at * sizeof(float),
          (runs.back().at + runs.back().count - runs.front().at) * sizeof(float)};
}

void record_division(CommandList& commands, const CompressedExchange& exchange) {
  if (exchange.divisor == 0) return;
  record_divide(commands, DType::f32, exchange.request.bucket.data() + exchange.runs.front().at,
                range_of(exchange.runs).bytes / sizeof(float), exchange.divisor);
}

void record_compressed_allreduce(CommandList& commands, const CompressedAllreduce& request,
                                 const collectives::Topology& topology, Rank rank, Rank ranks) {
  if (request.by_rails) return RailAllreduce(commands, request, topology, rank, ranks).record();
  record_exchange(commands, {.request = request,
                             .runs = request.runs,
                             .group = level_of_all(ranks, rank),
                             .levels = levels_of_all(topology, ranks, rank, false),
                             .ranks = ranks,
                             .encoder = rank,
                             .divisor = request.op == Op::average ? static_cast<std::uint32_t>(ranks) : 0});
}

}  // namespace tutti::cuda
