#include "synchronizer/moment_exchange.hpp"

#include <algorithm>
#include <cmath>
#include <string>

#include "base/error.hpp"
#include "collectives/communicator/internal.hpp"

namespace tutti::synchronizer {
namespace {

/// Moments are squares, so this allows gradients that are 100 times those of the median rank.
constexpr double max_ratio_of_moments = 1e4;

bool are_comparable(std::vector<double> norms) {
  if (!std::ranges::all_of(norms, [](double norm) { return std::isfinite(norm); })) return false;
  std::erase(norms, 0);  // ranks that have taken no step yet
  std::ranges::sort(norms);
  return !norms.empty() && norms.back() <= max_ratio_of_moments * norms[(norms.size() - 1) / 2];
}

}  // namespace

MomentExchange::MomentExchange(const Run& run, std::size_t fragments, bool is_delayed)
    : run_(run),
      workspace_(run.workspace()),
      fragments_(fragments),
      is_delayed_(is_delayed),
      mean_(workspace_, run.second_moments.size() / fragments + 1),
      norms_(static_cast<std::size_t>(run.world.size())) {
  base::require(!run.second_moments.entries().empty(),
                "local: second-moment= needs an optimizer with second moments, such as Adam; leave the "
                "option out, or in C++ and C pass those tensors with Role::second_moment");
}

void MomentExchange::select(std::size_t fragment) {
  range_ = base::part_of(run_.second_moments.size(), fragment, fragments_);
  mean_.resize(range_.size());
}

void MomentExchange::start(std::size_t fragment, Array<float>& scratch) {
  select(fragment);
  if (mean_.empty()) return;
  const std::span<float> own = scratch.resize(range_.size());
  run_.second_moments.read(range_.first, own, workspace_);
  workspace_.convert({mean_.span().data(), DType::bf16}, {own.data()}, own.size());
  own_norm_ = workspace_.norm(own);
  CallOptions options = run_.sum_of("second moments", workspace_);
  options.algorithm = run_.algorithm(is_delayed_);
  works_.push_back(run_.world.allgather_async(own_norm_, norms_, {.name = "sizes of second moments"}));
  works_.push_back(run_.world.allreduce_async(mean_.span(), Op::average, options));
}

void MomentExchange::wait() {
  if (works_.empty()) return;
  for (Work& work : works_) work.wait();
  works_.clear();
  // On a GPU, Work::wait() makes only the CUDA stream wait. This blocks the host too.
  if (workspace_.stream()) run_.world.wait_all();
  if (!are_comparable(norms_)) mean_.resize(0);

  has_seen_moments_ |= std::ranges::any_of(norms_, [](double norm) { return norm != 0; });
  if (!has_seen_moments_ && range_.last == run_.second_moments.size() && run_.world.rank() == 0)
    collectives::log_of(run_.world)
        .once(base::Level::warning,
              "second-moment= has no effect, since all second moments are zero; the optimizer may have none, "
              "or store them factored or quantized. Leave the option out to save its bytes");
}

void MomentExchange::merge(Array<float>& scratch) {
  if (mean_.empty()) return;
  const std::span<float> mean = scratch.resize(range_.size());
  workspace_.convert({mean.data()}, {mean_.span().data(), DType::bf16}, mean.size());
  const auto replace = [&](std::size_t first, std::span<float> own) {
    workspace_.apply({.formula = workspace::Formula::maximum,
                      .count = own.size(),
                      .y = own.data(),
                      .x = mean.data() + (first - range_.first),
                      .a = 1 / static_cast<float>(run_.world.size())});
  };
  run_.second_moments.update(range_, replace, workspace_);
  mean_.resize(0);
}

void MomentExchange::save(State& own, std::string_view name) const {
  if (!mean_.empty()) own.set_array(std::string(name), workspace_.download(mean_.span()));
}

void MomentExchange::restore(const State& state, std::string_view name, std::size_t fragment) {
  if (!state.contains(name)) return;
  select(fragment);
  load_array(state, name, mean_.span(), workspace_);
}

}  // namespace tutti::synchronizer
