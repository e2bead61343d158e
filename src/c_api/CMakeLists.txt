tutti_layer(c_api SOURCES collectives.cpp groups.cpp guard.cpp handles.cpp saved_state.cpp training.cpp LIBRARIES ZLIB::ZLIB)
