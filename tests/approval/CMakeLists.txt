tutti_test(approval SOURCES approval_test.cpp LAYERS train)
target_compile_definitions(approval PRIVATE TUTTI_PROGRAM="$<TARGET_FILE:tutti_program>")
add_dependencies(approval tutti_program)
set_tests_properties(approval PROPERTIES ENVIRONMENT TUTTI_TUNING_FILE=off)
