tutti_pytest(layers layers_test.py)
set_tests_properties(layers PROPERTIES TIMEOUT 60 LABELS unit)
tutti_pytest(lint lint_test.py)
set_tests_properties(lint PROPERTIES TIMEOUT 120)

# .ci/run checks only the changed sources in these two ways.
foreach(check compile clang-tidy)
  add_test(NAME lint.${check} COMMAND ${PROJECT_SOURCE_DIR}/scripts/lint --all --only ${check})
  set_tests_properties(lint.${check} PROPERTIES TIMEOUT 7200 LABELS long RUN_SERIAL TRUE)
endforeach()
tutti_pytest(locks locks_test.py)
set_tests_properties(locks PROPERTIES TIMEOUT 240)
