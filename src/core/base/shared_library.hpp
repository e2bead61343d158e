#pragma once

#include <string>

namespace tutti::base {

/// A library that is loaded at run time. It stays loaded until the process ends.
class SharedLibrary {
 public:
  /// Loads `name`, or `or_name` if that fails. Throws SystemError if both fail.
  explicit SharedLibrary(const char* name, const char* or_name = nullptr);

  /// Returns the function with this name. Throws SystemError if the library has none.
  template <class Function>
  Function* find(const char* name) const {
    return reinterpret_cast<Function*>(symbol(name));
  }

 private:
  void* symbol(const char* name) const;

  std::string name_;
  void* handle_ = nullptr;
};

}  // namespace tutti::base
