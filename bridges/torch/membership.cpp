#include "membership.hpp"

#include <pybind11/pybind11.h>

#include <cstdint>
#include <vector>

#include "tutti/error.hpp"

namespace tutti::pytorch {
namespace {

class AdaptedStore final : public Store {
 public:
  AdaptedStore(c10::intrusive_ptr<c10d::Store> store, std::string host)
      : store_(std::move(store)), host_(std::move(host)) {}

  std::string propose(const std::string& key, const std::string& value) override {
    // An empty expected value means that the key must not exist.
    return text_of(
        reach([&] { return store_->compareSet(prefix + key, Bytes(), Bytes(value.begin(), value.end())); }));
  }

  std::optional<std::string> find(const std::string& key) override {
    if (!reach([&] { return store_->check({prefix + key}); })) return std::nullopt;  // get() would wait
    return text_of(reach([&] { return store_->get(prefix + key); }));
  }

  std::string host() const override { return host_; }

 private:
  using Bytes = std::vector<std::uint8_t>;

  static constexpr const char* prefix = "tutti/members/";

  static std::string text_of(const Bytes& bytes) { return {bytes.begin(), bytes.end()}; }

  /// Turns the errors of a store into SystemError, after which the Membership tries again.
  template <class Call>
  static auto reach(const Call& call) -> decltype(call()) {
    const std::string failure = "cannot use the torch.distributed.Store: ";
    try {
      return call();
    } catch (const pybind11::error_already_set& error) {  // from a store that is written in Python
      const pybind11::gil_scoped_acquire lock;
      if (!error.matches(PyExc_Exception)) throw;  // such as KeyboardInterrupt
      throw SystemError(failure + error.what());
    } catch (const c10::Error& error) {
      throw SystemError(failure + error.what_without_backtrace());
    } catch (const std::exception& error) {
      throw SystemError(failure + error.what());
    }
  }

  c10::intrusive_ptr<c10d::Store> store_;
  std::string host_;
};

}  // namespace

std::shared_ptr<Store> adapt_store(c10::intrusive_ptr<c10d::Store> store, std::string host) {
  return std::make_shared<AdaptedStore>(std::move(store), std::move(host));
}

std::shared_ptr<ElasticRun::Member> ElasticRun::member() {
  if (process_ != getpid())
    throw Error("tutti: process " + std::to_string(getpid()) + " is a fork of process " +
                std::to_string(process_) +
                ", to which the Membership belongs; train in the parent, or create a new Membership here");
  const Lock lock(mutex_);
  if (!member_) throw Error("tutti: the Membership has been closed");
  return member_;
}

void ElasticRun::close() {
  std::shared_ptr<Member> leaving;  // destroyed without the lock, since that may wait for other ranks
  const Lock lock(mutex_);
  leaving.swap(member_);
}

}  // namespace tutti::pytorch
