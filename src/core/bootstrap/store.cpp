#include "bootstrap/store.hpp"

#include <algorithm>
#include <cstdint>
#include <span>
#include <thread>
#include <type_traits>

#include "base/error.hpp"

namespace tutti::bootstrap {
namespace {

/// Requests of the protocol of TCPStore, as PyTorch 2.2 and later number them. Numbers are sent in the byte
/// order of the processor, and a string after its length in 8 bytes.
enum class StoreRequest : std::uint8_t { validate = 0, put = 1, get = 3, check = 5 };

/// The number that a client sends first.
constexpr std::uint32_t client_number = 0x3C85F7CE;
/// The answer to StoreRequest::check.
constexpr std::uint8_t is_stored = 0;
/// Longest value that this client accepts.
constexpr std::uint64_t max_value_bytes = 1 << 16;

/// Appends a number, or a string with its length.
template <class Value>
void append(std::string& message, const Value& value) {
  if constexpr (std::is_same_v<Value, std::string>) {
    append(message, std::uint64_t{value.size()});
    message += value;
  } else {
    message.append(reinterpret_cast<const char*>(&value), sizeof value);
  }
}

template <class... Values>
void send(net::Socket& socket, const Values&... values) {
  std::string message;
  (append(message, values), ...);
  socket.send(std::as_bytes(std::span(message)));
}

template <class Number>
Number receive(net::Socket& socket) {
  Number number{};
  socket.receive(std::as_writable_bytes(std::span(&number, 1)));
  return number;
}

std::string receive_text(net::Socket& socket) {
  const auto size = receive<std::uint64_t>(socket);
  base::require(size <= max_value_bytes, "{} sent a string of {} bytes", socket.peer(), size);
  std::string text(size, '\0');
  socket.receive(std::as_writable_bytes(std::span(text)));
  return text;
}

/// Connects to a store. Its process may start after this one.
net::Socket connect_to_store(const net::Address& address, Seconds timeout, const base::Log& log) {
  constexpr Seconds attempt_limit{3};
  constexpr Seconds time_before_warning{5};
  const base::SteadyClock clock;
  const Seconds began = clock.now();
  while (true) {
    try {
      return net::Socket::connect(address, std::min(timeout, attempt_limit));
    } catch (const Error& error) {
      const std::string awaited =
          fmt::format("the store of torchrun ({}); check MASTER_ADDR and MASTER_PORT", error.what());
      if (clock.now() - began > timeout)
        base::fail<TimeoutError>("timed out after {:g} s waiting for {}", timeout.count(), awaited);
      if (clock.now() - began > time_before_warning) log.once(base::Level::warning, "waits for {}", awaited);
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(50));
  }
}

}  // namespace

StoreClient::StoreClient(const net::Address& address, Seconds timeout, const base::Log& log)
    : socket_(connect_to_store(address, timeout, log)) {
  socket_.set_timeout(timeout);
  send(socket_, StoreRequest::validate, client_number);
}

void StoreClient::put(const std::string& key, const std::string& value) {
  send(socket_, StoreRequest::put, key, value);
}

std::string StoreClient::find(const std::string& key) {
  constexpr std::uint64_t one_key = 1;
  send(socket_, StoreRequest::check, one_key, key);
  if (receive<std::uint8_t>(socket_) != is_stored) return "";
  send(socket_, StoreRequest::get, key);
  return receive_text(socket_);
}

}  // namespace tutti::bootstrap
