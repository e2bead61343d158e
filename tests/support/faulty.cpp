#include "support/faulty.hpp"

#include <unordered_map>
#include <utility>

#include "base/error.hpp"
#include "base/random.hpp"

namespace tutti {
namespace {

using namespace transport;

class Faulty final : public Transport {
 public:
  Faulty(std::unique_ptr<Transport> below, FaultPlan plan, std::uint64_t* calls)
      : below_(std::move(below)),
        plan_(plan),
        calls_(calls),
        random_(plan.seed, static_cast<std::uint64_t>(below_->rank())) {}

  std::string_view name() const override { return "faulty"; }

  Rank rank() const override { return below_->rank(); }

  Rank size() const override { return below_->size(); }

  RequestId send(Rank peer, Tag tag, const Signature* opening, const void* data, std::size_t bytes) override {
    count(peer);
    return delayed(below_->send(peer, tag, opening, data, bytes));
  }

  RequestId receive(Rank peer, Tag tag, const Signature* opening, void* data, std::size_t bytes) override {
    count(peer);
    return delayed(below_->receive(peer, tag, opening, data, bytes));
  }

  RequestId send_message(UserMessage message) override {
    count(message.peer);
    return delayed(below_->send_message(std::move(message)));
  }

  std::optional<UserMessage> take_message() override { return below_->take_message(); }

  Traffic traffic() const override { return below_->traffic(); }

  bool test(RequestId ticket) override {
    count(rank());
    auto& turns = turns_[ticket];
    if (turns > 0) {
      --turns;
      return false;
    }
    if (!below_->test(ticket)) return false;
    turns_.erase(ticket);
    return true;
  }

  bool cancel(RequestId ticket) noexcept override {
    turns_.erase(ticket);
    return below_->cancel(ticket);
  }

  void send_control(const ControlMessage& notice) noexcept override { below_->send_control(notice); }

  std::optional<ControlMessage> receive_control() override { return below_->receive_control(); }

  std::unique_ptr<Transport> split(int color, int key, Seconds timeout) override {
    return make_faulty(below_->split(color, key, timeout), plan_, calls_);
  }

  std::vector<Rank> lost_ranks() override { return below_->lost_ranks(); }

  std::string describe_loss(Rank peer) const override { return below_->describe_loss(peer); }

  bool has_left(Rank peer) override { return below_->has_left(peer); }

  std::string describe(Rank peer) const override { return below_->describe(peer); }

  void show_ranks_as(std::vector<Rank> numbers) override {
    below_->show_ranks_as(numbers);
    Transport::show_ranks_as(std::move(numbers));
  }

 private:
  void count(Rank peer) {
    if (calls_ != nullptr) ++*calls_;
    if (++seen_ == plan_.fail_at)
      base::fail<PeerLostError>("{} is gone (injected at call {})", describe(peer), seen_);
  }

  RequestId delayed(RequestId ticket) {
    turns_[ticket] =
        plan_.delay_turns == 0 ? 0 : static_cast<std::uint32_t>(random_.below(plan_.delay_turns + 1));
    return ticket;
  }

  std::unique_ptr<Transport> below_;
  FaultPlan plan_;
  std::uint64_t* calls_;
  base::Random random_;
  std::uint64_t seen_ = 0;
  std::unordered_map<RequestId, std::uint32_t> turns_;
};

}  // namespace

std::unique_ptr<Transport> make_faulty(std::unique_ptr<Transport> below, FaultPlan plan,
                                       std::uint64_t* calls) {
  return std::make_unique<Faulty>(std::move(below), plan, calls);
}

}  // namespace tutti
