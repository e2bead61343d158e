tutti_layer(data SOURCES augment.cpp characters.cpp columns.cpp csv.cpp dataset.cpp digits.cpp format.cpp header.cpp idx.cpp libsvm.cpp order.cpp samples.cpp table.cpp text.cpp words.cpp
            LIBRARIES ZLIB::ZLIB Iconv::Iconv)
set_source_files_properties(digits.cpp PROPERTIES
  COMPILE_DEFINITIONS "TUTTI_DIGITS_FILE=\"${PROJECT_SOURCE_DIR}/tools/data/digits.csv.gz\""
  OBJECT_DEPENDS ${PROJECT_SOURCE_DIR}/tools/data/digits.csv.gz)
