#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/non_copyable.hpp"
#include "guarantees/paths.hpp"
#include "unit/core/conformance/cases.hpp"

namespace tutti::guarantees {

/// An argument in which ranks can disagree.
enum class Argument : std::uint8_t { count, type, op, root, name };

/// A call with its buffers, ready to be made on one rank.
class Subject : private base::NonCopyable {
 public:
  virtual ~Subject() = default;

  /// Makes the call. The handle is empty if the call blocks.
  [[nodiscard]] virtual Work start() = 0;
  /// Describes what is wrong with the result; empty if nothing is. It may communicate.
  virtual std::string wrong_values() = 0;

  /// Describes writes outside the output. Also used after an error.
  virtual std::string wrong_writes() { return {}; }
};

/// A public call that communicates: a row of the table of guarantees.
struct Call {
  /// The name in the header, such as "allreduce_async" or "Reducer::finish". A variant follows after a plus.
  std::string name;
  /// Prepares the call with the arguments of a case, as far as it has them. Collective, but ranks may pass
  /// different `arguments`. Empty for send and receive, whose promises have their own tests in messages.cpp.
  std::function<std::unique_ptr<Subject>(Job&, Communicator&, const conformance::Case&)> prepare = {};
  std::vector<Argument> arguments = {};
  bool is_async = false;
  bool adds = false;  ///< whether the bits of its result depend on an order of additions
  /// Whether the call must throw InvalidArgument on a path, as its documentation says.
  std::function<bool(const Path&)> is_refused = [](const Path&) { return false; };

  bool is_of_c_api() const { return name.starts_with("tutti_"); }
};

const std::vector<Call>& calls();

/// Returns the reference for a case to which the first ranks of a group contribute. Unless these are all
/// ranks, the case must be exact.
std::vector<std::byte> reduced_over(Communicator& group, const conformance::Case& test, Rank contributors);

}  // namespace tutti::guarantees
