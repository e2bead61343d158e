# The programs of a user, which write and resume the items of library_items.py. They use only the shared libraries.
add_executable(stored_cpp_program cpp_program.cpp)
target_link_libraries(stored_cpp_program PRIVATE tutti tutti_warnings)
target_compile_options(stored_cpp_program PRIVATE -O0)  # compiles faster

add_executable(stored_c_program c_program.c)
target_link_libraries(stored_c_program PRIVATE tutti_c)
target_compile_options(stored_c_program PRIVATE -Wall -Wextra -Wconversion -ffp-contract=off)
