#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "gpu/ptx/kernel.hpp"

namespace tutti::ptx {

/// The first word of an instruction, such as cvt.rn.f32.s32: a name, modifiers and types. The decoder takes
/// each modifier that it implements, and those that remain are an error. So none is ignored silently.
class Mnemonic {
 public:
  explicit Mnemonic(std::string_view word);

  const std::string& name() const { return name_; }

  /// Returns a type by its position among the types. Throws SystemError if there are fewer.
  Type type(std::size_t position = 0) const;
  /// Removes a modifier, which is given without its dot. Returns whether it was present.
  bool take(std::string_view modifier);
  /// Removes a modifier without which the instruction is not implemented. Throws SystemError if it is absent.
  void require(std::string_view modifier);
  /// Throws SystemError if a modifier has not been taken.
  void check_all_taken() const;

 private:
  std::string name_;
  std::vector<std::string> modifiers_;
  std::vector<Type> types_;
};

}  // namespace tutti::ptx
