#include "store.hpp"

#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>
#include <future>
#include <optional>
#include <thread>
#include <utility>
#include <vector>

#include "tutti/error.hpp"

namespace tutti::pytorch {
namespace {

class AdaptedStore final : public Store {
 public:
  AdaptedStore(c10::intrusive_ptr<c10d::Store> store, std::string host)
      : store_(std::move(store)), host_(std::move(host)) {}

  std::string propose(const std::string& key, const std::string& value) override {
    return *with_timeout([key = prefix + key, value](c10d::Store& store) {
      // An empty expected value means that the key must not exist.
      return text_of(store.compareSet(key, Bytes(), Bytes(value.begin(), value.end())));
    });
  }

  std::optional<std::string> find(const std::string& key) override {
    return with_timeout([key = prefix + key](c10d::Store& store) -> Value {
      if (!store.check({key})) return std::nullopt;  // get() would wait
      return text_of(store.get(key));
    });
  }

  std::string host() const override { return host_; }

 private:
  using Bytes = std::vector<std::uint8_t>;
  using Value = std::optional<std::string>;
  using Call = std::function<Value(c10d::Store&)>;

  static constexpr const char* prefix = "tutti/members/";
  static constexpr const char* failure = "cannot use the torch.distributed.Store: ";
  static constexpr std::chrono::seconds timeout{5};

  static std::string text_of(const Bytes& bytes) { return {bytes.begin(), bytes.end()}; }

  /// Turns the errors of a store into SystemError, after which the Membership tries again.
  static Value reach(c10d::Store& store, const Call& call) {
    try {
      return call(store);
    } catch (const c10::Error& error) {
      throw SystemError(std::string(failure) + error.what_without_backtrace());
    } catch (const std::exception& error) {
      throw SystemError(std::string(failure) + error.what());
    }
  }

  /// A call of a TCPStore whose server is frozen never returns, and cannot be cancelled. So each call has a
  /// thread, which is left behind after the timeout.
  Value with_timeout(Call call) {
    constexpr int max_threads = 8;
    if (*threads_ < max_threads) {
      std::packaged_task<Value()> task(
          [store = store_, call = std::move(call)] { return reach(*store, call); });
      std::future<Value> result = task.get_future();
      std::thread([task = std::move(task), threads = threads_]() mutable {
        ++*threads;
        task();
        --*threads;
      }).detach();
      if (result.wait_for(timeout) == std::future_status::ready) return result.get();
    }
    throw SystemError(std::string(failure) + "it has not answered within " + std::to_string(timeout.count()) +
                      " s");
  }

  c10::intrusive_ptr<c10d::Store> store_;
  std::shared_ptr<std::atomic<int>> threads_ = std::make_shared<std::atomic<int>>(0);
  std::string host_;
};

}  // namespace

std::shared_ptr<Store> adapt_store(c10::intrusive_ptr<c10d::Store> store, std::string host) {
  return std::make_shared<AdaptedStore>(std::move(store), std::move(host));
}

}  // namespace tutti::pytorch
