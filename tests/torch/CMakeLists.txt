# fake_device.py looks for this library beside the package tutti_torch.
find_package(Libtorch REQUIRED)
add_library(tutti_fake_device MODULE fake_device.cpp)
set_target_properties(tutti_fake_device PROPERTIES LIBRARY_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR}/python)
target_link_libraries(tutti_fake_device PRIVATE tutti_warnings Libtorch::Libtorch)
target_compile_options(tutti_fake_device PRIVATE -O0)  # compiles faster

# Importing PyTorch takes seconds, so an entry has several files. The last one has all that the others leave.
set(ignored "")
function(tutti_torch_entry name)
  list(TRANSFORM ARGN REPLACE ".+" "${CMAKE_CURRENT_SOURCE_DIR}/\\0_test.py" OUTPUT_VARIABLE files)
  tutti_pytest(torch.${name} ${torch_python} ${files})
  list(TRANSFORM files PREPEND --ignore=)
  set(ignored ${ignored} ${files} PARENT_SCOPE)
endfunction()
tutti_torch_entry(backend backend)
tutti_torch_entry(guarantees backend_guarantees training_guarantees device reconfigure)
tutti_torch_entry(synchronize synchronize membership sites)
tutti_torch_entry(frameworks frameworks spot)
tutti_torch_entry(replicas parallelism checkpoint checks settings backward)
tutti_torch_entry(cuda cuda random_loops)
tutti_pytest(torch.others ${torch_python} ${CMAKE_CURRENT_SOURCE_DIR} ${ignored})
set_tests_properties(torch.backend PROPERTIES COST 100)
set_tests_properties(torch.guarantees torch.synchronize torch.frameworks torch.replicas torch.cuda torch.others
  PROPERTIES COST 200)  # they take longest, so they start first
