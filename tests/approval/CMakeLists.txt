tutti_test(approval PER_BUILD SOURCES approval_test.cpp LAYERS train)
add_dependencies(approval tutti_program)
set_property(TEST approval APPEND PROPERTY ENVIRONMENT TUTTI_TUNING_FILE=off XDG_CONFIG_HOME=${PROJECT_BINARY_DIR}/tests/config)
