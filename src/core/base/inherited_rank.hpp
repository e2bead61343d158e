#pragma once

#include <string>

#include "tutti/launcher.hpp"

/// A program that a rank starts, say for an evaluation, inherits the launcher's variables, and takes itself
/// for that rank. This is right if all ranks start the program, as a wrapper script does. Otherwise it waits
/// for peers that never come.
namespace tutti::base {

/// The name of the thread that a process has while it is connected to other ranks. Its children look for it.
inline constexpr const char* connected_thread_name = "tutti watch";

/// What the ancestors of this process tell about its rank.
struct InheritedRank {
  /// A clause for the messages of a long wait, beginning with "; ". Empty if the launcher has started this
  /// process itself.
  std::string advice = {};
  bool is_in_use = false;        ///< whether an ancestor is connected to other ranks as this rank
  bool is_from_program = false;  ///< whether the launcher has started an ancestor that is not a shell
};

/// Reads the ancestors from /proc.
InheritedRank find_inherited_rank(const Launcher& launcher);

}  // namespace tutti::base
