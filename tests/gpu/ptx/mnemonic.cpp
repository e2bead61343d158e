#include "gpu/ptx/mnemonic.hpp"

#include <optional>

#include "base/error.hpp"

namespace tutti::ptx {

namespace {

std::optional<Type> type_named(std::string_view word) {
  if (word == "pred") return Type{.bits = 1};
  if (word.empty()) return std::nullopt;
  for (const unsigned bits : {8U, 16U, 32U, 64U}) {
    if (word.substr(1) != std::to_string(bits)) continue;
    if (word[0] == 'b' || word[0] == 'u') return Type{Type::Kind::unsigned_integer, bits};
    if (word[0] == 's') return Type{Type::Kind::signed_integer, bits};
    // The kernels convert half types with integer instructions, so .f16 is not needed.
    if (word[0] == 'f' && bits >= 32) return Type{Type::Kind::floating, bits};
  }
  return std::nullopt;
}

}  // namespace

Mnemonic::Mnemonic(std::string_view word) : name_(word.substr(0, word.find('.'))) {
  for (std::size_t dot = word.find('.'); dot != std::string_view::npos;) {
    const std::size_t next = word.find('.', dot + 1);
    const std::string_view part = word.substr(dot + 1, next - dot - 1);
    if (const auto type = type_named(part))
      types_.push_back(*type);
    else
      modifiers_.emplace_back(part);
    dot = next;
  }
}

Type Mnemonic::type(std::size_t position) const {
  if (position >= types_.size()) throw SystemError("the type is not implemented");
  return types_[position];
}

bool Mnemonic::take(std::string_view modifier) {
  return std::erase(modifiers_, modifier) > 0;
}

void Mnemonic::require(std::string_view modifier) {
  if (!take(modifier)) base::fail<SystemError>("{} is implemented only with .{}", name_, modifier);
}

void Mnemonic::check_all_taken() const {
  if (!modifiers_.empty()) base::fail<SystemError>("the modifier .{} is not implemented", modifiers_.front());
}

}  // namespace tutti::ptx
