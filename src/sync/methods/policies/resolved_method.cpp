#include "methods/policies/resolved_method.hpp"

#include <algorithm>
#include <vector>

#include "base/resolved_spec.hpp"
#include "tutti/error.hpp"

namespace tutti::methods {
namespace {

/// Reads the options as the last rank does, which has no notes to compute. No default depends on the steps.
base::ReadOptions checking_reader(const Method& method, Rank ranks, const PhaseCheck& check = {}) {
  return [make = method.make, ranks, check](OptionParser& options) {
    Setup setup{.options = options, .rank = ranks - 1, .ranks = ranks, .steps = 1, .seed = 0};
    const std::vector<Phase> phases = make(setup);
    if (check) check(phases);
  };
}

/// Ranks that a list of paces omits have the pace 1.
std::string shortest_paces(std::string_view list) {
  std::string paces = base::shortest_numbers(list);
  while (paces.ends_with(",1")) paces.resize(paces.size() - 2);
  return paces;
}

base::SpecRules rules_in_one_job() {
  return {.plain_strings = {{"outer-momentum", base::shortest_numbers},
                            {"pace", shortest_paces},
                            {"staleness", base::shortest_numbers}}};
}

base::SpecRules rules_across_jobs(const Method& method) {
  constexpr Rank many_ranks = 64;
  base::SpecRules rules = rules_in_one_job();
  const std::vector<OptionParser::Option> of_many =
      base::default_options(checking_reader(method, many_ranks));
  for (const OptionParser::Option& option : base::default_options(checking_reader(method, 1))) {
    const auto same = std::ranges::find(of_many, option.name, &OptionParser::Option::name);
    if (same == of_many.end() || same->fallback != option.fallback) rules.job_defaults.insert(option.name);
  }
  return rules;
}

/// Returns respell(method), or the spec as it is if it is invalid.
template <class Respell>
std::string respelled_method(std::string_view spec, const Respell& respell) {
  try {
    return respell(find_method(spec));
  } catch (const InvalidArgument&) {
    return std::string(spec);
  }
}

/// Writes out all defaults. `diloco` is `local` with other defaults, so its name does not matter then.
std::string meaning_in_job(std::string_view spec, Rank ranks) {
  return respelled_method(spec, [&](const Method& method) {
    std::string resolved = base::resolved_spec(spec, checking_reader(method, ranks), rules_in_one_job());
    return method.name == "diloco" ? resolved.replace(0, method.name.size(), "local") : resolved;
  });
}

}  // namespace

std::string resolved_method(std::string_view spec, Rank ranks) {
  return respelled_method(spec, [&](const Method& method) {
    return base::resolved_spec(spec, checking_reader(method, ranks), rules_across_jobs(method));
  });
}

std::string shortest_method(std::string_view spec, Rank ranks) {
  return respelled_method(spec, [&](const Method& method) {
    return base::shortest_spec(spec, checking_reader(method, ranks), rules_across_jobs(method));
  });
}

bool is_same_method(std::string_view one, std::string_view other, Rank ranks) {
  return meaning_in_job(one, ranks) == meaning_in_job(other, ranks);
}

bool has_same_state(std::string_view one, std::string_view other, Rank ranks) {
  const auto without_stateless_options = [ranks](std::string_view spec) {
    std::string meaning = meaning_in_job(spec, ranks);
    const auto erase = [&](std::string_view option) {
      if (const auto at = meaning.find(option); at != std::string::npos)
        meaning.erase(at, meaning.find(':', at + 1) - at);
    };
    erase(":scale-rate=");
    if (meaning.starts_with("auto:")) erase(":pace=");
    return meaning;
  };
  return without_stateless_options(one) == without_stateless_options(other);
}

std::string continued_method(std::string_view stored, std::string_view given, Rank ranks,
                             const PhaseCheck& check) {
  const Method& method = find_method(given);
  return base::continued_spec(resolved_method(stored, ranks), given, checking_reader(method, ranks, check),
                              rules_across_jobs(method));
}

}  // namespace tutti::methods
