#include <algorithm>
#include <array>
#include <atomic>
#include <vector>

#include "base/error.hpp"
#include "base/json.hpp"
#include "membership/stores.hpp"
#include "net/socket.hpp"

namespace tutti::membership {
namespace {

using base::Json;

constexpr std::string_view base64_digits = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

std::string to_base64(std::string_view bytes) {
  std::string text;
  unsigned bits = 0;
  unsigned count = 0;
  for (const char byte : bytes) {
    bits = bits << 8U | static_cast<unsigned char>(byte);
    for (count += 8; count >= 6; count -= 6) text += base64_digits[bits >> (count - 6) & 63U];
  }
  if (count > 0) text += base64_digits[bits << (6 - count) & 63U];
  return text.append((4 - text.size() % 4) % 4, '=');
}

std::string from_base64(std::string_view text) {
  std::string bytes;
  unsigned bits = 0;
  unsigned count = 0;
  for (const char digit : text.substr(0, text.find('='))) {
    bits = bits << 6U | (base64_digits.find(digit) & 63U);
    count += 6;
    if (count >= 8) bytes += static_cast<char>(bits >> (count -= 8));
  }
  return bytes;
}

/// Uses the JSON gateway of etcd's API v3, whose reads are linearizable by default. Each request has a
/// connection of its own, in HTTP/1.0, so an answer ends with the connection and is never chunked.
class EtcdStore final : public Store {
 public:
  explicit EtcdStore(const std::string& location) {
    const std::string_view rest = std::string_view(location).substr(etcd_scheme.size());
    const std::size_t slash = rest.find('/');
    base::require(slash != std::string_view::npos && slash > 0 && slash + 1 < rest.size(),
                  "invalid store '{}': expected etcd://HOST:PORT/PREFIX, with a prefix for this run only",
                  location);
    prefix_ = fmt::format("{}/", rest.substr(slash + 1));
    for (std::size_t begin = 0, end = 0; begin < slash; begin = end + 1) {
      end = std::min(rest.find(',', begin), slash);
      servers_.push_back(net::Address::parse(rest.substr(begin, end - begin)));
    }
  }

  std::string propose(const std::string& key, const std::string& value) override {
    const std::string name = to_base64(prefix_ + key);
    Json transaction;
    transaction["compare"].push_back(Json{{"key", name}, {"target", "CREATE"}, {"create_revision", "0"}});
    Json put;
    put["request_put"] = Json{{"key", name}, {"value", to_base64(value)}};
    transaction["success"].push_back(put);
    const Json answer = post("txn", transaction);
    if (answer.contains("succeeded") && answer.at("succeeded").dump() == "true") return value;
    std::optional<std::string> winner = find(key);
    if (!winner) base::fail<SystemError>("the key '{}{}' no longer exists in etcd", prefix_, key);
    return std::move(*winner);
  }

  std::optional<std::string> find(const std::string& key) override {
    Json range;
    range["key"] = to_base64(prefix_ + key);
    const Json answer = post("range", range);
    if (!answer.contains("kvs")) return std::nullopt;
    try {
      return from_base64(answer.at("kvs").at(std::size_t{0}).at("value").get<std::string>());
    } catch (const Json::Error& error) {
      base::fail<SystemError>("etcd has no valid value for the key '{}{}': {}", prefix_, key, error.what());
    }
  }

  std::string host() const override { return servers_.front().host; }

 private:
  static constexpr Seconds timeout{5};

  /// Asks the server that has answered last. After a failure, the next request goes to the next one.
  Json post(std::string_view method, const Json& request) {
    std::string problem;
    for (std::size_t attempt = 0; attempt < servers_.size(); ++attempt) {
      const std::size_t index = current_;
      try {
        return ask(servers_[index], method, request.dump());
      } catch (const std::runtime_error& error) {
        problem = fmt::format("cannot use etcd at {}: {}", servers_[index].text(), error.what());
        current_ = (index + 1) % servers_.size();
      }
    }
    throw SystemError(problem);
  }

  static Json ask(const net::Address& server, std::string_view method, const std::string& body) {
    net::Socket socket = net::Socket::connect(server, timeout);
    socket.set_total_timeout(timeout);
    const std::string request =
        fmt::format("POST /v3/kv/{} HTTP/1.0\r\nHost: {}\r\nContent-Length: {}\r\n\r\n{}", method,
                    server.text(), body.size(), body);
    socket.send(std::as_bytes(std::span(request)));
    std::string answer;
    try {
      for (std::array<char, 4096> buffer{}; answer.size() < max_value_bytes;)
        answer.append(buffer.data(), socket.receive_some(std::as_writable_bytes(std::span(buffer))));
    } catch (const PeerLostError&) {  // NOLINT(bugprone-empty-catch): an answer that is cut short is no JSON
    }
    const std::size_t end_of_header = answer.find("\r\n\r\n");
    if (end_of_header == std::string::npos) throw SystemError("its response is not HTTP");
    const std::string content = answer.substr(end_of_header + 4);
    if (answer.substr(0, answer.find('\r')).find(" 200") == std::string::npos)
      base::fail<SystemError>("{}: {}", answer.substr(0, answer.find('\r')), content.substr(0, 300));
    // Without this field, the answer of some other server would look like a missing key.
    Json result = Json::parse(content);
    if (!result.contains("header")) throw SystemError("its response does not come from etcd");
    return result;
  }

  std::vector<net::Address> servers_;
  std::atomic<std::size_t> current_ = 0;
  std::string prefix_;
};

}  // namespace

std::shared_ptr<Store> open_etcd_store(const std::string& location) {
  return std::make_shared<EtcdStore>(location);
}

}  // namespace tutti::membership
