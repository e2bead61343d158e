# All targets of the project link this target privately. It is never exported.
add_library(tutti_warnings INTERFACE)
target_compile_options(tutti_warnings INTERFACE
  -Wall -Wextra -Wpedantic -Wshadow -Wconversion -Wnon-virtual-dtor -Woverloaded-virtual -Wold-style-cast
  -Wcast-align -Wformat=2 -Wimplicit-fallthrough -Wno-missing-field-initializers)
# GCC prints false warnings about moves of std::optional and std::variant, and about copies into containers.
target_compile_options(tutti_warnings INTERFACE "$<$<CXX_COMPILER_ID:GNU>:-Wno-maybe-uninitialized;-Wno-stringop-overflow>")
# Clang's versions of -Wshadow and -Wconversion also reject harmless code that GCC accepts.
target_compile_options(tutti_warnings INTERFACE "$<$<CXX_COMPILER_ID:Clang>:-Wno-shadow;-Wno-sign-conversion>")
if(CMAKE_UNITY_BUILD)
  # GCC takes a source that a generated one includes for a header, and then rejects its anonymous namespace.
  target_compile_options(tutti_warnings INTERFACE $<$<CXX_COMPILER_ID:GNU>:-Wno-subobject-linkage>)
endif()
if(CMAKE_SYSTEM_PROCESSOR STREQUAL "aarch64")
  # These notes concern only code that is linked with objects of GCC 9 or older.
  target_compile_options(tutti_warnings INTERFACE $<$<CXX_COMPILER_ID:GNU>:-Wno-psabi>)
endif()
# Contraction would round a*b+c once in some loops and twice in others, so that equal sums would differ in bits.
target_compile_options(tutti_warnings INTERFACE -ffp-contract=off)

# With little optimization, GCC prints this by mistake about the standard library.
set(TUTTI_FALSE_WARNINGS -Wno-array-bounds)
