tutti_layer(bench SOURCES explain.cpp limit.cpp measure.cpp pattern.cpp report.cpp sites.cpp sweep.cpp synthetic_model.cpp tune.cpp)
