tutti_layer(base SOURCES create_once.cpp error.cpp file.cpp fork.cpp host.cpp json.cpp launcher.cpp log.cpp named_options.cpp option_parser.cpp options.cpp
                         process.cpp random.cpp resolved_spec.cpp settings.cpp shared_library.cpp spelling.cpp state.cpp stored_format.cpp trace.cpp
                         transfer_report.cpp types.cpp variables.cpp wait.cpp
            LIBRARIES nlohmann_json::nlohmann_json tutti::xxhash ${CMAKE_DL_LIBS})
