tutti_descriptors(codecs HEADER codecs/codec.hpp TYPE CodecDescriptor FUNCTION codec_table)
tutti_layer(codecs SOURCES ${codecs} loops/block.cpp loops/lowrank.cpp loops/scalar_blocks.cpp loops/select.cpp
            sparse/select.cpp sparse/two_bits.cpp sparse/wire.cpp
            LIBRARIES PkgConfig::hwy)
tutti_simd(tutti_codecs)
