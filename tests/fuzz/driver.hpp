#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

/// What the fuzz targets for protocols and text files have in common. Such a target defines examples() and
/// run(), and needs no stored corpus.
namespace tutti::fuzz {

/// One thing that the other end does, or one line of a file.
struct Step {
  std::uint8_t action = 0;
  std::string bytes = {};
};

/// An input of the fuzzer. It is stored with a separator before each step instead of a length, so that a
/// mutation may change the size of one step without damaging the following ones.
struct Input {
  std::uint8_t setting = 0;  ///< selects the side that is tested, and its options
  std::vector<Step> steps = {};

  /// Returns the bytes of all steps.
  std::string joined() const;
};

/// Returns valid inputs, which the fuzzer starts from. It is called once, before any thread exists.
std::vector<Input> examples();
/// Tests one input. An exception that escapes is a finding.
void run(const Input& input);

/// Reports a finding unless `holds`.
void check(bool holds, const char* expectation);

/// Returns values as they are in memory.
template <class... Values>
std::string bytes_of(const Values&... values) {
  std::string bytes;
  (bytes.append(reinterpret_cast<const char*>(&values), sizeof values), ...);
  return bytes;
}

/// The inverse of bytes_of(). Members for which there are no bytes keep their default values.
template <class Value>
Value value_from(std::string_view bytes) {
  Value value{};
  bytes.copy(reinterpret_cast<char*>(&value), sizeof value);
  return value;
}

/// Puts the length before some bytes, as Stream and the registry do.
inline std::string frame(const std::string& bytes) {
  return bytes_of(static_cast<std::uint32_t>(bytes.size())) + bytes;
}

}  // namespace tutti::fuzz
