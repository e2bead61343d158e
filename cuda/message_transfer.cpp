#include "cuda/message_transfer.hpp"

#include <algorithm>
#include <utility>
#include <vector>

#include "cuda/coded.hpp"

namespace tutti::cuda {

using collectives::Status;

/// The messages of one call.
class DeviceMessages final : public DeviceTransfer {
 public:
  DeviceMessages(MessageGroup& group, const collectives::NumberedCall& call,
                 std::shared_ptr<MessageGroup::Slot> slot)
      : DeviceTransfer(group.api_, group.stream_.get(), call.call.stream),
        group_(group),
        slot_(std::move(slot)),
        reached_(group.api_),
        messages_(group.communicator_.detector(), call.sequence,
                  group.communicator_.runtime().options.message_bytes, first_channel, group.direct_) {
    messages_.use(slot_);  // after a failure, MPI may still write to it
  }

  bool on_stream() const override { return group_.communicator_.size() == 1; }

  std::byte* reserve(std::size_t /*parts*/, std::size_t /*scratch*/) override { return slot_->device.get(); }

  void send(Rank peer, std::span<const std::byte> part) override {
    sent_.push_back({peer, static_cast<std::size_t>(part.data() - slot_->device.get()), part.size()});
    copy(sent_.back(), false);
  }

  void receive(Rank peer, std::span<std::byte> part) override {
    received_.push_back({peer, static_cast<std::size_t>(part.data() - slot_->device.get()), part.size()});
  }

  Status advance() override {
    if (received_.empty()) return Status::complete;
    if (step_ == Step::pack) {
      api().record(reached_.get(), stream());
      step_ = Step::copy;
    }
    if (step_ == Step::copy) {
      if (!api().done(reached_.get())) return Status::waiting;
      std::byte* const memory = (group_.pins_ ? slot_->pinned : slot_->device).get();
      for (const Part& part : received_) messages_.receive(part.peer, {memory + part.at, part.bytes});
      for (const Part& part : sent_) messages_.send(part.peer, {memory + part.at, part.bytes});
      step_ = Step::send;
      return Status::progressed;
    }
    const Status turn = messages_.advance();
    if (turn != Status::complete) return turn;
    for (const Part& part : received_) copy(part, true);
    sent_.clear();
    received_.clear();
    step_ = Step::pack;
    return Status::complete;
  }

  std::string waiting_for() const override {
    return step_ == Step::send ? messages_.waiting_for() : "waits for the device";
  }

  void cancel(const std::string& reason) noexcept override { messages_.cancel(reason); }

 private:
  enum class Step : std::uint8_t { pack, copy, send };

  struct Part {
    Rank peer;
    std::size_t at;  ///< offset in the memory of the slot
    std::size_t bytes;
  };

  /// The operation that waits for all ranks to start the call uses the channels 0 and 1.
  static constexpr std::uint8_t first_channel = 2;

  /// Copies a part from the GPU to pinned memory, or back.
  void copy(const Part& part, bool back) const {
    if (!group_.pins_ || part.bytes == 0) return;
    std::byte* const host = slot_->pinned.get() + part.at;
    std::byte* const device = slot_->device.get() + part.at;
    api().copy(back ? device : host, back ? host : device, part.bytes, stream());
  }

  MessageGroup& group_;
  std::shared_ptr<MessageGroup::Slot> slot_;
  EventHandle reached_;  ///< when all parts can be sent
  compressed_allreduce::MessageTransfer messages_;
  std::vector<Part> sent_;
  std::vector<Part> received_;
  Step step_ = Step::pack;
};

MessageGroup::MessageGroup(std::shared_ptr<DeviceApi> api, collectives::CommunicatorState& communicator,
                           bool direct)
    : api_(std::move(api)),
      communicator_(communicator),
      direct_(direct),
      pins_(!direct && communicator.size() > 1),
      stream_(api_) {}

std::unique_ptr<DeviceTransfer> MessageGroup::transfer(const collectives::NumberedCall& call,
                                                       Exchange& exchange) {
  std::size_t parts = 0;
  std::size_t scratch = 0;
  for_each_exchange(exchange, [&](const Exchange& next) {
    parts = std::max(parts,
                     compressed_allreduce::PartLayout(next, communicator_.size(), communicator_.rank()).end);
    scratch = std::max(scratch, next.scratch_bytes());
  });
  Slot slot{.device = device_memory_.take(parts + scratch), .pinned = pinned_memory_.take(pins_ ? parts : 0)};
  return std::make_unique<DeviceMessages>(*this, call, std::make_shared<Slot>(std::move(slot)));
}

}  // namespace tutti::cuda
