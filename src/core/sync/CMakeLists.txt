file(GLOB methods CONFIGURE_DEPENDS RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} methods/*.cpp)
tutti_layer(sync SOURCES graph.cpp predict.cpp policy.cpp ${methods})
