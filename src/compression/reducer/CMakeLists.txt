tutti_layer(reducer SOURCES
  buckets.cpp cost.cpp device_states.cpp gradient_buffer.cpp layout.cpp participation.cpp reducer.cpp shards.cpp sparse.cpp states.cpp)
