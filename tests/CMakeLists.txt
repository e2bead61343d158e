set(units core/base core/simd core/schedule core/transport core/collectives core/conformance core/session
          compression/codecs compression/compressed_allreduce compression/reducer sync/checkpoints sync/membership sync/methods sync/synchronizer
          papers papers/registry)
set(folders "")  # those with programs in C++
set(python_folders source long c_api unit/core/simd)
if(TUTTI_PARTS STREQUAL "all")
  list(APPEND units bits cuda tools tools/bench tools/bench/prediction
                    tools/trainer/model tools/trainer/parallel tools/trainer/data tools/trainer/feed tools/trainer/train)
  list(APPEND folders gpu/fakes gpu/simt gpu guarantees programs approval stored)
  list(APPEND python_folders programs hosts gpu docs consumer package stored)
  if(TUTTI_HAVE_CUDA)
    list(APPEND folders gpu/ptx)
    list(APPEND python_folders gpu/ptx)
  endif()
  add_subdirectory(fuzz EXCLUDE_FROM_ALL)
endif()
if(TUTTI_MPI_FLAVOUR)
  list(APPEND units core/mpi)
  list(APPEND python_folders unit/core/mpi)
  # The tests compile these programs for each MPI library. This target only tells clang-tidy where mpi.h is.
  add_library(tutti_mpi_programs OBJECT EXCLUDE_FROM_ALL c_api/from_mpi.c c_api/promises.c c_api/unchanged.c)
  set_target_properties(tutti_mpi_programs PROPERTIES UNITY_BUILD OFF)
  target_include_directories(tutti_mpi_programs SYSTEM PRIVATE ${MPI_CXX_INCLUDE_DIRS})
  target_include_directories(tutti_mpi_programs PRIVATE ${PROJECT_SOURCE_DIR}/include)
endif()
list(TRANSFORM units PREPEND unit/)
foreach(folder support ${units} ${folders})
  add_subdirectory(${folder})
endforeach()

# Each file of pytest is an entry of ctest: programs/elastic_test.py is programs.elastic.
foreach(folder IN LISTS python_folders)
  tutti_pytest_folder(${folder})
endforeach()
set(torch_python "")
if(TARGET tutti_torch)
  get_directory_property(torch_python DIRECTORY ${PROJECT_SOURCE_DIR}/bridges/torch DEFINITION Python_EXECUTABLE)
  add_subdirectory(torch)
endif()

# The quick tests are most programs of Catch2, and these.
tutti_set_tests(LABELS quick source.layers c_api.calls c_api.misuse programs.ranks programs.bad_input programs.predict)
tutti_set_tests(LABELS quick-per-build c_api.abi programs.commands)
tutti_set_tests(LABELS "unit;quick" gpu.emulator)
add_dependencies(quick_tests tutti_c)
if(TARGET tutti_program)
  add_dependencies(quick_tests tutti_program inject_fault tutti_fake_program gpu_selftest_with_fake_devices)
endif()
# The sanitizers run the programs of Catch2, and these.
tutti_set_tests(LABELS unit gpu.selftests unit.core.simd.processor)

# A fresh build has no timings. The slowest tests must start first, or they would run alone at the end.
tutti_set_tests(COST 100 hosts.networks docs.docs programs.elastic programs.faults
                programs.commands programs.mpi_failures consumer.installed gpu.ptx.ptx source.arm)
# The ranks of this one compete for the cores, which takes far longer if other tests have one of them.
tutti_set_tests(RUN_SERIAL TRUE unit.core.mpi.suites)
# This one counts bytes, which depend on the speed of the link that a job measures when it starts.
tutti_set_tests(RUN_SERIAL TRUE hosts.mpi)
# This one looks for files that a job has left in /dev/shm.
tutti_set_tests(RUN_SERIAL TRUE programs.killed)

# What tests/support/programs.py knows about the build.
file(GENERATE OUTPUT config.json CONTENT "{
  \"version\": \"${PROJECT_VERSION}\",
  \"python\": \"${TUTTI_PYTHON}\",
  \"torch_python\": \"${torch_python}\",
  \"cc\": \"${CMAKE_C_COMPILER}\",
  \"cxx\": \"${CMAKE_CXX_COMPILER}\",
  \"eigen\": \"$<TARGET_PROPERTY:Eigen3::Eigen,INTERFACE_INCLUDE_DIRECTORIES>\",
  \"mpi\": \"${TUTTI_MPI_FLAVOUR}\",
  \"mpiexec\": \"${MPIEXEC_EXECUTABLE}\",
  \"mpich_mpiexec\": \"$<$<TARGET_EXISTS:mpich_conformance>:${TUTTI_MPICH_MPIEXEC}>\",
  \"simd_only\": \"${TUTTI_SIMD_ONLY}\",
  \"ptx\": \"$<JOIN:${TUTTI_PTX_TARGETS}, >\",
  \"has_program\": $<TARGET_EXISTS:tutti_program>,
  \"has_libtorch\": $<TARGET_EXISTS:digits>,
  \"has_nccl\": ${TUTTI_HAVE_NCCL},
  \"has_tls\": ${TUTTI_HAVE_OPENSSL},
  \"slowdown\": ${TUTTI_TEST_SLOWDOWN}
}
")
