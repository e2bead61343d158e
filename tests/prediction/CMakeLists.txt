tutti_test(test_prediction SOURCES prediction_test.cpp LAYERS prediction LIBRARIES tutti_test_support LONG)

tutti_pytest(prediction program_test.py -k "not test_long")
tutti_pytest(prediction.long program_test.py -k test_long -s)
set_tests_properties(prediction prediction.long PROPERTIES ENVIRONMENT TESTED_PROGRAM=$<TARGET_FILE:tutti_program>)
set_tests_properties(prediction PROPERTIES TIMEOUT 120)
set_tests_properties(prediction.long PROPERTIES TIMEOUT 1800 LABELS long RUN_SERIAL TRUE)
