#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>

#include "base/non_copyable.hpp"
#include "transport/descriptor.hpp"
#include "transport/shared_memory.hpp"

namespace tutti::transport {

/// A byte stream between two processes of a machine: a ring buffer in shared memory for each direction.
/// Reading and writing never block, and make no system call. One thread at a time may use an end.
///
/// Each ring has two counters that only grow. The writer copies bytes and then advances `written`; the reader
/// copies them out and then advances `read`. What a process has written stays readable after its end.
///
/// A pipe can neither wake the peer nor detect that it has exited, so the owner keeps a socket for both.
/// Before blocking on that socket, it calls prepare_sleep(), which stores a sleep flag and then reloads the
/// counters. The peer stores a counter and then loads the flag, in must_wake(). All four accesses are
/// sequentially consistent, so at least one side sees the other's store, and there is no lost wakeup.
class Pipe : private base::NonCopyable {
 public:
  /// What the other process needs to open a pipe.
  struct Offer {
    std::int32_t process = 0;
    std::int32_t descriptor = -1;
    std::uint64_t ring_bytes = 0;
    /// Random, and also stored in the memory. In another PID namespace, the two numbers above name some other
    /// file, and a hostile peer could name one on purpose.
    std::array<std::uint64_t, 2> nonce = {};
  };

  static constexpr std::size_t min_ring_bytes = 32 << 10;
  static constexpr std::size_t max_ring_bytes = 1 << 20;

  /// Returns null if there is no memory; see make_process_memory_factory() for `limit`. `ring_bytes` is a
  /// power of two between the limits above.
  static std::unique_ptr<Pipe> create(std::size_t ring_bytes, std::uint64_t limit);
  /// Opens the other end. Returns null if the offer is invalid, or if this process may not open the files of
  /// that one.
  static std::unique_ptr<Pipe> open(const Offer& offer);

  const Offer& offer() const { return offer_; }

  /// Closes the descriptor of the offer, which is not needed once the other end is open.
  void withdraw_offer() { file_ = {}; }

  /// Accepts a part of `header` followed by `payload`, and returns its size. Payloads leave some room in the
  /// ring, so that a process can still say goodbye after a message that has only just fitted.
  std::size_t write(std::span<const std::byte> header, std::span<const std::byte> payload);
  /// Reads what has arrived, and returns the number of bytes.
  std::size_t read(std::span<std::byte> bytes);

  bool has_input() const { return in_.counters->written.load() != in_.position; }

  /// Asks the other end for a wake-up. Returns false if there is no reason to sleep: there is input, or
  /// `wants_room` is set and there is room.
  bool prepare_sleep(bool wants_room);
  /// Whether the other end must be woken, after this one has read or written. True once for each sleep.
  bool must_wake();

 private:
  /// Each counter has cache lines of its own, since different processes write them.
  struct Counters {
    alignas(128) std::atomic<std::uint64_t> written;
    alignas(128) std::atomic<std::uint64_t> read;
    alignas(128)
        std::atomic<bool> reader_sleeps;  ///< whether it waits for input here, or for room in the other ring
  };

  /// The first page of the memory. The rings follow.
  struct alignas(4096) Head {
    std::array<std::uint64_t, 2> nonce;
    std::array<Counters, 2> rings;
  };

  struct Ring {
    Counters* counters;
    std::byte* data;
    /// This end's copy of its own counter. Whatever the other process writes to the shared ones, accesses
    /// stay inside the ring.
    std::uint64_t position = 0;
  };

  /// `end` is the index of the outgoing ring: 0 in the process that creates the pipe, 1 in its peer.
  Pipe(Descriptor file, const Offer& offer, std::size_t end);

  static std::size_t total_bytes(std::size_t ring_bytes) { return sizeof(Head) + 2 * ring_bytes; }

  Ring ring(std::size_t number) const;
  std::size_t room() const;
  std::size_t append(std::span<const std::byte> bytes, std::size_t room);

  Descriptor file_;
  const Offer offer_;
  const std::shared_ptr<SharedMemory> memory_;
  Ring out_;
  Ring in_;
};

}  // namespace tutti::transport
