tutti_layer(synchronizer SOURCES advice.cpp background.cpp buffer_exchange.cpp catalog.cpp catch_up.cpp change_exchange.cpp checks.cpp driver.cpp elastic.cpp fragment_sum.cpp lockstep.cpp
                                 lockstep_gradients.cpp lockstep_parameters.cpp moment_exchange.cpp planning.cpp quorum.cpp
                                 registry.cpp replay.cpp replica_check.cpp site.cpp state_transfer.cpp stepper.cpp synchronizer.cpp tensors.cpp
                                 rounds/neighbor_exchange.cpp rounds/quorum_rounds.cpp rounds/round_members.cpp weights.cpp)
