file(GLOB codecs CONFIGURE_DEPENDS RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} *.cpp)
tutti_layer(codecs SOURCES ${codecs} loops/block.cpp loops/lowrank.cpp loops/select.cpp sparse/select.cpp sparse/two_bits.cpp sparse/wire.cpp
            LIBRARIES PkgConfig::hwy)
tutti_simd(tutti_codecs)
