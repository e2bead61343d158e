tutti_pytest(layers layers_test.py)
set_tests_properties(layers PROPERTIES TIMEOUT 60 LABELS unit)
