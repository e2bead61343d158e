file(GLOB algorithms CONFIGURE_DEPENDS RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} algorithms/*.cpp)
tutti_layer(schedule SOURCES schedule.cpp check.cpp cost.cpp simulator.cpp verify.cpp explain.cpp ${algorithms})
# Every algorithm defines the same functions in an anonymous namespace.
set_source_files_properties(${algorithms} PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
