#pragma once

#include <fmt/format.h>

#include <functional>
#include <span>
#include <stdexcept>
#include <string>
#include <string_view>
#include <thread>

#include "guarantees/calls.hpp"
#include "guarantees/paths.hpp"

namespace tutti::guarantees {

/// The test of one cell. All ranks run it on a new communicator, and it throws on a rank that sees the
/// promise broken.
using Test = void (*)(Job& job, Communicator& group, const Call& call);

/// A promise of docs/reference/guarantees.md.
struct Promise {
  std::string_view name;
  Test of_collective;
  Test of_message;  ///< for send and receive
  /// Whether the promise says anything about this call on this path.
  bool (*applies)(const Path& path, const Call& call);
};

/// All promises but that of the dead rank, which needs a job of its own.
std::span<const Promise> promises();

/// Kills the last rank, and has the others try each call. `report` gets the name of each call and a function
/// that throws if the promise is broken. A child of the dead rank lives on while the file `running` exists.
void test_dead_rank(Job& job, std::span<const Call* const> tried, const std::string& running,
                    const std::function<void(const std::string&, const std::function<void()>&)>& report);

/// The tests for send and receive.
namespace messages {
/// Makes the following tests send and receive through the C API or the C++ API.
void use_api_of(const Call& call);
void values(Job& job, Communicator& group, const Call& call);
void bounds(Job& job, Communicator& group, const Call& call);
void disagreement(Job& job, Communicator& group, const Call& call);
void time_limit(Job& job, Communicator& group, const Call& call);
void abort(Job& job, Communicator& group, const Call& call);
void no_loss(Job& job, Communicator& group, const Call& call);
void fork_safety(Job& job, Communicator& group, const Call& call);
void refusal(Job& job, Communicator& group, const Call& call);
/// Makes the call with a rank that has died.
void call_dead_rank(Communicator& group, const Call& call, Rank dead);
}  // namespace messages

// ---- Helpers of the tests

template <class... Args>
void expect(bool holds, fmt::format_string<Args...> format, Args&&... args) {
  if (!holds) throw std::logic_error(fmt::format(format, std::forward<Args>(args)...));
}

/// Returns the text of the error that `act` must throw. `what` describes the situation.
template <class Expected>
std::string expect_error(std::string_view what, const std::function<void()>& act) {
  try {
    act();
  } catch (const Expected& error) {
    return error.what();
  } catch (const std::exception& error) {
    expect(false, "{}: another kind of error: {}", what, error.what());
  }
  throw std::logic_error(fmt::format("{}: no error", what));
}

/// Returns a thread that aborts the communicator on this rank, and does nothing on others.
std::jthread abort_soon(Communicator& group, Rank rank);

/// Runs `body` in a forked child, and throws unless it returns there.
void in_child(const std::function<void()>& body);

}  // namespace tutti::guarantees
