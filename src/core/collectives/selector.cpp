#include "collectives/selector.hpp"

#include <algorithm>

#include "base/error.hpp"

namespace tutti::collectives {

void Selector::use_profile(const TuningProfile& profile, const Topology& topology) {
  for (const TuningRule& rule : profile.rules) {
    if (rule.applies_to(topology)) rules_.push_back(rule);
  }
  has_rules_beyond_shm_ =
      std::ranges::any_of(rules_, [](const TuningRule& rule) { return rule.algorithm.backend != "shm"; });
}

/// The backend that the call names.
Backend& Selector::backend_of(const Call& call) const {
  return **std::ranges::find_if(backends_,
                                [&](const Backend* backend) { return backend->is_named_by(call); });
}

Selector::Selection Selector::select(const Call& call) const {
  if (!call.algorithm.automatic()) {
    const std::string problem = unsupported(call);
    base::require(problem.empty(), "{}{} on {}: algorithm '{}': {}", schedule::name_of(call.collective),
                  call.name.empty() ? "" : fmt::format(" '{}'", call.name),
                  transport_.describe(transport_.rank()), text_of(call.algorithm), problem);
    return {.backend = &backend_of(call), .choice = call.algorithm};
  }
  if (!rules_.empty() && call.count > 0) {
    const std::uint64_t bytes = message_bytes(call, transport_.size());
    Call tuned = call;
    for (const TuningRule& rule : rules_) {
      if (!rule.matches(call, bytes)) continue;
      tuned.algorithm = rule.algorithm;
      Backend& backend = backend_of(tuned);
      if (backend.unsupported(tuned).empty() && backend.keeps_order(tuned))
        return {.backend = &backend, .choice = rule.algorithm, .rule = &rule};
    }
  }
  return select_untuned(call);
}

Selector::Selection Selector::select_untuned(const Call& call) const {
  const auto first = std::ranges::find_if(
      backends_, [&](const Backend* backend) { return backend->unsupported(call).empty(); });
  return {.backend = *first, .choice = {.backend = (*first)->name()}};
}

}  // namespace tutti::collectives
