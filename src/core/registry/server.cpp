#include "registry/server.hpp"

#include <algorithm>
#include <chrono>
#include <system_error>
#include <utility>

#include "base/error.hpp"
#include "registry/connection.hpp"

namespace tutti::registry {
namespace {

/// Answers the requests of one client.
class RequestHandler {
 public:
  RequestHandler(Registry& registry, std::unique_ptr<Connection> connection)
      : registry_(registry), connection_(std::move(connection)) {}

  /// Returns when the client has left, or was refused. Throws if the connection ends before that.
  void run() {
    while (true) {
      connection_->wait();
      const Message message = receive(*connection_);
      const std::string request = message.at("request");
      if (request == "leave" && joined_) return registry_.leave(client_);
      if (request == "join") {
        if (!join(message)) return;
      } else if (request == "initialize" && !client_.id.empty()) {
        if (!initialize(message)) return;
      } else if (request == "pull" && joined_) {
        pull();
      } else if (request == "push" && joined_) {
        push(message);
      } else {
        base::fail<PeerLostError>(
            "{} sent the request '{}', which is unknown or not allowed before it joined",
            connection_->socket().peer(), request);
      }
    }
  }

  const ClientInfo& client() const { return client_; }

  bool joined() const { return joined_; }

 private:
  /// Sends the result of `call`, or the error with which the registry refuses the request. Returns whether it
  /// was accepted.
  template <class Call>
  bool answer(const Call& call) {
    Message reply;
    bool accepted = false;
    try {
      reply = call();
      accepted = true;
    } catch (const MismatchError& error) {
      reply = {{"error", error.what()}, {"mismatch", true}};
    } catch (const InvalidArgument& error) {
      reply = {{"error", error.what()}, {"mismatch", false}};
    }
    send(*connection_, reply);
    return accepted;
  }

  bool join(const Message& message) {
    client_ = {.name = message.at("client"), .id = message.at("id")};
    identity_ = message.at("identity").get<Identity>();
    return answer([&]() -> Message {
      const auto version = registry_.join(client_, identity_);
      joined_ = version.has_value();
      if (!version) return {{"empty", true}};
      return {{"version", *version}};
    });
  }

  bool initialize(const Message& message) {
    std::vector<float> parameters = receive_parameters(*connection_, message.at("count"));
    return answer([&]() -> Message {
      const std::uint64_t version = registry_.initialize(client_, identity_, std::move(parameters));
      joined_ = true;
      return {{"version", version}};
    });
  }

  void pull() {
    const SharedModel model = registry_.pull(client_);
    send(*connection_, {{"version", model.version}, {"count", model.parameters->size()}});
    send_parameters(*connection_, *model.parameters);
  }

  void push(const Message& message) {
    std::vector<float> parameters = receive_parameters(*connection_, message.at("count"));
    answer([&]() -> Message {
      const PushResult result = registry_.push(client_, std::move(parameters), message.at("version"),
                                               message.at("samples"), message.at("sequence"));
      return {{"version", result.version}, {"staleness", result.staleness}, {"weight", result.weight}};
    });
  }

  Registry& registry_;
  std::unique_ptr<Connection> connection_;
  ClientInfo client_;
  Identity identity_;
  bool joined_ = false;
};

std::optional<PreSharedKey> read_key(const ServerOptions& options) {
  if (options.secret_file.empty()) return std::nullopt;
  return PreSharedKey::read(options.secret_file);
}

}  // namespace

Server::Server(Registry& registry, const ServerOptions& options)
    : registry_(registry),
      options_(options),
      key_(read_key(options)),
      listener_(net::Socket::listen(options.address)),
      address_(listener_.local()) {
  base::require(
      key_ || listener_.on_loopback(), "other machines can reach {}, so a secret is needed: {}",
      address_.text(),
      PreSharedKey::available()
          ? "give the registry and its clients the same secret file, or listen on 127.0.0.1"
          : "this build has no OpenSSL, so listen on 127.0.0.1, or install OpenSSL 3 and build again");
  listener_.set_interrupt(interrupt_);
  accepting_ = std::thread([this] { accept_clients(); });
}

Server::~Server() {
  interrupt_.raise();
  accepting_.join();
}

void Server::accept_clients() {
  while (true) {
    try {
      net::Socket socket = listener_.accept();
      join_threads(true);
      start_thread(std::move(socket));
    } catch (const net::Interrupted&) {
      break;
    } catch (const std::exception& error) {
      // The process has no descriptor or thread left. That may change when a client leaves.
      registry_.log_refusal("", error.what());
      std::this_thread::sleep_for(std::chrono::milliseconds(100));
    }
  }
  join_threads(false);
}

void Server::start_thread(net::Socket socket) {
  if (threads_.size() >= options_.max_connections)
    return registry_.log_refusal(socket.peer(),
                                 fmt::format("all {} connections are in use", threads_.size()));
  ClientThread& client = threads_.emplace_back();
  try {
    client.thread = std::thread([this, &client, accepted = std::move(socket)]() mutable {
      serve(std::move(accepted));
      client.finished = true;
    });
  } catch (const std::system_error&) {
    threads_.pop_back();
    throw;
  }
}

void Server::join_threads(bool only_finished) {
  threads_.remove_if([&](ClientThread& client) {
    if (only_finished && !client.finished) return false;
    client.thread.join();
    return true;
  });
}

void Server::serve(net::Socket socket) {
  constexpr Seconds handshake_timeout{10};
  const std::string peer = socket.peer();
  std::optional<RequestHandler> handler;
  std::string reason;
  try {
    socket.set_interrupt(interrupt_);
    socket.set_timeout(options_.timeout);
    socket.set_total_timeout(handshake_timeout);
    std::unique_ptr<Connection> connection = accept_client(std::move(socket), key_);
    connection->socket().set_total_timeout(net::Socket::forever);
    handler.emplace(registry_, std::move(connection));
    return handler->run();
  } catch (const net::Interrupted&) {
    return;
  } catch (const Message::Error&) {
    reason = fmt::format("{} sent a message with missing or wrong fields", peer);
  } catch (const std::exception& error) {
    reason = error.what();
  }
  if (handler && handler->joined()) return registry_.leave(handler->client(), reason);
  registry_.log_refusal(peer, reason);
}

}  // namespace tutti::registry
