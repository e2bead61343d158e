tutti_test(test_codecs PER_BUILD
  SOURCES codec_test.cpp philox_test.cpp block_test.cpp select_test.cpp sparse_test.cpp powersgd_test.cpp resolved_codec_test.cpp
  LAYERS codecs)
