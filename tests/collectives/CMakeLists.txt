tutti_pytest(locks locks_test.py)
set_tests_properties(locks PROPERTIES TIMEOUT 240)
