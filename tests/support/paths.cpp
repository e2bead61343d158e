#include "support/paths.hpp"

namespace tutti {

std::string source_path(const std::string& relative) {
  return TUTTI_SOURCE_DIR "/" + relative;
}

std::string build_path(const std::string& relative) {
  return TUTTI_BINARY_DIR "/" + relative;
}

}  // namespace tutti
