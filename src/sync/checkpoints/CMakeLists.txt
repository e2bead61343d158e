tutti_layer(checkpoints SOURCES directory.cpp label.cpp lock.cpp newest.cpp pointer.cpp ranks.cpp rescue.cpp store.cpp)
