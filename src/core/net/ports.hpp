#pragma once

#include <filesystem>
#include <string>

/// What Linux reports about the network ports of this host.
namespace tutti::net {

/// Returns the first line of a file in /sys, or "" if it cannot be read.
std::string read_attribute(const std::filesystem::path& file);

/// Returns the directory of an active RDMA port, such as /sys/class/infiniband/mlx5_0/ports/1, or an empty
/// path. InfiniBand, RoCE and EFA are all listed there.
std::filesystem::path active_rdma_port();

/// Returns the negotiated speed of a physical interface such as "eth0", in bytes per second. An empty name
/// stands for the active RDMA port. Returns 0 if the speed is unknown, or the interface is virtual.
double port_speed(const std::string& interface);

}  // namespace tutti::net
