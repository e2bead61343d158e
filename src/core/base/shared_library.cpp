#include "base/shared_library.hpp"

#include <dlfcn.h>

#include "base/error.hpp"

namespace tutti::base {

SharedLibrary::SharedLibrary(const char* name, const char* or_name) : name_(name) {
  // The library is never unloaded, because it may have started threads that continue to run.
  constexpr int mode = RTLD_LAZY | RTLD_LOCAL | RTLD_NODELETE;
  handle_ = dlopen(name, mode);
  if (handle_ == nullptr && or_name != nullptr) handle_ = dlopen(or_name, mode);
  if (handle_ == nullptr) fail<SystemError>("{} not found", name);
}

void* SharedLibrary::symbol(const char* name) const {
  void* const symbol = dlsym(handle_, name);
  if (symbol == nullptr) fail<SystemError>("{} has no {}", name_, name);
  return symbol;
}

}  // namespace tutti::base
