#pragma once

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <initializer_list>
#include <limits>
#include <stdexcept>
#include <string>
#include <string_view>
#include <type_traits>
#include <utility>
#include <variant>
#include <vector>

namespace tutti::base {

/// A JSON value: null, a boolean, a number, a string, an array or an object. Objects keep the order in which
/// their keys were added. Only json.cpp knows the library that reads and writes the text.
///
/// This class exists to keep the build short. With nlohmann::ordered_json in its place, each of 15 unity
/// files would instantiate that library again, for 4 to 10 s of CPU time (GCC 16). By an estimate from a
/// sample of files, that makes the build of scripts/demo about 7 % slower. Precompiling the library's header
/// does not help, because the time goes into its templates.
///
/// Braces make arrays and objects: {1, 2} is an array, {{"a", 1}, {"b", 2}} is an object, because each of its
/// elements is a pair that begins with a string.
class Json {
 public:
  /// Thrown where a string is not JSON, a key or an index is missing, or a value has another type.
  struct Error : std::runtime_error {
    using std::runtime_error::runtime_error;
  };

  Json();
  Json(const Json&);
  Json(Json&&) noexcept;
  Json& operator=(const Json&);
  Json& operator=(Json&&) noexcept;
  ~Json();

  Json(std::nullptr_t) {}

  Json(bool value) : value_(value) {}

  template <std::signed_integral T>
  Json(T value) : value_(std::int64_t{value}) {}

  template <std::unsigned_integral T>
  Json(T value) : value_(std::uint64_t{value}) {}

  Json(double value) : value_(value) {}

  Json(const char* text) : value_(std::string(text)) {}

  Json(std::string_view text) : value_(std::string(text)) {}

  Json(std::string text) : value_(std::move(text)) {}

  template <class A, class B>
  Json(const std::pair<A, B>& pair) : Json(std::initializer_list<Json>{pair.first, pair.second}) {}

  template <class T>
  Json(const std::vector<T>& values) : value_(Type::array) {
    for (const T& value : values) elements_.push_back(value);
  }

  Json(std::initializer_list<Json> elements);

  static Json array();
  static Json object();

  /// Reads a string. Throws Error if it is invalid or nested deeper than 64 levels.
  static Json parse(std::string_view text);

  /// Writes the value as text: on one line, or with `indent` spaces for each level. What is not UTF-8 becomes
  /// the replacement character U+FFFD.
  std::string dump(int indent = -1) const;
  /// Writes one line in which the keys of each object are in alphabetical order.
  std::string dump_sorted() const;

  bool is_object() const;

  /// Number of elements of an array or an object; 0 for all else.
  std::size_t size() const { return elements_.size(); }

  /// The keys of an object, in their order.
  const std::vector<std::string>& keys() const { return keys_; }

  bool contains(std::string_view key) const;

  /// Values of an array or an object.
  auto begin() const { return elements_.begin(); }

  auto end() const { return elements_.end(); }

  Json& back() { return elements_.back(); }

  /// Throws Error if there is no such element.
  const Json& at(std::string_view key) const;
  const Json& at(std::size_t index) const;
  /// The value of a key, which is added if it is missing. Null becomes an object first.
  Json& operator[](std::string_view key);

  /// The same for a literal. Without it, Clang would also consider the conversion to an index.
  Json& operator[](const char* key) { return (*this)[std::string_view(key)]; }

  /// Adds an element to an array. Null becomes an array first.
  void push_back(Json value);
  /// Takes over all keys of another object.
  void update(const Json& other);

  /// The value as a number, bool, std::string, or a std::vector or std::pair of such. Throws Error if it is
  /// something else. Numbers are converted as by static_cast, but it is an Error where that is undefined.
  template <class T>
  T get() const {
    if constexpr (std::is_same_v<T, bool>) {
      return boolean();
    } else if constexpr (std::is_arithmetic_v<T>) {
      if constexpr (std::is_integral_v<T>)
        check_real_fits(std::numeric_limits<T>::min(), std::numeric_limits<T>::max());
      return std::visit([](auto value) { return static_cast<T>(value); }, number());
    } else if constexpr (std::is_same_v<T, std::string>) {
      return text();
    } else if constexpr (requires { typename T::first_type; }) {
      return {at(std::size_t{0}).get<typename T::first_type>(),
              at(std::size_t{1}).get<typename T::second_type>()};
    } else {
      T values;
      for (const Json& element : elements()) values.push_back(element.get<typename T::value_type>());
      return values;
    }
  }

  /// The same where the type is plain: const int ranks = json.at("ranks").
  template <class T>

  requires(std::is_arithmetic_v<T> || std::is_same_v<T, std::string>) operator T() const { return get<T>(); }

  /// The value of a key, or `fallback` if it is missing.
  template <class T>
  T value(std::string_view key, const T& fallback) const {
    return contains(key) ? at(key).get<T>() : fallback;
  }

  std::string value(std::string_view key, const char* fallback) const {
    return value(key, std::string(fallback));
  }

 private:
  enum class Type { null, array, object };
  using Number = std::variant<std::int64_t, std::uint64_t, double>;

  template <class Library>
  Library to_library() const;

  bool boolean() const;
  Number number() const;
  void check_real_fits(std::int64_t min, std::uint64_t max) const;
  const std::string& text() const;
  const std::vector<Json>& elements() const;

  std::variant<Type, bool, std::int64_t, std::uint64_t, double, std::string> value_ = Type::null;
  std::vector<Json> elements_;     ///< values of an array or an object
  std::vector<std::string> keys_;  ///< names in an object, one for each element
};

}  // namespace tutti::base
