tutti_test(tools_progress SOURCES progress_test.cpp ${PROJECT_SOURCE_DIR}/tools/progress.cpp LAYERS base)
target_include_directories(tools_progress PRIVATE ${PROJECT_SOURCE_DIR})
tutti_test(tools_registry SOURCES registry_test.cpp LAYERS registry)
add_dependencies(tools_registry tutti_program)
