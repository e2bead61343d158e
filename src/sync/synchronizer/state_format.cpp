#include "synchronizer/state_format.hpp"

#include <fmt/format.h>

#include <array>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/state.hpp"
#include "codecs/resolved_codec.hpp"
#include "synchronizer/checks.hpp"

// This file describes old files, so it spells out their names and layouts instead of using today's.
namespace tutti::synchronizer {
namespace {

/// A file need not say how many ranks it had. This number only has to make options such as a quorum valid.
constexpr Rank ranks_of_any_job = 1024;

/// Replaces the 32 bytes of each rank's report by one array for each field.
void split_raw_reports(State& state, const std::string& name) {
  constexpr std::size_t report_bytes = 32;
  const State old = state;
  const std::span<const std::uint8_t> bytes = old.array<std::uint8_t>(name);
  base::require(bytes.size() % report_bytes == 0, "{} has {} bytes for '{}'; expected a multiple of {}",
                state.origin(), bytes.size(), name, report_bytes);
  std::size_t offset = 0;
  const auto take_field = [&]<class T>(std::string_view field, T /*type*/) {
    std::vector<T> values(bytes.size() / report_bytes);
    for (std::size_t rank = 0; rank < values.size(); ++rank)
      std::memcpy(&values[rank], &bytes[rank * report_bytes + offset], sizeof(T));
    offset += sizeof(T);
    state.set_array(fmt::format("{}/{}", name, field), std::move(values));
  };
  for (const char* const field : {"norm", "largest_norm", "pace", "factor", "presence", "step_seconds"})
    take_field(field, float{});
  take_field("idle_steps", std::uint32_t{});
  for (const char* const field : {"steps", "has_data", "drops", "size"}) take_field(field, std::uint8_t{});
  state.erase(name);
}

void name_measured_codecs(State& state) {
  constexpr std::array names{"", "int8", "int4", "blocktopk"};
  for (std::size_t i = 0; i < names.size(); ++i) {
    const std::string numbered = fmt::format("method/measured/codec {}", i);
    if (const auto seconds = state.find_real(numbered))
      state.set_real(fmt::format("method/measured/codec={}", names.at(i)), *seconds);
    state.erase(numbered);
  }
}

/// Whether the state is from local steps without outer momentum. Only `local`, `diloco` and `auto` have saved
/// a peak norm, and only after their warm-up. From then on, they have also saved any velocity.
bool has_averaged_plainly(const State& state) {
  return state.contains("method/peak_norm") && !state.contains("method/plan") &&
         !state.contains("method/velocity of the center") &&
         !state.contains("method/automatic velocity of the center");
}

}  // namespace

Setting upgrade_method_of_version_1(State& state, Setting spelled, bool is_of_0_4) {
  std::vector<std::string> raw_reports;
  for (const auto& entry : state.entries()) {
    const std::string_view name = base::split_owner(entry.first).second;
    if (name.starts_with("method/fragment/") && name.ends_with("/reports"))
      raw_reports.push_back(entry.first);
  }
  for (const std::string& name : raw_reports) split_raw_reports(state, name);
  name_measured_codecs(state);
  if (state.contains("method/automatic velocity of the center"))
    state.set("method/notice", std::string(notice_of_bounded_momentum));
  if (is_of_0_4 || has_averaged_plainly(state))
    spelled.method = Setting{spelled.method}.continuing({"local:outer-momentum=0"}, ranks_of_any_job).method;
  spelled.codec = codecs::resolved_codec(spelled.codec);  // deltas had the defaults for gradients
  return spelled.resolved(ranks_of_any_job);
}

void upgrade_state(State& state, const Run& run) {
  if (base::version_of(state, state_format) == state_format.version) return;
  const Setting spelled =
      state.contains(setting_name) ? Setting::from_text(state.text(setting_name)) : run.given_setting;
  state.erase(setting_name);
  const State own = state.for_rank(run.state_owner());
  const bool has_checksum = own.contains("checksum");
  base::require(!has_checksum || own.integer("checksum") ==
                                     checksum_of(own, run, spelled.method + " " + spelled.codec + " "),
                "{}. A state of tutti 0.5 or earlier also needs the spelling of the method and the codec "
                "that has saved it",
                describe_foreign_state(run));
  state.set(setting_name, upgrade_method_of_version_1(state, spelled).text());
  base::stamp(state, state_format);
  if (has_checksum) add_checksum(state, run);
}

}  // namespace tutti::synchronizer
