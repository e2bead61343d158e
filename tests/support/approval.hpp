#pragma once

#include <filesystem>
#include <fstream>
#include <iterator>
#include <string>

#include "support/paths.hpp"

namespace tutti {

/// Compares text that a user sees with the committed file tests/approval/baseline/<name>. Returns an empty
/// text if they are equal, otherwise a message with the first different line.
/// If they differ, the new text is written to <name>.received in the build folder of the test. If it is
/// right, copy it over the baseline.
inline std::string approve(const std::string& name, const std::string& received) {
  const std::string path = source_path("tests/approval/baseline/" + name);
  std::ifstream file(path, std::ios::binary);
  const std::string approved((std::istreambuf_iterator<char>(file)), std::istreambuf_iterator<char>());
  if (approved == received) return {};
  std::ofstream(name + ".received", std::ios::binary) << received;
  std::size_t line = 1;
  std::size_t start = 0;
  for (std::size_t i = 0; i < std::min(approved.size(), received.size()) && approved[i] == received[i]; ++i) {
    if (approved[i] == '\n') {
      ++line;
      start = i + 1;
    }
  }
  const auto line_of = [&](const std::string& text) {
    return start >= text.size() ? std::string("(end)") : text.substr(start, text.find('\n', start) - start);
  };
  const std::string files = (std::filesystem::current_path() / (name + ".received")).string() + " " + path;
  return name + " line " + std::to_string(line) + "\n  approved: " + line_of(approved) +
         "\n  received: " + line_of(received) + "\n  all differences: diff " + files +
         "\n  if the new text is right: cp " + files + "\n";
}

}  // namespace tutti
