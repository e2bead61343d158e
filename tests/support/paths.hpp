#pragma once

#include <string>

namespace tutti {

/// The absolute path of a file in the source folder, or in the build folder.
/// These are functions instead of macros, so that the objects of the tests are the same in every clone.
std::string source_path(const std::string& relative);
std::string build_path(const std::string& relative);

}  // namespace tutti
