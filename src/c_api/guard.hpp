#pragma once

#include <algorithm>
#include <cstring>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/error.hpp"
#include "tutti.h"
#include "tutti/communicator.hpp"

/// What happens at the border between C and C++: arguments are checked and converted, and exceptions become
/// results. All checks throw InvalidArgument.
namespace tutti::c_api {

/// Returns the result for the exception that is being handled, and keeps its message for tutti_last_error().
tutti_result_t report_exception(const char* function) noexcept;

template <class Body>
tutti_result_t guard(const char* function, const Body& body) noexcept {
  try {
    body();
    return TUTTI_SUCCESS;
  } catch (...) {
    return report_exception(function);
  }
}

/// The reverse of guard(): throws the exception that belongs to a failure.
[[noreturn]] void throw_result(tutti_result_t result, const std::string& message);
/// Throws if a callback of the program has failed.
void check_callback(tutti_result_t result, const char* name);

/// Dereferences a pointer argument after a null check. Check outputs first, so that a rejected call has no
/// side effects.
template <class T>
T& required(T* pointer, const char* name) {
  base::require(pointer != nullptr, "`{}` is a null pointer", name);
  return *pointer;
}

/// Like guard() above, but stores the result of `get` in `*output`, which is unchanged on failure.
template <class T, class Get>
tutti_result_t guard(const char* function, T* output, const Get& get) noexcept {
  return guard(function, [&] {
    base::require(output != nullptr, "the pointer for the result is null");
    *output = get();
  });
}

/// Rejects a null pointer with a nonzero count, and huge counts such as a negative int cast to size_t.
void check_array(const void* first, std::size_t count, const char* name);

template <class T>
std::span<T> array(T* first, std::size_t count, const char* name) {
  check_array(first, count, name);
  return {first, count};
}

inline std::string_view bytes_at(const void* first, std::size_t count, const char* name) {
  check_array(first, count, name);
  return {static_cast<const char*>(first), count};
}

inline const char* or_empty(const char* string) {
  return string != nullptr ? string : "";
}

/// Converts a constant of tutti.h to the enumerator with the same value.
template <class Enum>
Enum enumerator(std::int32_t value, Enum last, const char* name) {
  base::require(value >= 0 && value <= static_cast<int>(last),
                "`{}` is {}; expected one of its constants in tutti.h, from 0 to {}", name, value,
                static_cast<int>(last));
  return static_cast<Enum>(value);
}

std::optional<Order> order_from(tutti_order_t order);

inline std::optional<void*> stream_from(void* stream, std::int32_t has_stream) {
  return stream != nullptr || has_stream != 0 ? std::optional(stream) : std::nullopt;
}

/// The size that a struct of the program states in its first field.
std::size_t stated_size(const void* given, const char* name);
/// Copies a struct that was compiled with another version of tutti.h. It may lack fields at its end, or have
/// further ones that are zero.
void copy_struct(const void* given, void* known, std::size_t known_size, const char* name);

/// Returns the program's struct in the layout of this version. A null pointer gives the defaults.
template <class Struct>
Struct read_struct(const Struct* given, const char* name) {
  Struct known{};
  if (given != nullptr) copy_struct(given, &known, sizeof known, name);
  if constexpr (requires { known.reserved; })
    base::require(known.reserved == 0, "the field `reserved` of `{}` is {}; expected 0", name,
                  known.reserved);
  return known;
}

/// The same for an array, whose stride is the program's size of the struct.
template <class Struct>
std::vector<Struct> read_structs(const Struct* first, std::size_t count, const char* name) {
  check_array(first, count, name);
  std::vector<Struct> all;
  for (std::size_t i = 0; i < count; ++i) {
    const void* const given = reinterpret_cast<const char*>(first) + i * stated_size(first, name);
    all.push_back(read_struct(static_cast<const Struct*>(given), fmt::format("{}[{}]", name, i).c_str()));
  }
  return all;
}

/// Fills the fields that the program's struct has with the result of `get`. If that throws, they are zero.
template <class Struct, class Get>
void write_struct(Struct* given, const char* name, const Get& get) {
  const std::size_t size = stated_size(given, name);
  std::memset(reinterpret_cast<char*>(given) + sizeof size, 0, size - sizeof size);
  Struct known = get();
  known.struct_size = size;
  std::memcpy(given, &known, std::min(size, sizeof known));
}

}  // namespace tutti::c_api
