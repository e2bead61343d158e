tutti_pytest(slurm slurm_test.py -s)
set_tests_properties(slurm PROPERTIES TIMEOUT 600 LABELS mpi SKIP_REGULAR_EXPRESSION "= [0-9]+ skipped"
                     ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};TUTTI_BUILD=${PROJECT_BINARY_DIR}")
tutti_long_tests(slurm)  # depends on when Slurm looks at time limits
