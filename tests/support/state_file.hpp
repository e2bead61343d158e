#pragma once

#include <fmt/format.h>
#include <zlib.h>

#include <cstdint>
#include <string>

/// Creates the file of a State with the right start, length and checksum. `header` is what follows the
/// checksum in the metadata.
inline std::string state_file(const std::string& header, const std::string& arrays) {
  const std::string start = R"({"__metadata__":{"tutti.crc32":")";
  std::string text = start + R"(00000000",)" + header;
  text.resize((text.size() + 7) / 8 * 8, ' ');
  const std::uint64_t length = text.size();
  text = std::string(reinterpret_cast<const char*>(&length), sizeof length) + text + arrays;
  const auto crc = crc32_z(0, reinterpret_cast<const unsigned char*>(text.data()), text.size());
  return text.replace(sizeof length + start.size(), 8, fmt::format("{:08x}", crc));
}
