#include "transport/tcp/pipe.hpp"

#include <sys/random.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <cstring>
#include <utility>

#include "tutti/error.hpp"

namespace tutti::transport {
namespace {

/// A write returns after so many bytes, so that the reader can copy them while the writer copies the next.
constexpr std::size_t batch_bytes = 64 << 10;

/// The room that payloads leave for headers.
constexpr std::size_t reserved_bytes = 1024;

}  // namespace

Pipe::Pipe(Descriptor file, const Offer& offer, std::size_t end)
    : file_(std::move(file)),
      offer_(offer),
      memory_(map_memory(file_, total_bytes(offer.ring_bytes))),
      out_(ring(end)),
      in_(ring(1 - end)) {}

Pipe::Ring Pipe::ring(std::size_t number) const {
  return {&reinterpret_cast<Head*>(memory_->data())->rings[number],
          memory_->data() + sizeof(Head) + number * offer_.ring_bytes};
}

std::unique_ptr<Pipe> Pipe::create(std::size_t ring_bytes, std::uint64_t limit) {
  try {
    Descriptor file = create_memory(total_bytes(ring_bytes), limit);
    reserve_memory(file, 0, total_bytes(ring_bytes));
    Offer offer{.process = getpid(), .descriptor = file.number(), .ring_bytes = ring_bytes};
    constexpr ssize_t size = sizeof offer.nonce;
    if (getrandom(&offer.nonce, size, 0) != size || pwrite(file.number(), &offer.nonce, size, 0) != size)
      return nullptr;
    return std::unique_ptr<Pipe>(new Pipe(std::move(file), offer, 0));
  } catch (const SystemError&) {
    return nullptr;
  }
}

std::unique_ptr<Pipe> Pipe::open(const Offer& offer) {
  const std::uint64_t bytes = offer.ring_bytes;
  if (!std::has_single_bit(bytes) || bytes < min_ring_bytes || bytes > max_ring_bytes) return nullptr;
  Descriptor file = open_memory(offer.process, offer.descriptor);

  struct stat status {};

  decltype(offer.nonce) nonce{};
  const bool is_offered =
      file && fstat(file.number(), &status) == 0 && std::cmp_equal(status.st_size, total_bytes(bytes)) &&
      pread(file.number(), &nonce, sizeof nonce, 0) == sizeof nonce && nonce == offer.nonce;
  if (!is_offered) return nullptr;
  try {
    std::unique_ptr<Pipe> pipe(new Pipe(std::move(file), offer, 1));
    pipe->withdraw_offer();
    return pipe;
  } catch (const SystemError&) {
    return nullptr;
  }
}

std::size_t Pipe::room() const {
  return offer_.ring_bytes - std::min(offer_.ring_bytes, out_.position - out_.counters->read.load());
}

/// Copies at most `room` bytes to the ring, without publishing them. Returns their number.
std::size_t Pipe::append(std::span<const std::byte> bytes, std::size_t room) {
  const std::size_t count = std::min(bytes.size(), room);
  if (count == 0) return 0;
  const std::size_t at = out_.position % offer_.ring_bytes;
  const std::size_t before_end = std::min(count, offer_.ring_bytes - at);
  std::memcpy(out_.data + at, bytes.data(), before_end);
  std::memcpy(out_.data, bytes.data() + before_end, count - before_end);
  out_.position += count;
  return count;
}

std::size_t Pipe::write(std::span<const std::byte> header, std::span<const std::byte> payload) {
  const std::size_t free = room();
  std::size_t count = append(header, free);
  if (free > count + reserved_bytes)
    count += append(payload, std::min(batch_bytes, free - count - reserved_bytes));
  if (count > 0) out_.counters->written = out_.position;
  return count;
}

std::size_t Pipe::read(std::span<std::byte> bytes) {
  const std::size_t count =
      std::min({bytes.size(), batch_bytes, offer_.ring_bytes, in_.counters->written.load() - in_.position});
  if (count == 0) return 0;
  const std::size_t at = in_.position % offer_.ring_bytes;
  const std::size_t before_end = std::min(count, offer_.ring_bytes - at);
  std::memcpy(bytes.data(), in_.data + at, before_end);
  std::memcpy(bytes.data() + before_end, in_.data, count - before_end);
  in_.position += count;
  in_.counters->read = in_.position;
  return count;
}

bool Pipe::prepare_sleep(bool wants_room) {
  in_.counters->reader_sleeps = true;
  return !has_input() && !(wants_room && room() > reserved_bytes);
}

bool Pipe::must_wake() {
  std::atomic<bool>& sleeps = out_.counters->reader_sleeps;
  return sleeps.load() && sleeps.exchange(false);
}

}  // namespace tutti::transport
