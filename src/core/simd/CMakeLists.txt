tutti_layer(simd
  SOURCES simd.cpp loops/finite.cpp loops/floating.cpp loops/half.cpp loops/integer.cpp loops/stream.cpp
  LIBRARIES PkgConfig::hwy)
tutti_simd(tutti_simd simd.cpp processor.cpp)
if(TUTTI_SIMD_ONLY)
  # Every program that contains the loops must also contain the check of the processor, although nothing calls it.
  target_sources(tutti_simd PRIVATE processor.cpp)
  target_link_options(tutti_simd INTERFACE LINKER:--undefined=tutti_check_processor)
endif()
