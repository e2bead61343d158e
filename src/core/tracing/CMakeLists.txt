tutti_layer(tracing SOURCES trace_file.cpp trace_writer.cpp tracing.cpp)
