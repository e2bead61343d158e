// Only this small file depends on the git revision, so that a new commit leaves all other objects valid.
#include "tools/build_description.hpp"

namespace tutti::tools {

const char* build_description() {
  return TUTTI_BUILD_DESCRIPTION;
}

}  // namespace tutti::tools
