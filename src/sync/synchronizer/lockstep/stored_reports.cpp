#include "synchronizer/lockstep/stored_reports.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cstdint>
#include <type_traits>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "synchronizer/saved_state.hpp"

namespace tutti::synchronizer {
namespace {

/// A size is stored as its position in this list, so add new ones at the end.
constexpr std::array stored_sizes{DeltaReport::Size::usual, DeltaReport::Size::unknown,
                                  DeltaReport::Size::outlier, DeltaReport::Size::seen_before};

/// Calls visit(name, member, a value of the stored type). Older states lack a field that is added to this
/// list, so upgrade_state() must then give it a value.
template <class Visit>
void for_each_stored_field(const Visit& visit) {
  visit("norm", &DeltaReport::norm, float{});
  visit("largest_norm", &DeltaReport::largest_norm, float{});
  visit("pace", &DeltaReport::pace, float{});
  visit("factor", &DeltaReport::factor, float{});
  visit("presence", &DeltaReport::presence, float{});
  visit("step_seconds", &DeltaReport::step_seconds, float{});
  visit("idle_steps", &DeltaReport::idle_steps, std::uint32_t{});
  visit("steps", &DeltaReport::steps, std::uint8_t{});
  visit("has_data", &DeltaReport::has_data, std::uint8_t{});
  visit("drops", &DeltaReport::drops, std::uint8_t{});
  visit("size", &DeltaReport::size, std::uint8_t{});
}

}  // namespace

void save_reports(State& state, std::string_view name, std::span<const DeltaReport> reports) {
  for_each_stored_field(
      [&]<class Field, class Stored>(const char* field, Field DeltaReport::*member, Stored) {
        std::vector<Stored> values;
        for (const DeltaReport& report : reports) {
          if constexpr (std::is_same_v<Field, DeltaReport::Size>)
            values.push_back(
                static_cast<Stored>(std::ranges::find(stored_sizes, report.*member) - stored_sizes.begin()));
          else
            values.push_back(report.*member);
        }
        state.set_array(fmt::format("{}/{}", name, field), std::move(values));
      });
}

void load_reports(const State& state, std::string_view name, std::span<DeltaReport> reports) {
  for_each_stored_field(
      [&]<class Field, class Stored>(const char* field, Field DeltaReport::*member, Stored) {
        const auto values = array_of_size<Stored>(state, fmt::format("{}/{}", name, field), reports.size());
        for (std::size_t rank = 0; rank < reports.size(); ++rank) {
          if constexpr (std::is_same_v<Field, DeltaReport::Size>) {
            base::require(values[rank] < stored_sizes.size(),
                          "the saved state of the method has the value {} in '{}/{}'; expected less than {}",
                          values[rank], name, field, stored_sizes.size());
            reports[rank].*member = stored_sizes.at(values[rank]);
          } else {
            reports[rank].*member = static_cast<Field>(values[rank]);
          }
        }
      });
}

}  // namespace tutti::synchronizer
