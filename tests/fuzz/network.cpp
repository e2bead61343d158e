#include "network.hpp"

#include <net/if.h>
#include <sched.h>
#include <sys/ioctl.h>
#include <sys/socket.h>

#include <array>
#include <cerrno>
#include <cstdio>
#include <cstdlib>
#include <fstream>
#include <span>

#include "transport/descriptor.hpp"

namespace tutti::fuzz {

void isolate_network() {
  const bool is_isolated = unshare(CLONE_NEWNET) == 0 || unshare(CLONE_NEWUSER | CLONE_NEWNET) == 0;
  const transport::Descriptor control(socket(AF_INET, SOCK_DGRAM, 0));
  ifreq loopback{};
  std::string_view("lo").copy(loopback.ifr_name, IFNAMSIZ);
  loopback.ifr_flags = IFF_UP;
  if (!is_isolated || ioctl(control.number(), SIOCSIFFLAGS, &loopback) != 0) {
    std::perror("this fuzz target needs a network namespace of its own");
    std::_Exit(EXIT_FAILURE);
  }
  // Closed connections would keep their ports for a minute.
  std::ofstream("/proc/sys/net/ipv4/tcp_max_tw_buckets") << 0;
}

net::PreSharedKey key_number(std::uint8_t number) {
  net::PreSharedKey key;
  key.bytes.fill(std::byte{number});
  return key;
}

net::Credentials credentials(bool has_key, bool encrypts) {
  constexpr std::size_t half = net::Credentials::token_size / 2;
  const std::string token = std::string(half, 'c') + std::string(half, 'l');
  if (!has_key || !net::PreSharedKey::available()) return {.token = token};
  return {.token = token, .key = key_number(1), .encrypts = encrypts};
}

net::Socket listen_on_loopback() {
  return net::Socket::listen({"127.0.0.1", 0});
}

net::Socket connect_to(const net::Address& address) {
  return net::Socket::connect(address, Seconds(60));
}

void send(net::Socket& socket, std::string_view bytes) {
  try {
    socket.send(std::as_bytes(std::span(bytes)));
  } catch (const PeerLostError&) {
    // The reader has had enough.
  }
}

void end_output(const net::Socket& socket) {
  shutdown(socket.descriptor(), SHUT_WR);
}

void reset_at_close(const net::Socket& socket) {
  const linger at_once{.l_onoff = 1, .l_linger = 0};
  setsockopt(socket.descriptor(), SOL_SOCKET, SO_LINGER, &at_once, sizeof at_once);
}

bool is_closed(const net::Socket& socket) {
  std::array<char, 1024> discarded{};
  while (true) {
    const ssize_t count = recv(socket.descriptor(), discarded.data(), discarded.size(), MSG_DONTWAIT);
    if (count <= 0) return count == 0 || (errno != EAGAIN && errno != EINTR);
  }
}

void finish(net::Socket& socket) {
  end_output(socket);
  while (!is_closed(socket)) socket.wait();
}

std::unique_ptr<net::Stream> call(const net::Address& address, const net::Credentials& credentials,
                                  const net::Hello& hello) {
  net::Dial dial({address}, credentials, hello);
  for (net::Poller poller;; poller.wait()) {
    std::unique_ptr<net::Stream> stream = dial.advance(poller);
    if (stream || dial.failures() > 0) return stream;
  }
}

void await_turn(const net::Address& address) {
  try {
    net::Socket socket = connect_to(address);
    finish(socket);
  } catch (const PeerLostError&) {
    // The loop has ended.
  }
}

}  // namespace tutti::fuzz
