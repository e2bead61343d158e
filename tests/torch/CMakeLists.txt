# fake_device.py looks for this library beside the package tutti_torch.
find_package(Libtorch REQUIRED)
add_library(tutti_fake_device MODULE fake_device.cpp)
set_target_properties(tutti_fake_device PROPERTIES LIBRARY_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR}/python)
target_link_libraries(tutti_fake_device PRIVATE tutti_warnings Libtorch::Libtorch)
target_compile_options(tutti_fake_device PRIVATE -O0)  # compiles faster
