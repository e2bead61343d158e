#pragma once

#include <cstdint>
#include <string>

#include "base/clock.hpp"

/// Runs the threads of this process in virtual time, one at a time, in an order that a seed selects.
///
/// The test programs replace the functions of libc that start a thread, block or read a clock, so the code
/// under test needs no changes. A thread runs until it blocks, or until it is preempted at a random lock,
/// clock reading or send. Computing takes no time. When all threads are blocked, the clock jumps to the next
/// timeout. Sockets and files are real, and the loopback interface delivers messages at once.
///
/// As a result, a test does not depend on the load of the machine, waiting costs almost nothing, and the same
/// seed gives the same run. Threads are never preempted between two calls of libc, so virtual time finds
/// faults of protocols, but no data races.
///
/// The main function of the tests calls start() for every test case that lacks the tag [real-time].
namespace tutti::virtual_time {

struct Options {
  std::uint64_t seed = 1;
  /// One in `wakeups_per_stall` wakeups is late by up to this time, as on a busy machine.
  Seconds longest_stall{0};
  std::uint64_t wakeups_per_stall = 200;
  bool preempts = true;  ///< if false, a thread runs until it blocks
  /// A test that is still running at this time hangs. The process then prints all stacks, and aborts.
  Seconds limit{3600};
};

/// Tries virtual time in a child process. Returns why it does not work here, or an empty string if it does.
std::string why_unavailable();

/// Switches to virtual time for the rest of the process, or starts it anew. No other thread may be running.
void start(const Options& options);
bool is_active();

/// The virtual time since start().
Seconds elapsed();
/// A hash of the times and the order in which threads have run since start().
std::uint64_t schedule_hash();

/// Keeps the wakeups of the calling thread from being stalled, until the next start().
void exempt_from_stalls();

// Several processes can be simulated within this one.

/// From now on, the calling thread belongs to the simulated process with this positive number. So do all
/// threads and sockets that it creates.
void become_process(int process);
/// Stops all threads of a simulated process for a while, like SIGSTOP followed by SIGCONT.
void freeze(int process, Seconds duration);
/// Ends a simulated process like SIGKILL: no destructor runs, and its sockets are closed. Its threads can
/// never be joined.
void kill(int process);
/// Whether kill() has been called. The real process must then end without running its exit handlers.
bool has_killed();

}  // namespace tutti::virtual_time
