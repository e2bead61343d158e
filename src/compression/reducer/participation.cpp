#include "reducer/participation.hpp"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <span>
#include <utility>

#include "base/error.hpp"

namespace tutti::reducer {

Participation::Participation(Communicator& communicator, std::vector<std::string> parameters,
                             MissingGradient missing, bool uneven_inputs)
    : communicator_(communicator),
      parameters_(std::move(parameters)),
      missing_gradients_(missing),
      uneven_inputs_(uneven_inputs),
      active_ranks_(communicator.size()),
      on_any_rank_(parameters_.size(), 1),
      counted_(std::make_unique<std::int32_t>(0)) {}

void Participation::start_counting_ranks(bool active) {
  if (!uneven_inputs_ || is_counting_) return;
  is_counting_ = true;
  *counted_ = active ? 1 : 0;
  work_ = communicator_.allreduce_async(std::span(counted_.get(), 1), Op::sum, {.name = "ranks with data"});
}

Rank Participation::wait_for_active_ranks() {
  if (is_counting_) {
    work_.wait();
    active_ranks_ = *counted_;
  }
  return active_ranks_;
}

void Participation::find_gradients(const std::vector<std::uint8_t>& has_local,
                                   std::vector<std::uint8_t> contributes) {
  if (missing_gradients_ == MissingGradient::zero) return;
  on_any_rank_ = std::move(contributes);
  communicator_.allreduce(on_any_rank_, Op::max, {.name = "gradients that are there"});
  if (missing_gradients_ == MissingGradient::skip) return;
  // The minimum names the first rank without a gradient; size() stands for none.
  std::vector<std::int32_t> lacking(has_local.size());
  for (std::size_t i = 0; i < has_local.size(); ++i)
    lacking[i] = has_local[i] == 0 ? communicator_.rank() : communicator_.size();
  communicator_.allreduce(lacking, Op::min, {.name = "gradients that are missing"});
  std::vector<std::string> names;
  for (std::size_t i = 0; i < lacking.size(); ++i) {
    if (lacking[i] < communicator_.size())
      names.push_back(fmt::format("'{}' on rank {}", parameters_[i], lacking[i]));
  }
  if (names.empty()) return;
  error_ = fmt::format(
      "missing gradient for {}; call ready() for every parameter in each step, or set "
      "ReducerOptions::missing_gradients to zero or skip",
      fmt::join(names, ", "));
}

void Participation::throw_if_missing() {
  const std::string error = std::exchange(error_, {});
  base::require(error.empty(), "{}", error);
}

}  // namespace tutti::reducer
