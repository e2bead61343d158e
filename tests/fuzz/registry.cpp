// Sends any requests to a registry, and any answers to its client. The registry must keep serving, write JSON
// to its log, and never change the size of its model. The client must return a model of its own size, or
// throw an exception of tutti. With a secret, neither may accept an end that lacks it.
#include "registry/registry.hpp"

#include <array>
#include <future>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "network.hpp"
#include "registry/client.hpp"
#include "registry/server.hpp"

namespace tutti::fuzz {
namespace {

enum Side : std::uint8_t { server, client, server_with_key, client_with_key, sides };

enum Action : std::uint8_t { send_message, send_bytes, reconnect, actions };

const std::string preamble(registry::unencrypted_preamble);

std::string wire_bytes(const Step& step) {
  return step.action % actions == send_message ? frame(step.bytes) : step.bytes;
}

void test_server(const Input& input) {
  constexpr std::array staleness{"none", "polynomial:0.5", "hinge:10,1"};
  const std::size_t options = input.setting / sides;
  registry::MergeOptions merge;
  merge.staleness = staleness[options % staleness.size()];
  merge.buffer = 1 + options / staleness.size() % 2;
  registry::Registry shared(merge, [](const std::string& line) {
    try {
      check(base::Json::parse(line).contains("event") && line.find('\n') == std::string::npos,
            "a line of the log has one event");
    } catch (const base::Json::Error&) {
      check(false, "the log is JSON");
    }
  });
  const registry::Server running(shared, {});
  std::size_t model_size = 0;
  for (auto step = input.steps.begin(); step != input.steps.end();) {
    std::string bytes;
    do {
      bytes += wire_bytes(*step);
    } while (++step != input.steps.end() && step->action % actions != reconnect);
    net::Socket socket = connect_to(running.address());
    send(socket, bytes);
    finish(socket);
    const registry::RegistryState state = shared.state();
    if (!state.parameters) continue;
    if (model_size == 0) model_size = state.parameters->size();
    check(model_size > 0 && state.parameters->size() == model_size, "the model keeps its size");
  }
}

void test_client(const Input& input) {
  const net::Interrupt has_ended;
  net::Socket listener = listen_on_loopback();
  listener.set_interrupt(has_ended);
  const net::Address address = listener.local();
  const auto answering = std::async(std::launch::async, [&] {
    net::Socket socket = listener.accept();
    std::string bytes;
    for (const Step& step : input.steps) bytes += wire_bytes(step);
    send(socket, bytes);
    finish(socket);
  });
  const std::vector<float> parameters(3);
  try {
    // The time limit is too short for a second connection.
    registry::Client job({.address = address, .name = "job", .timeout = Seconds(0.04)});
    job.join({{"model", "m"}}, parameters);
    for (int round = 0; round < 2; ++round) {
      const registry::ModelVersion model = job.pull();
      check(model.parameters.size() == parameters.size(), "a pulled model has the size of the client's");
      job.push(parameters, model.version, 1);
    }
  } catch (const Error&) {
    // An answer was refused, or the registry has ended.
  }
  has_ended.raise();
}

/// Behind TLS are the same readers as without it, so this only tests the handshake.
void test_stranger(const Input& input) {
  if (!net::PreSharedKey::available()) return;
  net::Socket listener = listen_on_loopback();
  net::Socket stranger = connect_to(listener.local());
  send(stranger, input.joined());
  end_output(stranger);
  const auto begin =
      input.setting % sides == server_with_key ? registry::accept_client : registry::connect_to_registry;
  try {
    begin(listener.accept(), key_number(1));
    check(false, "an end without the key is refused");
  } catch (const Error&) {
    // As expected.
  }
}

/// Returns the first bytes of a TLS client and those of the server that answers it.
std::array<std::string, 2> tls_openings() {
  std::array<std::string, 2> openings;
  std::string received;
  for (const auto role : {net::Tls::Role::client, net::Tls::Role::server}) {
    net::Tls tls(role, key_number(1), "tutti registry");
    if (!received.empty()) tls.add_input(std::as_bytes(std::span(received)));
    tls.handshake();
    received.resize(4096);
    received.resize(tls.take_output(std::as_writable_bytes(std::span(received))));
    openings[static_cast<std::size_t>(role)] = received;
  }
  return openings;
}

}  // namespace

std::vector<Input> examples() {
  isolate_network();
  const auto message = [](const char* json) { return Step{send_message, json}; };
  const Step begin{reconnect, preamble};
  const Step values{send_bytes, bytes_of(1.0F, 2.0F, 3.0F)};
  const Step join = message(R"({"request":"join","client":"a","id":"1","identity":[["model","m"]]})");
  const std::vector<Step> requests{
      begin,
      join,
      message(R"({"request":"initialize","count":3})"),
      values,
      message(R"({"request":"pull"})"),
      message(R"({"request":"push","version":0,"samples":8,"sequence":1,"count":3})"),
      values,
      begin,
      join,
      message(R"({"request":"push","version":0,"samples":4,"sequence":2,"count":3})"),
      values,
      message(R"({"request":"leave"})")};
  std::vector<Input> all{
      {server, requests},
      {server + 4 * sides, requests},
      {server, {{reconnect, "TUTTIXYZ"}}},
      {client,
       {begin, message(R"({"empty":true})"), message(R"({"version":0})"),
        message(R"({"version":0,"count":3})"), values,
        message(R"({"version":1,"staleness":0,"weight":0.5})")}},
      {client, {begin, message(R"({"version":4})"), message(R"({"error":"no","mismatch":false})")}},
      {client, {{send_bytes, "TUTTITLS"}}},
      {server_with_key, {begin}},
      {client_with_key, {begin}}};
  if (!net::PreSharedKey::available()) return all;
  // A stranger may replay the handshake of a client or of the registry.
  const auto [of_client, of_server] = tls_openings();
  all.push_back({server_with_key, {{send_bytes, of_client}}});
  all.push_back({client_with_key, {{send_bytes, of_server}}});
  return all;
}

void run(const Input& input) {
  constexpr std::array tests{test_server, test_client, test_stranger, test_stranger};
  tests[input.setting % sides](input);
}

}  // namespace tutti::fuzz
