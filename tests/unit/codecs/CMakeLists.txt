tutti_test(test_codecs
  SOURCES codec_test.cpp philox_test.cpp block_test.cpp select_test.cpp sparse_test.cpp powersgd_test.cpp
  LAYERS codecs TIMEOUT 300)
set_target_properties(test_codecs PROPERTIES UNITY_BUILD OFF)  # its files define helper functions with the same names

# This benchmark is started by hand: bench_codec [MiB of fp32] [codec…]
add_executable(bench_codec EXCLUDE_FROM_ALL bench_codec.cpp)
target_link_libraries(bench_codec PRIVATE tutti_codecs tutti_warnings)
