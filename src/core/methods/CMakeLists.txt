file(GLOB methods CONFIGURE_DEPENDS RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} *.cpp)
tutti_layer(methods SOURCES ${methods} policies/graph.cpp policies/policy.cpp policies/predict.cpp)
