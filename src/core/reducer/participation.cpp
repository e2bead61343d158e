#include "reducer/participation.hpp"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <span>
#include <utility>

#include "base/error.hpp"

namespace tutti::reducer {

Participation::Participation(Communicator& communicator, std::vector<std::string> parameters,
                             MissingGradient missing, bool join)
    : communicator_(communicator),
      parameters_(std::move(parameters)),
      missing_gradients_(missing),
      join_(join),
      active_ranks_(communicator.size()),
      anywhere_(parameters_.size(), 1),
      counted_(std::make_unique<std::int32_t>(0)) {}

void Participation::start_counting_ranks(bool active) {
  if (!join_ || announced_) return;
  announced_ = true;
  *counted_ = active ? 1 : 0;
  work_ = communicator_.allreduce_async(std::span(counted_.get(), 1), Op::sum, {.name = "ranks with data"});
}

Rank Participation::wait_for_active_ranks() {
  if (announced_) {
    work_.wait();
    active_ranks_ = *counted_;
  }
  return active_ranks_;
}

void Participation::find_gradients(const std::vector<std::uint8_t>& had, std::vector<std::uint8_t> gets) {
  if (missing_gradients_ == MissingGradient::zero) return;
  anywhere_ = std::move(gets);
  communicator_.allreduce(anywhere_, Op::max, {.name = "gradients that are there"});
  if (missing_gradients_ == MissingGradient::skip) return;
  // The minimum names the first rank without a gradient; size() stands for none.
  std::vector<std::int32_t> lacking(had.size());
  for (std::size_t i = 0; i < had.size(); ++i)
    lacking[i] = had[i] == 0 ? communicator_.rank() : communicator_.size();
  communicator_.allreduce(lacking, Op::min, {.name = "gradients that are missing"});
  std::vector<std::string> names;
  for (std::size_t i = 0; i < lacking.size(); ++i) {
    if (lacking[i] < communicator_.size())
      names.push_back(fmt::format("'{}' on rank {}", parameters_[i], lacking[i]));
  }
  if (names.empty()) return;
  complaint_ = fmt::format(
      "missing gradient for {}; call ready() for every parameter in each step, or set "
      "ReducerOptions::missing_gradients to zero or skip",
      fmt::join(names, ", "));
}

void Participation::throw_if_missing() {
  const std::string complaint = std::exchange(complaint_, {});
  base::require(complaint.empty(), "{}", complaint);
}

}  // namespace tutti::reducer
