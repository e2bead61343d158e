#pragma once

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <csignal>
#include <cstdlib>
#include <thread>

#include "net/socket.hpp"
#include "support/folder.hpp"
#include "tutti/membership.hpp"

namespace tutti {

/// An etcd server on loopback, for one test.
class Etcd {
 public:
  static bool is_installed() { return std::system("command -v etcd >/dev/null") == 0; }

  Etcd() { start(); }

  Etcd(const Etcd&) = delete;
  Etcd& operator=(const Etcd&) = delete;

  ~Etcd() { stop(); }

  std::string location(const std::string& prefix) const {
    return fmt::format("etcd://{}/{}", address(), prefix);
  }

  std::string address() const { return clients_.local().text(); }

  /// Starts it with the data that it had, and waits until it answers.
  void start() {
    const std::string clients = "http://" + address();
    const std::string peers = "http://" + peers_.local().text();
    const std::string cluster = "default=" + peers;
    const std::string data = folder_.path("data");
    process_ = fork();
    if (process_ == 0) {
      prctl(PR_SET_PDEATHSIG, SIGKILL);
      dup2(open("/dev/null", O_WRONLY), STDERR_FILENO);
      execlp("etcd", "etcd", "--data-dir", data.c_str(), "--listen-client-urls", clients.c_str(),
             "--advertise-client-urls", clients.c_str(), "--listen-peer-urls", peers.c_str(),
             "--initial-advertise-peer-urls", peers.c_str(), "--initial-cluster", cluster.c_str(),
             "--heartbeat-interval", "10", "--election-timeout", "100", nullptr);
      _exit(1);
    }
    while (waitpid(process_, nullptr, WNOHANG) == 0) {
      try {
        open_store(location("start"))->propose("key", "value");
        return;
      } catch (const SystemError&) {
        std::this_thread::sleep_for(std::chrono::milliseconds(20));
      }
    }
    process_ = 0;
    throw Error("etcd has not started");
  }

  void stop() {
    if (process_ == 0) return;
    kill(process_, SIGKILL);
    waitpid(std::exchange(process_, 0), nullptr, 0);
  }

 private:
  Folder folder_;
  net::Socket clients_ = net::Socket::reserve({"127.0.0.1", 0}, false);
  net::Socket peers_ = net::Socket::reserve({"127.0.0.1", 0}, false);
  pid_t process_ = 0;
};

}  // namespace tutti
