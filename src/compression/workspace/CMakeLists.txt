tutti_layer(workspace SOURCES workspace.cpp loops/elementwise.cpp loops/hash.cpp LIBRARIES PkgConfig::hwy)
tutti_simd(tutti_workspace)
