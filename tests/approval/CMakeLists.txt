tutti_test(approval SOURCES approval_test.cpp LAYERS train)
add_dependencies(approval tutti_program)
set_tests_properties(approval PROPERTIES ENVIRONMENT TUTTI_TUNING_FILE=off)
