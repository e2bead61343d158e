# These programs are built on request, as in `ninja -C build bench_codec`. The head of each file has its usage.
function(tutti_benchmark name)
  add_executable(${name} EXCLUDE_FROM_ALL ${name}.cpp)
  target_link_libraries(${name} PRIVATE ${ARGN} tutti_warnings)
endfunction()
tutti_benchmark(bench_codec tutti_codecs)
tutti_benchmark(bench_simd tutti_simd)
tutti_benchmark(bench_overlap tutti_reducer tutti_session)
tutti_benchmark(bench_exchange tutti_reducer tutti_session)
