#include <algorithm>

#include "compressed_allreduce/codec_call.hpp"

namespace tutti::compressed_allreduce {
namespace {

using collectives::Status;

/// Reduces gradients with a LinearCodec. An allreduce of the same communicator adds the numbers of each
/// round.
class SumsTask final : public collectives::Task {
 public:
  SumsTask(const CodecCall& call, collectives::CommunicatorState& communicator,
           const collectives::TracedPhases& phases, const collectives::ProgramCall* program_call)
      : call_(call), codec_(dynamic_cast<LinearCodec&>(call.codec())), phases_(phases) {
    rounds_.resize(codec_.rounds());
    for (std::size_t round = 0; round < rounds_.size(); ++round) {
      std::size_t count = 0;
      for (const ParameterSlice& run : call_.runs()) count += sums(run, round);
      rounds_[round].sums = std::make_shared<std::vector<float>>(count);
      if (count == 0) continue;
      rounds_[round].operation = communicator.make({.collective = schedule::Collective::allreduce,
                                                    .input = rounds_[round].sums->data(),
                                                    .output = rounds_[round].sums->data(),
                                                    .count = count,
                                                    .type = DType::f32,
                                                    .op = Op::sum,
                                                    .order = Order::canonical,
                                                    .name = "compressed gradients",
                                                    .program_call = program_call});
    }
    gathered_.resize(call_.runs().size());
  }

  Status advance() override {
    if (!contributed_) {
      phases_.enter("encode");
      contribute();
      phases_.enter({});
      contributed_ = true;
      return Status::progressed;
    }
    Round& round = rounds_[round_];
    if (round.operation) {
      const Status status = round.operation->advance();
      if (status != Status::complete) return status;
    }
    take_sums();
    contributed_ = false;
    if (++round_ < rounds_.size()) return Status::progressed;
    phases_.enter("decode");
    decode();
    phases_.enter({});
    return Status::complete;
  }

  std::string waiting_for() const override { return "adds compressed gradients"; }

  std::vector<collectives::Operation*> children() const override {
    if (round_ == rounds_.size() || !rounds_[round_].operation) return {};
    return {rounds_[round_].operation.get()};
  }

 private:
  struct Round {
    std::shared_ptr<std::vector<float>> sums;           ///< numbers of all slices, one after the other
    std::unique_ptr<collectives::Operation> operation;  ///< null if there is nothing to add
  };

  std::size_t sums(const ParameterSlice& run, std::size_t round) const {
    return codec_.sum_count(call_.tensor_slice_of(run, call_.rank()), run.count, round);
  }

  void contribute() {
    std::span<float> rest(*rounds_[round_].sums);
    for (std::size_t r = 0; r < call_.runs().size(); ++r) {
      const ParameterSlice& run = call_.runs()[r];
      const std::size_t count = sums(run, round_);
      codec_.encode_round(call_.tensor_slice_of(run, call_.rank()), round_, call_.values(run),
                          call_.state(run).local, gathered_[r], rest.first(count));
      rest = rest.subspan(count);
    }
  }

  void take_sums() {
    auto from = rounds_[round_].sums->begin();
    for (std::size_t r = 0; r < call_.runs().size(); ++r) {
      const auto count = static_cast<std::ptrdiff_t>(sums(call_.runs()[r], round_));
      gathered_[r].insert(gathered_[r].end(), from, from + count);
      from += count;
    }
  }

  void decode() {
    for (std::size_t r = 0; r < call_.runs().size(); ++r) {
      const ParameterSlice& run = call_.runs()[r];
      codec_.decode_sums(call_.tensor_slice_of(run, call_.rank()), gathered_[r], call_.state(run).local,
                         call_.values(run));
      call_.divide(call_.values(run));
      if (call_.is_of_share()) std::ranges::copy(call_.values(run), call_.result(run).begin());
    }
  }

  CodecCall call_;
  LinearCodec& codec_;
  collectives::TracedPhases phases_;
  std::vector<Round> rounds_;
  std::vector<std::vector<float>> gathered_;  ///< for each slice, the sums of all rounds so far
  std::size_t round_ = 0;
  bool contributed_ = false;
};

}  // namespace

std::unique_ptr<collectives::Task> make_by_allreduce(const CodecCall& call,
                                                     collectives::CommunicatorState& communicator,
                                                     const collectives::TracedPhases& phases,
                                                     const collectives::ProgramCall* program_call) {
  return std::make_unique<SumsTask>(call, communicator, phases, program_call);
}

}  // namespace tutti::compressed_allreduce
