#include "collectives/traced_call.hpp"

#include <fmt/format.h>

#include <exception>
#include <functional>
#include <utility>

namespace tutti::collectives {
namespace {

/// Calls one function before the first pass of an operation, and another one when it has ended.
class ObservedOperation final : public Operation {
 public:
  ObservedOperation(std::unique_ptr<Operation> below, std::function<void()> on_begin,
                    std::function<void(std::string_view error)> on_end)
      : below_(std::move(below)), on_begin_(std::move(on_begin)), on_end_(std::move(on_end)) {}

  ~ObservedOperation() override {
    try {
      if (on_end_) on_end_(error_);
    } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): only the event is lost
    }
  }

  Status advance() override {
    if (on_begin_) std::exchange(on_begin_, nullptr)();
    const Status status = noting_errors([this] { return below_->advance(); });
    if (status == Status::complete && on_end_) std::exchange(on_end_, nullptr)({});
    return status;
  }

  void check_peers(Seconds idle) override {
    noting_errors([&] { below_->check_peers(idle); });
  }

  void cancel(const std::string& reason) noexcept override {
    below_->cancel(reason);
    error_ = reason;
  }

  std::string describe() const override { return below_->describe(); }

  double fraction_done() const override { return below_->fraction_done(); }

  void run_in_caller() noexcept override { below_->run_in_caller(); }

  bool speaks_for_waiting_ranks() const override { return below_->speaks_for_waiting_ranks(); }

  void sleep(Seconds timeout) override { below_->sleep(timeout); }

  std::function<void()> stream_order() override { return below_->stream_order(); }

  bool is_enqueued() const override { return below_->is_enqueued(); }

 private:
  template <class Body>
  auto noting_errors(const Body& body) -> decltype(body()) {
    try {
      return body();
    } catch (const std::exception& error) {
      error_ = error.what();
      throw;
    }
  }

  std::unique_ptr<Operation> below_;
  std::function<void()> on_begin_;
  std::function<void(std::string_view)> on_end_;
  std::string error_ = "it was cancelled";
};

}  // namespace

TracedCall::TracedCall(const TracedGroup& group, const Call& call, std::uint32_t sequence)
    : group_(group),
      sequence_(sequence),
      name_(call.operation()),
      args_(fmt::format(R"("group":{},"sequence":{},"ranks":{},"bytes":{},"tensor":{})", group.id, sequence,
                        group.processes.size(), call.bytes(), base::json_string(call.name))) {}

void TracedCall::end(std::string_view error) const {
  const Seconds now = base::Trace::now();
  const std::string with_error =
      error.empty() ? "" : fmt::format(R"({},"error":{})", args_, base::json_string(error));
  group_.trace.add_collective(
      {base::TraceCategory::collective, name_, begin_, now, error.empty() ? args_ : with_error}, group_.id,
      sequence_, static_cast<Rank>(group_.processes.size()));
}

std::unique_ptr<Operation> traced(std::unique_ptr<Operation> operation, TracedCall call) {
  return std::make_unique<ObservedOperation>(
      std::move(operation), nullptr, [call = std::move(call)](std::string_view error) { call.end(error); });
}

void TracedPhases::change_to(std::string_view name) {
  const Seconds now = base::Trace::now();
  if (!name_.empty())
    trace_->add({base::TraceCategory::phase, name_, begin_, now,
                 fmt::format(R"("group":{},"sequence":{})", id_, sequence_)});
  name_ = name;
  begin_ = now;
}

std::unique_ptr<Operation> traced(std::unique_ptr<Operation> operation, TracedPhases phases,
                                  std::string_view name) {
  const auto shared = std::make_shared<TracedPhases>(phases);
  return std::make_unique<ObservedOperation>(
      std::move(operation), [shared, name] { shared->enter(name); },
      [shared](std::string_view) { shared->enter({}); });
}

}  // namespace tutti::collectives
