// Gives the library tuning profiles with any content. A profile must either be refused by InvalidArgument, or
// have rules that can be used, and that are the same after it was written and read again.
#include "collectives/tuning_profile.hpp"

#include <optional>
#include <string>
#include <vector>

#include "driver.hpp"
#include "tutti/error.hpp"

namespace tutti::fuzz {

using collectives::TuningProfile;

std::vector<Input> examples() {
  const std::string link = R"({"latency_s":1e-6,"seconds_per_byte":1e-9,"reduce_seconds_per_byte":2e-10})";
  const Step begin{
      0, R"({"tutti_profile":)" + std::to_string(collectives::profile_schema) + R"(,"machine":"m",)"};
  const Step rules{0, R"("rules":[)"};
  const Step end{0, R"({"collective":"broadcast","algorithm":"shm","comment":"by hand"}]})"};
  return {
      {0,
       {begin,
        {0, R"("links":{"local":)" + link + R"(,"remote":)" + link + R"(,"memory":)" + link + "},"},
        rules,
        end}},
      {0,
       {begin,
        rules,
        {0, R"({"collective":"allreduce","ranks":4,"nodes":2,"order":"any","types":["f32","bf16"],)"
            R"("ops":["sum"],"min_bytes":0,"max_bytes":4096,"algorithm":"ring","measured_seconds":0.5},)"},
        {0, R"({"collective":"reduce","order":"canonical",)"
            R"("algorithm":"binomial:radix=4:segment=256K:in-flight=4"},)"},
        end}}};
}

void run(const Input& input) {
  std::optional<TuningProfile> profile;
  try {
    profile = TuningProfile::parse(input.joined(), "file");
  } catch (const InvalidArgument&) {
    return;
  }
  for (const collectives::TuningRule& rule : profile->rules) {
    check(rule.min_bytes <= rule.max_bytes && !rule.algorithm.automatic(), "a rule selects an algorithm");
    collectives::Call call{.collective = rule.collective,
                           .order = rule.any_order.value_or(false) ? Order::any : Order::levels};
    if (!rule.types.empty()) call.type = rule.types.back();
    if (!rule.ops.empty()) call.op = rule.ops.back();
    check(rule.matches(call, rule.max_bytes), "a rule matches some call");
  }
  const std::string written = profile->to_json();
  check(TuningProfile::parse(written, "copy").to_json() == written, "a profile is read as it was written");
}

}  // namespace tutti::fuzz
