#pragma once

#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "tutti/export.hpp"
#include "tutti/option_parser.hpp"
#include "tutti/state.hpp"
#include "tutti/types.hpp"

/// The built-in methods and codecs as data, for language bindings and configuration tools. All functions are
/// thread-safe, and none communicates.
namespace tutti {

/// A method or a codec.
struct CatalogEntry {
  std::string name;     ///< as in SyncOptions::method or ReducerOptions::codec
  std::string summary;  ///< what it does, and its source
  /// Its options. A default is empty if it depends on another option, or on the number of ranks.
  std::vector<OptionParser::Option> options;
  bool keeps_zeros = true;  ///< see CodecDescriptor::keeps_zeros; always true for a method
};

/// Returns the methods that a Synchronizer accepts.
TUTTI_API std::vector<CatalogEntry> list_methods();

/// Returns the built-in codecs.
TUTTI_API std::vector<CatalogEntry> list_codecs();

/// Returns an empty string if ReducerOptions::stream can be used on the current GPU. Otherwise returns the
/// reason, for example that this build has no kernels for that GPU. The call initializes CUDA.
TUTTI_API std::string why_no_gpu_kernels();

/// Splits a setting such as "local:period=16+int4" into its method and its codec, which may be empty. A '+'
/// is a separator only if the name of a built-in codec follows, since option values may also contain '+'.
TUTTI_API std::pair<std::string, std::string> split_setting(std::string_view setting);

/// Returns the setting of a result of Synchronizer::save(), with the defaults of the release that has saved
/// it written out. For a state of tutti 0.5 or earlier, first put the setting that its program has passed
/// into the entry "setting". Throws InvalidArgument if that entry is missing, or if the format is newer.
TUTTI_API std::string stored_setting(const State& saved);

/// The result of continue_setting().
struct ContinuedSetting {
  std::string setting;        ///< with its defaults written out
  bool is_unchanged = false;  ///< whether it does the same as the stored one, so that a resume can be exact
};

/// Tells how a job of `ranks` ranks whose program passes the setting `given` continues from a state with the
/// setting `stored`, which may be empty. Options that `given` omits keep their stored values, except that
/// Synchronizer::restore() also drops those that its tensors or its Membership do not allow.
TUTTI_API ContinuedSetting continue_setting(std::string_view stored, std::string_view given, Rank ranks);

}  // namespace tutti
