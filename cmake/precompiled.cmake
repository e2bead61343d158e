# Defines one precompiled header for nearly all files: fmt, and the headers of the standard library that most files include.
# Each file still includes what it uses. scripts/lint finds missing includes.
set(TUTTI_PRECOMPILED <algorithm> <array> <atomic> <bit> <chrono> <cmath> <condition_variable> <cstddef> <cstdint> <cstring> <exception>
    <filesystem> <fstream> <functional> <limits> <map> <memory> <mutex> <numeric> <optional> <span> <string> <string_view> <thread>
    <utility> <vector> <fmt/format.h> <fmt/ranges.h>)

# tutti_precompiled(target) makes the target use the precompiled header. The first target
# compiles it and the others reuse it.
# All of them need the same compiler options; only definitions may differ.
function(tutti_precompiled target)
  if(TARGET tutti_base AND NOT target STREQUAL "tutti_base")
    target_precompile_headers(${target} REUSE_FROM tutti_base)
  else()
    target_precompile_headers(${target} PRIVATE ${TUTTI_PRECOMPILED})
  endif()
endfunction()
