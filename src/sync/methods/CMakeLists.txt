tutti_descriptors(methods HEADER methods/policies/policy.hpp TYPE Method FUNCTION all_methods)
tutti_layer(methods SOURCES ${methods} policies/graph.cpp policies/memory.cpp policies/pace.cpp policies/plan.cpp policies/policy.cpp policies/predict.cpp
                            policies/bandwidth_check.cpp policies/replanner.cpp policies/resolved_method.cpp)
