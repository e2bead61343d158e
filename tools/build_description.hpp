#pragma once

namespace tutti::tools {

/// The build type, the compiler, and the git revision at the time when the build was configured.
const char* build_description();

}  // namespace tutti::tools
