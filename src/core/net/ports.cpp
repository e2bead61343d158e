#include "net/ports.hpp"

#include <algorithm>
#include <cstdlib>
#include <fstream>

namespace tutti::net {

namespace fs = std::filesystem;

std::string read_attribute(const fs::path& file) {
  std::string line;
  std::getline(std::ifstream(file), line);
  return line;
}

fs::path active_rdma_port() {
  std::error_code absent;
  for (const fs::directory_entry& device : fs::directory_iterator("/sys/class/infiniband", absent)) {
    for (const fs::directory_entry& port : fs::directory_iterator(device.path() / "ports", absent)) {
      if (read_attribute(port.path() / "state").ends_with("ACTIVE")) return port.path();
    }
  }
  return {};
}

double port_speed(const std::string& interface) {
  // A driver that does not know the speed reports -1.
  const auto number_in = [](const fs::path& file) {
    return std::max(0.0, std::strtod(read_attribute(file).c_str(), nullptr));
  };
  if (interface.empty()) {
    const fs::path port = active_rdma_port();
    return port.empty() ? 0 : 1e9 / 8 * number_in(port / "rate");  // such as "100 Gb/sec (4X EDR)"
  }
  // Virtual interfaces, such as veth, report an arbitrary speed.
  const fs::path directory = fs::path("/sys/class/net") / interface;
  std::error_code absent;
  return fs::exists(directory / "device", absent) ? 1e6 / 8 * number_in(directory / "speed") : 0;
}

}  // namespace tutti::net
