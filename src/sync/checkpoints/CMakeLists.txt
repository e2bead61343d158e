tutti_layer(checkpoints SOURCES directory.cpp ranks.cpp)
