tutti_layer(reducer SOURCES
  buckets.cpp cost.cpp device_states.cpp gradient_buffer.cpp layout.cpp old_results.cpp participation.cpp reducer.cpp
  save_and_restore.cpp saved_format.cpp shards.cpp sparse.cpp states.cpp)
