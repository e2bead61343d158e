#include "net/stream.hpp"

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <utility>

#include "base/fork.hpp"

namespace tutti::net {
namespace {

/// Bytes that are encrypted or decrypted at a time: few enough to stay in the cache until they are copied,
/// and to fit into one packet of the segmentation offload with their headers.
constexpr std::size_t tls_batch_bytes = 60 << 10;
constexpr std::size_t encrypted_batch_bytes = 64 << 10;

/// A TLS record costs as much time as copying many times this size, so shorter writes become one record.
constexpr std::size_t joined_bytes = 4 << 10;

/// `error` is an errno, or 0 for the end of the input. EPIPE means that the other end has closed in order.
Stream::End end_after(int error) {
  if (error == 0 || error == EPIPE) return Stream::End::closed;
  return error == ECONNRESET || error == ECONNREFUSED || error == ECONNABORTED ? Stream::End::reset
                                                                               : Stream::End::timed_out;
}

/// Whether a call has left the connection intact, and may succeed later.
bool is_temporary(int error) {
  return error == EAGAIN || error == ENOBUFS || error == ENOMEM;
}

}  // namespace

Stream::Stream(Socket socket)
    : socket_(std::move(socket)), closed_in_children_(base::close_in_forked_children(socket_.descriptor())) {}

std::size_t Stream::receive(std::span<std::byte> bytes, bool peek) {
  if (end_ != End::none || bytes.empty()) return 0;
  const auto [count, error] = socket_.try_receive(bytes, peek);
  if (count > 0 || is_temporary(error) || error == EINTR) return count;
  // The kernel reports an error only once. If a write has consumed it, this read sees a plain EOF.
  end_ = end_after(error != 0 ? error : write_error_);
  return 0;
}

std::size_t Stream::transmit(std::span<const std::byte> first, std::span<const std::byte> second) {
  while (write_error_ == 0) {
    const auto [count, error] = socket_.try_send(first, second);
    written_ += count;
    if (error == 0 || is_temporary(error)) return count;
    if (error != EINTR) write_error_ = error;
  }
  return 0;
}

/// Makes a call of `tls_`. If that fails, sends the alert, ends the connection and returns 0 or false.
template <class Call>
auto Stream::with_tls(const Call& call) -> decltype(call()) {
  if (end_ == End::corrupt || end_ == End::other_key || end_ == End::no_proof) return {};
  try {
    return call();
  } catch (const TlsError& error) {
    collect_encrypted();
    end_ = error.cause == TlsError::Cause::other_key  ? End::other_key
           : error.cause == TlsError::Cause::no_proof ? End::no_proof
                                                      : End::corrupt;
    may_decrypt_ = false;
    return {};
  }
}

/// Passes input from the socket to `tls_`. Returns false if there is none.
bool Stream::receive_encrypted() {
  std::array<std::byte, encrypted_batch_bytes> batch;  // NOLINT(cppcoreguidelines-pro-type-member-init)
  const std::size_t count = receive(batch);
  tls_->add_input(std::span(batch).first(count));
  return count > 0;
}

/// Passes the output of `tls_` to the socket, and keeps what does not fit.
void Stream::collect_encrypted() {
  std::array<std::byte, encrypted_batch_bytes> batch;  // NOLINT(cppcoreguidelines-pro-type-member-init)
  while (const std::size_t count = tls_->take_output(batch)) {
    const auto bytes = std::span(batch).first(count);
    const auto rest = bytes.subspan(has_output() ? 0 : transmit(bytes));
    output_.insert(output_.end(), rest.begin(), rest.end());
  }
}

void Stream::start_tls(Tls::Role role, const PreSharedKey& key) {
  tls_ = std::make_unique<Tls>(role, key);
  // A client speaks first. Nothing is read yet, so that the owner can still peek at the answer.
  tls_->handshake();
  collect_encrypted();
}

bool Stream::handshake() {
  return !tls_ || with_tls([this] {
    while (true) {
      const bool is_complete = tls_->handshake();
      collect_encrypted();
      if (is_complete) return true;
      if (!receive_encrypted()) return false;
    }
  });
}

void Stream::stop_tls() {
  if (!tls_) return;
  unread_.resize(encrypted_batch_bytes);
  unread_.resize(tls_->take_input(unread_));
  unread_.shrink_to_fit();
  tls_.reset();
  may_decrypt_ = false;
}

std::optional<char> Stream::peek() {
  std::byte next{};
  return receive({&next, 1}, /*peek=*/true) == 1 ? std::optional(static_cast<char>(next)) : std::nullopt;
}

std::size_t Stream::read(std::span<std::byte> bytes) {
  if (end_ != End::none || bytes.empty()) return 0;
  if (!unread_.empty()) {
    const std::size_t count = std::min(bytes.size(), unread_.size());
    std::copy_n(unread_.begin(), count, bytes.begin());
    unread_.erase(unread_.begin(), unread_.begin() + static_cast<std::ptrdiff_t>(count));
    return count;
  }
  if (!tls_) return receive(bytes);
  return with_tls([&] {
    std::size_t count = 0;
    while ((count = tls_->read(bytes)) == 0 && receive_encrypted()) {
    }
    may_decrypt_ = count > 0 && tls_->has_input();
    return count;
  });
}

std::optional<std::string> Stream::take(std::size_t size) {
  // `size` may come from an untrusted peer, so the buffer grows with the received data instead of being
  // preallocated.
  std::array<char, 4096> chunk{};
  while (taken_.size() < size) {
    const auto wanted = std::span(chunk).first(std::min(chunk.size(), size - taken_.size()));
    const std::size_t count = read(std::as_writable_bytes(wanted));
    if (count == 0) return std::nullopt;
    taken_.append(chunk.data(), count);
  }
  return std::exchange(taken_, {});
}

std::optional<std::string> Stream::take_frame(std::size_t max_size) {
  if (!frame_size_) {
    const std::optional<std::string> length = take(sizeof(std::uint32_t));
    if (!length) return std::nullopt;
    std::memcpy(&frame_size_.emplace(), length->data(), length->size());
  }
  if (*frame_size_ > max_size) reject();
  std::optional<std::string> frame = end_ == End::none ? take(*frame_size_) : std::nullopt;
  if (frame) frame_size_.reset();
  return frame;
}

std::size_t Stream::write(std::span<const std::byte> first, std::span<const std::byte> second) {
  if (!flush()) return 0;
  if (!tls_) return transmit(first, second);
  return with_tls([&] {
    const auto part = second.first(std::min(second.size(), tls_batch_bytes));
    if (first.size() + part.size() <= joined_bytes) {
      std::array<std::byte, joined_bytes> joined;  // NOLINT(cppcoreguidelines-pro-type-member-init)
      std::copy(part.begin(), part.end(), std::copy(first.begin(), first.end(), joined.begin()));
      tls_->write(std::span(joined).first(first.size() + part.size()));
    } else {
      tls_->write(first);
      tls_->write(part);
    }
    collect_encrypted();
    return first.size() + part.size();
  });
}

void Stream::send(std::string_view bytes) {
  const auto all = std::as_bytes(std::span(bytes));
  if (tls_) {
    with_tls([&] {
      tls_->write(all);
      collect_encrypted();
      return true;
    });
    return;
  }
  const auto rest = all.subspan(flush() ? transmit(all) : 0);
  output_.insert(output_.end(), rest.begin(), rest.end());
}

void Stream::send_frame(std::string_view frame) {
  const auto size = static_cast<std::uint32_t>(frame.size());
  send(std::string(reinterpret_cast<const char*>(&size), sizeof size).append(frame));
}

bool Stream::flush() {
  if (!has_output()) return true;
  output_sent_ += transmit(std::span(output_).subspan(output_sent_));
  if (has_output()) return false;
  output_.clear();
  output_sent_ = 0;
  return true;
}

void Stream::watch(Poller& poller) const {
  poller.watch(socket_.descriptor(), static_cast<short>(has_output() ? POLLIN | POLLOUT : POLLIN));
  if (has_input()) poller.wake_at(poller.now());
}

}  // namespace tutti::net
