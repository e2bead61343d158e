# Defines the backend of torch.distributed.
set(TUTTI_TORCH_SAYS "no, as TUTTI_TORCH is OFF" PARENT_SCOPE)
if(TUTTI_TORCH STREQUAL "OFF")
  return()
endif()
find_package(Libtorch QUIET)
find_package(Python COMPONENTS Interpreter Development.Module)
set(torch ${Libtorch_FOLDER})
set(problem "${Libtorch_PROBLEM}")
if(NOT problem AND NOT Python_Development.Module_FOUND)
  set(problem "the headers of ${Python_EXECUTABLE} are missing; install python3-dev")
elseif(NOT problem AND NOT EXISTS ${torch}/lib/libtorch_python.so)
  set(problem "${torch} is not for Python")
endif()
if(problem)
  if(TUTTI_TORCH STREQUAL "ON")
    message(FATAL_ERROR "tutti: TUTTI_TORCH is ON, but ${problem}")
  endif()
  set(TUTTI_TORCH_SAYS "no: ${problem}" PARENT_SCOPE)
  return()
endif()
file(STRINGS ${torch}/version.py version REGEX "^__version__")
string(REGEX REPLACE ".*'(.*)'" "\\1" version "${version}")
set(TUTTI_TORCH_SAYS "${version} of ${Python_EXECUTABLE}" PARENT_SCOPE)

# The package is complete in this folder, so that programs find it with PYTHONPATH.
set(package ${PROJECT_BINARY_DIR}/python/tutti_torch)
foreach(file __init__.py bypass.py callbacks.py compression.py gradients.py launch.py synchronization.py torchft.py views.py)
  configure_file(python/tutti_torch/${file} ${package}/${file} COPYONLY)
endforeach()
Python_add_library(tutti_torch MODULE WITH_SOABI backend.cpp call_queue.cpp checks.cpp collectives.cpp group.cpp
                   messages.cpp module.cpp synchronizer.cpp types.cpp work.cpp)
set_target_properties(tutti_torch PROPERTIES OUTPUT_NAME engine LIBRARY_OUTPUT_DIRECTORY ${package})
file(STRINGS ${torch}/include/torch/csrc/distributed/c10d/Types.hpp factor REGEX "^struct [A-Za-z]*PreMulSumSupplement ")
string(REGEX REPLACE "^struct ([A-Za-z]*) .*" "\\1" factor "${factor}")
target_compile_definitions(tutti_torch PRIVATE TUTTI_TORCH_FACTOR=${factor})
# Modules share Python types only if this text is equal. Older versions of PyTorch contain the one of their compiler.
file(STRINGS ${torch}/lib/libtorch_python.so internals REGEX "__pybind11_internals_v.*_cxxabi[0-9]+")
if(internals MATCHES "(_cxxabi[0-9]+)")
  target_compile_definitions(tutti_torch PRIVATE PYBIND11_BUILD_ABI="${CMAKE_MATCH_1}")
endif()
target_include_directories(tutti_torch SYSTEM PRIVATE ${torch}/include)
target_include_directories(tutti_torch PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
target_link_libraries(tutti_torch PRIVATE tutti tutti_warnings ${torch}/lib/libtorch_python.so ${torch}/lib/libtorch_cpu.so
                      ${torch}/lib/libtorch.so ${torch}/lib/libc10.so)
# All sources are one translation unit, because the templates of PyTorch take most of the time. With a precompiled header,
# each unit would still instantiate them.
set_target_properties(tutti_torch PROPERTIES UNITY_BUILD ON UNITY_BUILD_BATCH_SIZE 0)

# The target `wheel` packs everything into one file in dist/, with the libraries that not every Linux system has.
string(REGEX MATCH "^[0-9]+\\.[0-9]+" TUTTI_TORCH_MINOR ${version})
configure_file(pyproject.toml ${PROJECT_BINARY_DIR}/python/pyproject.toml @ONLY)
configure_file(${PROJECT_SOURCE_DIR}/LICENSE ${PROJECT_BINARY_DIR}/python/LICENSE COPYONLY)
set(tools ${PROJECT_BINARY_DIR}/wheel-tools)
add_custom_command(OUTPUT ${tools} COMMENT "Downloading the tools that build wheels"
                   COMMAND ${Python_EXECUTABLE} -m pip install -q --upgrade --target ${tools} auditwheel patchelf scikit-build-core)
set(run ${CMAKE_COMMAND} -E env --modify PYTHONPATH=set:${tools} --modify PATH=path_list_prepend:${tools}/bin ${Python_EXECUTABLE} -m)
add_custom_target(wheel DEPENDS ${tools} COMMENT "Building the wheel of tutti_torch"
  COMMAND ${CMAKE_COMMAND} -E rm -rf dist wheel
  COMMAND ${run} pip wheel -q --no-deps --no-build-isolation --wheel-dir wheel ./python
  COMMAND ${run} auditwheel repair --exclude=libtorch* --exclude=libc10* --wheel-dir dist wheel/*.whl
  WORKING_DIRECTORY ${PROJECT_BINARY_DIR})
add_dependencies(wheel tutti_torch)

if(TUTTI_DEVELOPER)
  # One run of pytest has several files, because importing PyTorch takes seconds.
  set(pytest ${Python_EXECUTABLE} -m pytest -q -p no:cacheprovider)
  set(tests ${CMAKE_CURRENT_SOURCE_DIR}/tests)
  add_test(NAME torch.backend COMMAND ${pytest} ${tests}/backend_test.py ${tests}/promises_test.py ${tests}/networks_test.py)
  add_test(NAME torch.guarantees COMMAND ${pytest} ${tests}/guarantees_test.py ${tests}/random_test.py)
  add_test(NAME torch.synchronize COMMAND ${pytest} ${tests}/synchronize_test.py ${tests}/frameworks_test.py)
  add_test(NAME torch.locks COMMAND ${pytest} ${tests}/locks_test.py)
  add_test(NAME torch.random.long COMMAND ${pytest} -s ${tests}/random_test.py)
  set_tests_properties(torch.backend torch.guarantees torch.synchronize torch.locks torch.random.long PROPERTIES TIMEOUT 400 LABELS torch
                       ENVIRONMENT "PYTHONPATH=${PROJECT_BINARY_DIR}/python;PYTHONDONTWRITEBYTECODE=1;OMP_NUM_THREADS=1")
  set_tests_properties(torch.backend torch.guarantees torch.synchronize torch.random.long PROPERTIES PROCESSORS 2)
  set_tests_properties(torch.synchronize PROPERTIES TIMEOUT 600)
  set_tests_properties(torch.random.long PROPERTIES TIMEOUT 1200 LABELS "torch;long")
  set_property(TEST torch.random.long APPEND PROPERTY ENVIRONMENT TUTTI_TEST_LONG=1)
  add_test(NAME torch.frameworks.long COMMAND ${pytest} ${tests}/against_gloo_test.py)
  set_tests_properties(torch.frameworks.long PROPERTIES TIMEOUT 1800 LABELS "torch;long" PROCESSORS 2
                       ENVIRONMENT "PYTHONPATH=${PROJECT_BINARY_DIR}/python;PYTHONDONTWRITEBYTECODE=1;OMP_NUM_THREADS=1")
  add_test(NAME torch.wheel.build COMMAND ${CMAKE_COMMAND} --build ${PROJECT_BINARY_DIR} --target wheel)
  add_test(NAME torch.wheel COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/tests/wheel_test.sh ${PROJECT_BINARY_DIR}/dist ${Python_EXECUTABLE})
  set_tests_properties(torch.wheel.build torch.wheel PROPERTIES TIMEOUT 240 LABELS torch PROCESSORS 2)
  set_tests_properties(torch.wheel.build PROPERTIES FIXTURES_SETUP wheel)
  set_tests_properties(torch.wheel PROPERTIES FIXTURES_REQUIRED wheel)
endif()
