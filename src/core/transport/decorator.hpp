#pragma once

#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "transport/transport.hpp"

namespace tutti::transport {

/// Base of a transport that does something to the messages of another one. It forwards all that does not
/// concern their payload.
class Decorator : public Transport {
 public:
  explicit Decorator(std::unique_ptr<Transport> below) : below_(std::move(below)) {}

  ~Decorator() override {
    // MPI may access this memory even after this object was destroyed.
    for (auto& memory : take_kept_alive()) below_->keep_alive(std::move(memory));
  }

  Rank rank() const override { return below_->rank(); }

  Rank size() const override { return below_->size(); }

  bool is_message_arriving(Rank from) const override { return below_->is_message_arriving(from); }

  std::uint64_t arriving_bytes() const override { return below_->arriving_bytes(); }

  void send_control(const ControlMessage& message) noexcept override { below_->send_control(message); }

  std::optional<ControlMessage> receive_control() override { return below_->receive_control(); }

  std::vector<Rank> lost_ranks() override { return below_->lost_ranks(); }

  std::string describe_loss(Rank peer) const override { return below_->describe_loss(peer); }

  bool has_left(Rank peer) override { return below_->has_left(peer); }

  std::string describe(Rank peer) const override { return below_->describe(peer); }

  void show_ranks_as(std::vector<Rank> numbers) override {
    below_->show_ranks_as(numbers);
    Transport::show_ranks_as(std::move(numbers));
  }

 protected:
  const std::unique_ptr<Transport> below_;
};

}  // namespace tutti::transport
