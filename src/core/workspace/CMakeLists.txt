tutti_layer(workspace SOURCES workspace.cpp)
