#include "gpu/ptx/program.hpp"

#include <cxxabi.h>

#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <memory>
#include <sstream>
#include <utility>

#include "base/error.hpp"
#include "base/options.hpp"
#include "gpu/ptx/parser.hpp"
#include "support/paths.hpp"

namespace tutti::ptx {

void Program::add_stub(const void* stub, std::string mangled_name) {
  const std::scoped_lock lock(mutex_);
  entries_[stub].mangled_name = std::move(mangled_name);
}

std::string Program::name_of(const void* stub) {
  const std::scoped_lock lock(mutex_);
  const std::string& mangled = entry_of(stub).mangled_name;
  const std::unique_ptr<char, void (*)(void*)> name(
      abi::__cxa_demangle(mangled.c_str(), nullptr, nullptr, nullptr), std::free);
  return name ? name.get() : mangled;
}

bool Program::load(const void* stub, int device) {
  const std::scoped_lock lock(mutex_);
  return !entry_of(stub).loaded_on.insert(device).second;
}

const Kernel& Program::kernel_to_launch(const void* stub) {
  const std::scoped_lock lock(mutex_);
  Entry& entry = entry_of(stub);
  if (!entry.kernel) {
    entry.kernel = parse_kernel(source_of(entry));
    if (const auto log = base::environment("TUTTI_TEST_LAUNCHED"))
      std::ofstream(*log, std::ios::app) << entry.mangled_name << '\n';
  }
  return *entry.kernel;
}

Program::Entry& Program::entry_of(const void* stub) {
  const auto found = entries_.find(stub);
  if (found == entries_.end()) base::fail<SystemError>("{} is not the address of a kernel", stub);
  return found->second;
}

const std::string& Program::source_of(const Entry& entry) {
  const std::string folder = base::environment("TUTTI_TEST_PTX").value_or(build_path(TUTTI_DEFAULT_PTX));
  if (sources_.empty()) {
    for (const auto& file : std::filesystem::directory_iterator(folder)) {
      std::ostringstream module;
      module << std::ifstream(file.path()).rdbuf();
      sources_.merge(split_into_kernels(module.view()));
    }
  }
  const auto found = sources_.find(entry.mangled_name);
  if (found == sources_.end()) base::fail<SystemError>("{} has no PTX for {}", folder, entry.mangled_name);
  return found->second;
}

}  // namespace tutti::ptx
