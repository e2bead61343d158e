#include "support/faulty.hpp"

#include <unordered_map>
#include <utility>

#include "base/error.hpp"
#include "base/random.hpp"
#include "transport/decorator.hpp"

namespace tutti {
namespace {

using namespace transport;

class Faulty final : public Decorator {
 public:
  Faulty(std::unique_ptr<Transport> below, FaultPlan plan, std::uint64_t* calls)
      : Decorator(std::move(below)),
        plan_(std::move(plan)),
        calls_(calls),
        random_(plan_.seed, static_cast<std::uint64_t>(below_->rank())) {}

  std::string_view name() const override { return "faulty"; }

  RequestId send(Rank peer, Tag tag, const Signature* opening, const void* data, std::size_t bytes) override {
    count(peer);
    return delayed(below_->send(peer, tag, opening, data, bytes));
  }

  RequestId receive(Rank peer, Tag tag, const Signature* opening, void* data, std::size_t bytes) override {
    count(peer);
    return delayed(below_->receive(peer, tag, opening, data, bytes));
  }

  RequestId send_message(Rank peer, std::uint32_t tag, std::span<const std::byte> data) override {
    count(peer);
    const RequestId id = below_->send_message(peer, tag, data);
    below_->keep_rest(id);
    return delayed(id);
  }

  std::optional<UserMessage> take_message(std::optional<Rank> awaited) override {
    return below_->take_message(awaited);
  }

  std::vector<Rank> lost_ranks() override {
    return plan_.lost_ranks ? plan_.lost_ranks() : below_->lost_ranks();
  }

  Traffic traffic() const override { return below_->traffic(); }

  std::uint64_t bytes_sent_to(Rank peer) const override { return below_->bytes_sent_to(peer); }

  bool test(RequestId id) override {
    count(rank());
    auto& turns = turns_[id];
    if (turns > 0) {
      --turns;
      return false;
    }
    if (!below_->test(id)) return false;
    turns_.erase(id);
    return true;
  }

  bool cancel(RequestId id) noexcept override {
    turns_.erase(id);
    return below_->cancel(id);
  }

  std::unique_ptr<Transport> split(int color, int key, Seconds timeout) override {
    return make_faulty(below_->split(color, key, timeout), plan_, calls_);
  }

 private:
  void count(Rank peer) {
    if (calls_ != nullptr) ++*calls_;
    if (++seen_ == plan_.fail_at)
      base::fail<PeerLostError>("{} is gone (injected at call {})", describe(peer), seen_);
  }

  RequestId delayed(RequestId id) {
    turns_[id] =
        plan_.delay_turns == 0 ? 0 : static_cast<std::uint32_t>(random_.below(plan_.delay_turns + 1));
    return id;
  }

  FaultPlan plan_;
  std::uint64_t* calls_;
  base::Random random_;
  std::uint64_t seen_ = 0;
  std::unordered_map<RequestId, std::uint32_t> turns_;
};

}  // namespace

std::unique_ptr<Transport> make_faulty(std::unique_ptr<Transport> below, FaultPlan plan,
                                       std::uint64_t* calls) {
  return std::make_unique<Faulty>(std::move(below), std::move(plan), calls);
}

}  // namespace tutti
