#pragma once

#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <string>

#include "gpu/ptx/kernel.hpp"

namespace tutti::ptx {

/// The kernels of this process. It connects the host stubs that nvcc has generated with their PTX, which is
/// read from the folder TUTTI_TEST_PTX, by default that of the oldest architecture of this build.
/// All functions are thread-safe, and throw SystemError for a kernel that has no stub or no PTX.
class Program {
 public:
  void add_stub(const void* stub, std::string mangled_name);
  /// Returns the demangled name.
  std::string name_of(const void* stub);

  /// Marks a kernel as loaded on a device. Returns whether it was loaded before.
  bool load(const void* stub, int device);

  /// Returns the kernel for a launch; it lives as long as this object. The first call for a kernel parses it,
  /// and appends its mangled name to the file TUTTI_TEST_LAUNCHED if that variable is set.
  const Kernel& kernel_to_launch(const void* stub);

 private:
  struct Entry {
    std::string mangled_name;
    std::set<int> loaded_on = {};
    std::optional<Kernel> kernel = {};
  };

  Entry& entry_of(const void* stub);
  const std::string& source_of(const Entry& entry);

  std::mutex mutex_;
  std::map<const void*, Entry> entries_;
  std::map<std::string, std::string> sources_;  ///< by mangled name; read on first use
};

}  // namespace tutti::ptx
