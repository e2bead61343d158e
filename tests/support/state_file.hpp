#pragma once

#include <fmt/format.h>
#define XXH_INLINE_ALL
#include <xxhash.h>

#include <cstdint>
#include <string>

/// Creates the file of a State with the right start, length and checksum. `header` is what follows the
/// checksum in the metadata.
inline std::string state_file(const std::string& header, const std::string& arrays) {
  const std::string start = R"({"__metadata__":{"tutti.xxh3":")";
  std::string text = start + R"(0000000000000000",)" + header;
  text.resize((text.size() + 7) / 8 * 8, ' ');
  const std::uint64_t length = text.size();
  text = std::string(reinterpret_cast<const char*>(&length), sizeof length) + text + arrays;
  return text.replace(sizeof length + start.size(), 16,
                      fmt::format("{:016x}", XXH3_64bits(text.data(), text.size())));
}
