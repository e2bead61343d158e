#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "tutti/communicator.hpp"
#include "tutti/state.hpp"

/// The format of Reducer::save() and save_local(), whose kind is "reducer state". Its entries are:
///
///     step, ranks, checksum          the header, which all ranks know; a local state has no checksum
///     format/…                       the kind, the version and the release; see base/stored_format.hpp
///     spec/PARAMETER                 the resolved codec that has written the state of a parameter
///     rank/RANK/PLACE/KEY/PARAMETER  an array or a number
///
/// The place `local` has the arrays and numbers of a rank's codec, `owner` the residuals of slice owners, and
/// `pending` old residuals that are still to be added. A local state may lack "rank/RANK/", as after
/// State::for_rank(). No function in this file communicates.
namespace tutti::reducer {

/// A saved array or number, and the parts of its name.
struct SavedEntry {
  std::string_view name;
  Rank rank = 0;
  std::string_view place = {};
  std::string_view key = {};
  std::string_view parameter = {};
  bool is_number = false;
};

/// Lists the arrays and numbers of a state, in the order in which residuals are added up. Those without an
/// owner belong to `rank`. Throws InvalidArgument if a name is invalid.
std::vector<SavedEntry> entries_of(const State& saved, Rank rank);

std::string entry_name(Rank rank, std::string_view place, std::string_view key, std::string_view parameter);
/// Returns the name of the entry that has the codec of a parameter.
std::string spec_name(std::string_view parameter);

/// Resolves each spec only once, since that creates a codec, and thousands of parameters may have the same.
class ResolvedCodecs {
 public:
  const std::string& of(const std::string& spec);

 private:
  std::map<std::string, std::string> resolved_;
};

/// Returns a state without arrays and without a checksum.
State empty_state(std::uint64_t step, Rank ranks);
/// Returns the integers of a saved state that all ranks know: its step, its rank count and its checksum.
State header_of(const State& saved);
/// Whether a saved state has more than its header and its format.
bool has_codec_entries(const State& saved);

/// Returns the value of the entry "checksum". `parameters` describes the parameters of the Reducer.
std::uint64_t checksum_of(State saved, std::string_view parameters);

/// Brings a state that has just been loaded to the current version of the format. The result matches its
/// checksum only if `saved` does. Throws base::NewerFormat, or InvalidArgument if the state has another kind.
State upgraded(State saved, std::string_view parameters = {});

/// Converts what Reducer::save_local() has returned in another communicator, with any rank and size, into a
/// state for restore_local() at `step` in this one. It keeps the residuals. Other state is reset, since it
/// may have to be equal on all ranks.
State adopt_residuals(const State& saved, std::uint64_t step, const Communicator& communicator, Op op);

/// Changes a result of Reducer::save_local(), so that after restore_local() all pending residuals are sent
/// within so many steps.
State released_within(State local, std::uint64_t steps);

/// Combines the results of Reducer::save_local() on all ranks of a job into a state for Reducer::restore(),
/// which fits any number of ranks and any codec. The numbers of a codec, such as thresholds, are reset.
State merge_local_states(std::span<const State> locals);

}  // namespace tutti::reducer
