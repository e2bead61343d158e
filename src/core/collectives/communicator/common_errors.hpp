#pragma once

#include <cstdint>
#include <exception>
#include <new>
#include <string>

#include "base/settings.hpp"
#include "tutti/communicator.hpp"
#include "tutti/error.hpp"

/// Turns what only some ranks know, above all an error, into knowledge of all ranks.
namespace tutti::collectives {

/// The public class of an error: InvalidArgument, DivergenceError, SystemError or OutOfMemoryError.
enum class ErrorKind : std::uint8_t { argument, divergence, system, memory };

/// Any exception of another class counts as ErrorKind::argument.
ErrorKind kind_of(const std::exception& error);

/// Makes an error of one rank an error of all ranks, so that none waits for a rank that has given up.
/// `message` is that of this rank, or empty if it has no error. If any rank has one, throws a
/// base::Agreed error with the message and the kind of the first such rank, on every rank. Collective.
void agree_on_error(Communicator& world, const std::string& message, ErrorKind kind = ErrorKind::argument);

/// Runs `body`, which may fail on some ranks only, for example because a file is missing there. Then agrees
/// on the outcome as agree_on_error() does. `body` must not communicate. Collective.
template <class Body>
void agreed(Communicator& world, const Body& body) {
  std::string message;
  ErrorKind kind = ErrorKind::argument;
  try {
    body();
  } catch (const std::bad_alloc&) {
    message = "out of memory; use a smaller model, batch or data set, or fewer ranks on each node";
    kind = ErrorKind::memory;
  } catch (const std::exception& error) {
    message = error.what();
    if (message.empty()) message = "unknown error";
    kind = kind_of(error);
  }
  agree_on_error(world, message, kind);
}

/// Returns the lowest rank on which `condition` is true, or the number of ranks if there is none. Collective.
Rank lowest_rank_with(Communicator& world, bool condition);

inline bool on_any_rank(Communicator& world, bool condition) {
  return lowest_rank_with(world, condition) < world.size();
}

/// Returns the text of rank `root` on every rank. Collective.
std::string broadcast_string(Communicator& world, std::string text, Rank root = 0);

/// Compares the settings of all ranks. Returns "" if they are equal, and otherwise, on every rank, a message
/// that names the lowest rank that differs from rank 0, and the differences. Equal settings cost one exchange
/// of hashes. Collective.
std::string difference_between_ranks(Communicator& world, const base::Settings& settings);

}  // namespace tutti::collectives
