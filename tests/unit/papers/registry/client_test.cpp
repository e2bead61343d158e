#include "papers/registry/client.hpp"

#include <future>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "net/socket.hpp"
#include "papers/registry/protocol.hpp"
#include "papers/registry/server.hpp"
#include "support/accept.hpp"
#include "support/catch.hpp"
#include "support/skip.hpp"
#include "unit/papers/registry/world.hpp"

using namespace tutti;
using net::Address;
using registry::Client;
using registry::Registry;
using registry::Server;

namespace {

const std::vector<float> ones(3, 1);

registry::ServerOptions at(const std::string& host, std::uint16_t port, const std::string& secret_file = {}) {
  registry::ServerOptions options;
  options.address.host = host;
  options.address.port = port;
  options.secret_file = secret_file;
  return options;
}

/// Lets a client join, pull and push at a registry that gives these answers. The answer to the pull is
/// followed by `count` parameters.
void visit_false_registry(const std::vector<std::string>& answers, std::size_t count) {
  net::Socket listener = net::Socket::listen({"127.0.0.1", 0});
  const net::Address address = listener.local();
  const auto answering = std::async(std::launch::async, [&] {
    auto connection = accept_one(std::move(listener), registry::make_credentials("", ""), net::Interrupt());
    for (std::size_t i = 0; i < answers.size(); ++i) {
      registry::send(*connection, registry::Message::parse(answers[i]));
      if (i == 1) registry::send_parameters(*connection, std::vector<float>(count));
    }
    return connection;
  });
  Client client({.address = address});
  client.join(identity, ones);
  client.pull();
  client.push(ones, 0, 1);
}

}  // namespace

TEST_CASE("addresses consist of a host and a port") {
  CHECK(net::Address::parse("node7:4711").host == "node7");
  CHECK(net::Address::parse("[::1]:80").host == "::1");
  CHECK(net::Address::parse("[::1]:80").text() == "[::1]:80");
  CHECK(net::Address::parse("10.0.0.1:65535").port == 65535);
  for (const char* text :
       {"", "node7", "node7:", ":80", "node7:0", "node7:65536", "node7:http", "::1:80", "[]:80"}) {
    INFO(text);
    CHECK_THROWS_AS(net::Address::parse(text), InvalidArgument);
  }
}

TEST_CASE("a registry listens on the given address, and needs a secret if other machines can reach it") {
  Registry registry({});
  for (const char* host : {"localhost", "127.0.0.1", "::1"}) {
    std::unique_ptr<Server> server;
    try {
      server = std::make_unique<Server>(registry, at(host, 0));
    } catch (const SystemError&) {
      continue;  // a machine without IPv6
    }
    Client client({.address = {host, server->address().port}});
    CHECK(client.join(identity, ones) == 0);
    CHECK_THROWS_WITH(Server(registry, at(host, server->address().port)),
                      ContainsSubstring("cannot listen on") && ContainsSubstring(host));
  }
  CHECK_THROWS_WITH(Server(registry, at("*", 0, "off")), ContainsSubstring("a secret is needed"));
  CHECK_THROWS_AS(Server(registry, at("no.such.host.invalid", 0)), SystemError);
  const Secrets secrets;
  const std::string weak = secrets.folder.write("weak", "hunter2\n");
  const char* why = net::PreSharedKey::available() ? "has 7 bytes, expected at least 16" : "no OpenSSL";
  CHECK_THROWS_WITH(Server(registry, {.secret_file = weak}), ContainsSubstring(why));
  const net::Address server_address{"localhost", 1};
  const std::string missing = secrets.folder.path("missing");
  CHECK_THROWS_AS(Client({.address = server_address, .secret_file = missing}), InvalidArgument);
  skip_unless(net::PreSharedKey::available(), "the build has no OpenSSL");
  const Server server(registry, at("*", 0, secrets.right));
  Client client({.address = {"127.0.0.1", server.address().port}, .secret_file = secrets.right});
  CHECK(client.join(identity, ones) == 0);
}

TEST_CASE("a registry that stops is an error after the timeout; one that restarts is not") {
  Registry registry({.alpha = 1});
  const net::Socket reservation = net::Socket::reserve({"127.0.0.1", 0}, false);
  const net::Address address = reservation.local();
  auto server = std::make_unique<Server>(registry, registry::ServerOptions{.address = address});
  Client client({.address = address, .timeout = Seconds(0.3)});
  CHECK_THROWS_WITH(client.pull(), ContainsSubstring("join the registry at " + address.text()));
  client.join(identity, ones);
  server.reset();
  CHECK_THROWS_WITH(client.pull(),
                    ContainsSubstring(address.text()) && ContainsSubstring("cannot reach the registry"));
  CHECK_THROWS_AS(client.push(ones, 0, 1), PeerLostError);
  server = std::make_unique<Server>(registry, registry::ServerOptions{.address = address});
  CHECK(client.pull().parameters == ones);
  CHECK(client.push(ones, 0, 1).version == 1);

  // The registry restarts without its state, so the client must learn that the model is another one.
  server.reset();
  Registry empty({});
  server = std::make_unique<Server>(empty, registry::ServerOptions{.address = address});
  CHECK_THROWS_WITH(client.pull(), ContainsSubstring("was restarted without --resume"));
  CHECK(client.join(identity, ones) == 0);
  CHECK(empty.version() == 0);
}

TEST_CASE("a registry that sends nothing is an error after the timeout") {
  const net::Socket silent = net::Socket::listen({"127.0.0.1", 0});
  Client client({.address = silent.local(), .timeout = Seconds(0.2)});
  CHECK_THROWS_AS(client.join(identity, ones), TimeoutError);
  CHECK_THROWS_WITH(client.join(identity, ones),
                    ContainsSubstring(silent.local().text() + " sent no data within"));
  Client lost({.address = {"no.such.host.invalid", 4711}, .timeout = Seconds(0.2)});
  CHECK_THROWS_WITH(lost.join(identity, ones), ContainsSubstring("no.such.host.invalid"));
}

TEST_CASE("another program on the port is an error at once") {
  net::Socket other = net::Socket::listen({"127.0.0.1", 0});
  const auto answering = std::async(std::launch::async, [&] {
    net::Socket connection = other.accept();
    const std::string answer = "HTTP/1.1 400 Bad Request\r\n" + std::string(100, ' ');
    connection.send(std::as_bytes(std::span(answer)));
    return connection;
  });
  Client client({.address = other.local()});
  CHECK_THROWS_WITH(client.join(identity, ones),
                    ContainsSubstring(other.local().text() + ": it is another program"));
}

TEST_CASE("the registry of a job admits only clients with its token") {
  Registry registry({});
  const std::string token = net::make_token();
  const Server server(registry, {.token = token});
  for (const std::string& guess : {std::string(), net::make_token()})
    CHECK_THROWS_AS(
        Client({.address = server.address(), .secret_file = "off", .awaits_restart = false, .token = guess})
            .join(identity, ones),
        PeerLostError);
  CHECK_FALSE(registry.state().contains("parameters"));
  CHECK(Client({.address = server.address(), .token = token}).join(identity, ones) == 0);
}

TEST_CASE("an answer with missing or wrong fields is an error that names the registry") {
  const std::vector<std::string> right{R"({"version":0})", R"({"version":0,"count":3})",
                                       R"({"version":1,"staleness":0,"weight":1})"};
  CHECK_NOTHROW(visit_false_registry(right, 3));
  for (std::size_t i = 0; i < right.size(); ++i) {
    for (const char* wrong :
         {"{}", R"({"version":"0"})", R"({"version":1e300})", R"({"error":1})", R"({"error":"no"})"}) {
      INFO("answer " << i << " is " << wrong);
      std::vector<std::string> answers = right;
      answers[i] = wrong;
      CHECK_THROWS_MATCHES(visit_false_registry(answers, 3), PeerLostError,
                           Catch::Matchers::Predicate<PeerLostError>([](const PeerLostError& error) {
                             return std::string(error.what()).starts_with("the registry at 127.0.0.1:");
                           }));
    }
  }
}

TEST_CASE("a pulled model of another size is refused") {
  for (const char* count : {"0", "2", "4", "-1", "1e15"}) {
    INFO(count);
    const std::string answer = std::string(R"({"version":0,"count":)") + count + "}";
    CHECK_THROWS_AS(visit_false_registry({R"({"version":0})", answer}, 4), MismatchError);
  }
}
