tutti_layer(membership SOURCES etcd_store.cpp folder_store.cpp membership.cpp presence.cpp roll_call.cpp)
