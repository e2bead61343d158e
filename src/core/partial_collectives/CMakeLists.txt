tutti_layer(partial_collectives SOURCES neighbor_exchange.cpp owner_groups.cpp quorum_rounds.cpp round_members.cpp)
