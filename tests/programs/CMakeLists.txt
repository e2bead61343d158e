# These tests run the program under mpirun. Output and errors must be printed once, not by every rank.
function(tutti_program_test name ranks status)
  cmake_parse_arguments(arg "" "PROGRAM" "EXPECT;RUN;VARIABLES" ${ARGN})
  if(NOT arg_PROGRAM)
    set(arg_PROGRAM tutti_program)
  endif()
  tutti_mpi_command(launch ${ranks} 60)
  set(folder ${CMAKE_CURRENT_BINARY_DIR}/${name}.p${ranks})  # tests run at the same time
  file(MAKE_DIRECTORY ${folder})
  add_test(NAME tutti.${name}.p${ranks} WORKING_DIRECTORY ${folder} COMMAND ${PROJECT_SOURCE_DIR}/tests/support/expect.sh ${status} ${arg_EXPECT} --
           ${launch} $<TARGET_FILE:${arg_PROGRAM}> ${arg_RUN})
  set_tests_properties(tutti.${name}.p${ranks} PROPERTIES TIMEOUT 90 LABELS mpi
                       ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};TUTTI_LOG_LEVEL=error;${arg_VARIABLES}")
endfunction()
foreach(ranks 1 3)
  tutti_program_test(info ${ranks} zero RUN info EXPECT "1^version +tutti ${PROJECT_VERSION}$" "1^ranks +${ranks}$" "1^SIMD +[A-Z]"
                     "1^layout +[^ ]+: rank" "1^paths +(shared memory between|none needed)" "1^variables set +.*TUTTI_LOG_LEVEL=error")
endforeach()
tutti_program_test(info_json 3 zero RUN info --json EXPECT "1^  \"ranks\": 3," "1^      \"rank\": 2," "1\"TUTTI_LOG_LEVEL\": \"error\"")
tutti_program_test(version 3 zero RUN --version EXPECT "1^tutti ${PROJECT_VERSION}$")
tutti_program_test(help 1 zero RUN help train EXPECT "1^Usage: tutti train")
tutti_program_test(error_on_one_rank 1 nonzero RUN info : -n 1 $<TARGET_FILE:tutti_program> info --foo
                   EXPECT "1^tutti: error on rank 1 .*unknown option --foo")
tutti_program_test(unknown_option 3 nonzero RUN info --jason EXPECT "1--jason")

foreach(ranks 1 2 5)
  tutti_program_test(bench ${ranks} zero RUN bench -e 64K -f 16 -n 3 --compare mpi EXPECT "1^# Out of bounds values : 0 OK$"
                     "1^ +1024 +256 +f32 +sum +0 " "1^# MPI's time / ours ")
endforeach()
tutti_program_test(bench_symmetric 3 zero RUN bench --collective reduce_scatter -b 4K -e 256K -n 3 -d bf16 -o average --buffer symmetric --format json
                   EXPECT "1^  \"wrong\": 0,")
tutti_program_test(bench_limit 2 zero RUN bench -b 4K -e 64K -n 3 --buffer symmetric --limit --format json EXPECT "1^  \"wrong\": 0," "\"limit_us\"")
tutti_program_test(bench_no_limit 2 nonzero RUN bench --collective reduce --limit EXPECT "1--limit in shared memory supports only allreduce")
tutti_program_test(bench_limit_without_shm 2 nonzero VARIABLES TUTTI_SHM=off RUN bench --limit EXPECT "1--limit needs shared memory or several nodes")
foreach(collective allreduce broadcast reduce_scatter alltoall)
  tutti_program_test(explain_${collective} 2 zero RUN explain --bytes 64K --collective ${collective}
                     EXPECT "1^selected +shm: all ranks share memory$" "1^this call +predicted")
  tutti_program_test(explain_link_${collective} 3 zero VARIABLES TUTTI_EMULATE_LINK=1gbit RUN explain --bytes 64K --collective ${collective}
                     EXPECT "1^selected +[a-z_:=0-9]+: the fastest by the cost model" "1^schedule +[a-z]" "1^limit +[0-9.]+ .s, [0-9.]+ times that: network")
endforeach()
tutti_program_test(bench_half 2 nonzero RUN bench -d f16 --compare mpi EXPECT "1MPI has no data type for f16")
tutti_program_test(bench_size 2 nonzero RUN bench -b 8 -e 4 EXPECT "1--minbytes 8 must be at least 1 and at most --maxbytes 4")

foreach(ranks 2 5)
  tutti_program_test(bench_link ${ranks} zero RUN bench -b 4 -e 64K -f 16 -n 2 --emulate-link 1gbit,200us --format json
                     EXPECT "1^  \"wrong\": 0," "1^  \"emulated_link\": \"1gbit,200us\"")
endforeach()
tutti_program_test(bench_link_limit 2 zero RUN bench --collective broadcast -b 125K -e 125K -n 2 --emulate-link 1gbit --limit --format csv
                   EXPECT "1,,1024.000,0,$")
tutti_program_test(bench_no_link_rate 2 nonzero RUN bench --limit --link-rate slow EXPECT "1--link-rate='slow': expected a rate")
tutti_program_test(bench_bad_link 2 nonzero RUN bench --emulate-link fast EXPECT "1--emulate-link='fast': expected a rate")
tutti_program_test(bench_link_mpi 2 nonzero RUN bench --emulate-link 1gbit --compare mpi EXPECT "1cannot be used with --emulate-link")
tutti_program_test(bench_link_variable_mpi 2 nonzero VARIABLES TUTTI_EMULATE_LINK=1gbit RUN bench --compare mpi
                   EXPECT "1cannot be used with .*TUTTI_EMULATE_LINK" "!^# tutti bench")

tutti_mpi_pytest(tutti.killed.p4 killed_test.py 200)
tutti_mpi_pytest(tutti.tune.p3 tune_test.py 120)
set_tests_properties(tutti.killed.p4 tutti.tune.p3 PROPERTIES RUN_SERIAL TRUE)

tutti_pytest(scripts.launch launch_test.py)
set_tests_properties(scripts.launch PROPERTIES TIMEOUT 30 LABELS unit)
tutti_mpi_pytest(run_mpi run_mpi_test.py 180 -k "not test_long")
tutti_mpi_pytest(run_mpi.long run_mpi_test.py 180 -k test_long)
# The script must find the options of the launcher by itself, so these run without TUTTI_MPI_ENVIRONMENT.
set_tests_properties(run_mpi run_mpi.long PROPERTIES ENVIRONMENT TUTTI_BUILD=${PROJECT_BINARY_DIR})
tutti_long_tests(run_mpi.long)
tutti_mpi_pytest(narx narx_test.py 90)
if(TARGET digits)  # needs PyTorch
  execute_process(COMMAND gzip -dc ${PROJECT_SOURCE_DIR}/tools/data/digits.csv.gz OUTPUT_FILE ${CMAKE_CURRENT_BINARY_DIR}/digits.csv
                  COMMAND_ERROR_IS_FATAL ANY)
  foreach(ranks 1 2 3)
    tutti_program_test(libtorch ${ranks} zero PROGRAM digits RUN ${CMAKE_CURRENT_BINARY_DIR}/digits.csv
                       EXPECT "1^${ranks} ranks: test accuracy (9[0-9]|100)\\.[0-9] %, equal parameters on all ranks$")
  endforeach()
endif()

# These tests use the program without devices, and with simulated ones.
tutti_program_test(bench_no_device 2 2 RUN bench -e 64 --device cuda EXPECT "1^tutti: error: --device cuda: rank 0 .* has no device: ")
foreach(ranks 1 2 3 4 8)
  tutti_program_test(bench_device ${ranks} zero PROGRAM tutti_fake_program RUN bench -e 64K -f 16 -n 2 --device cuda
                     EXPECT "1^# tutti bench: allreduce on ${ranks} ranks, fake device 0 buffers" "1^# Out of bounds values : 0 OK$")
endforeach()
foreach(collective reduce_scatter allgather broadcast reduce alltoall)
  tutti_program_test(bench_device_${collective} 3 zero PROGRAM tutti_fake_program RUN bench --collective ${collective} -b 4K -e 256K -f 64 -n 2
                     -d bf16 -o average --device cuda --format json EXPECT "1^  \"wrong\": 0,")
endforeach()
tutti_program_test(bench_device_shared 4 zero PROGRAM tutti_fake_program VARIABLES TUTTI_TEST_DEVICES=shared RUN bench -b 4 -e 4M -f 1024 -n 2
                   --device cuda EXPECT "1^# Out of bounds values : 0 OK$")
tutti_program_test(bench_device_nccl_order 3 zero PROGRAM tutti_fake_program RUN bench -b 64K -e 64K -n 2 --device cuda --order any
                   EXPECT "1^# Out of bounds values : 0 OK$")
tutti_program_test(bench_device_compare 2 zero PROGRAM tutti_fake_program RUN bench -b 64K -e 64K -n 2 --device cuda --compare mpi
                   EXPECT "1^# MPI's time / ours ")
tutti_program_test(train_no_device 2 2 RUN train --steps 5 --output-dir device-run --overwrite --device cuda EXPECT "1^tutti: error: --device cuda: rank 0 .* has no device: ")
foreach(ranks 1 2 3 4 8)
  tutti_program_test(train_device ${ranks} zero PROGRAM tutti_fake_program RUN train --steps 40 --output-dir device-run --overwrite --device cuda
                     EXPECT "bit-identical on ${ranks} rank")
endforeach()
foreach(ranks 1 2 3 4)
  tutti_program_test(train_device_residual ${ranks} zero PROGRAM tutti_fake_program RUN train --model residual:16x3 --lr 0.03 --steps 40 --output-dir device-run --overwrite
                     --device cuda EXPECT "bit-identical on ${ranks} rank")
endforeach()
tutti_program_test(train_device_codec 3 zero PROGRAM tutti_fake_program RUN train --steps 40 --output-dir device-run --overwrite --device cuda --codec int8
                   EXPECT "bit-identical on 3 rank")
foreach(codec int4 topk)
  tutti_program_test(train_device_shared_${codec} 4 zero PROGRAM tutti_fake_program VARIABLES TUTTI_TEST_DEVICES=shared
                     RUN train --steps 10 --output-dir device-run --overwrite --device cuda --codec ${codec} EXPECT "bit-identical on 4 ranks")
endforeach()
tutti_program_test(train_device_no_codec 2 nonzero PROGRAM tutti_fake_program RUN train --steps 40 --output-dir device-run --overwrite --device cuda --codec redsync
                   EXPECT "1those that have kernels: fp16, bf16, int8, int4")
tutti_program_test(train_device_shared 3 zero PROGRAM tutti_fake_program VARIABLES TUTTI_TEST_DEVICES=shared RUN train --steps 40 --output-dir device-run --overwrite
                   --device cuda EXPECT "bit-identical on 3 ranks")
tutti_long_tests(tutti.bench_device.p1 tutti.bench_device.p2 tutti.bench_device.p4 tutti.bench_device.p8 tutti.train_device.p1
                 tutti.train_device.p2 tutti.train_device.p4 tutti.train_device.p8 tutti.train_device_residual.p1
                 tutti.train_device_residual.p2 tutti.train_device_residual.p4)

tutti_pytest(tools.bench bench_test.py -q)
tutti_pytest(tools.terminal terminal_test.py -q)
tutti_pytest(tools.bench.long bench_test.py -q)
tutti_pytest(tools.terminal.long terminal_test.py -q)
set_tests_properties(tools.bench tools.terminal PROPERTIES TIMEOUT 120 LABELS mpi ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};TUTTI_BUILD=${PROJECT_BINARY_DIR}")
set_tests_properties(tools.bench.long tools.terminal.long PROPERTIES TIMEOUT 300 LABELS "mpi;long"
                     ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};TUTTI_BUILD=${PROJECT_BINARY_DIR};TUTTI_TEST_LONG=1")

tutti_pytest(feed feed_test.py -q)
set_tests_properties(feed PROPERTIES TIMEOUT 120 LABELS mpi ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};TUTTI_BUILD=${PROJECT_BINARY_DIR}")
add_test(NAME predict COMMAND ${TUTTI_PYTHON} ${CMAKE_CURRENT_SOURCE_DIR}/predict_test.py $<TARGET_FILE:tutti_program>)
set_tests_properties(predict PROPERTIES TIMEOUT 120 ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT}")
tutti_mpi_pytest(tables tables_test.py 120 -k "not sklearn")
tutti_mpi_pytest(tables.sklearn tables_test.py 600 -s -k sklearn)
set_tests_properties(tables.sklearn PROPERTIES LABELS long)
tutti_pytest(tutti.ranks ranks_test.py -q)
set_tests_properties(tutti.ranks PROPERTIES TIMEOUT 120 ENVIRONMENT TUTTI_BUILD=${PROJECT_BINARY_DIR})

tutti_mpi_pytest(bad_input.p1 bad_input_test.py 240 -k one_process)
tutti_mpi_pytest(bad_input.p3 bad_input_test.py 240 -k three_ranks)
tutti_long_tests(bad_input.p3)  # the launcher of Open MPI waits two seconds after each failure
tutti_mpi_pytest(stop_signal stop_signal_test.py 120 -k "not test_long")
tutti_mpi_pytest(restarts stop_signal_test.py 120 -k test_long)
set_tests_properties(stop_signal restarts PROPERTIES RUN_SERIAL TRUE)
tutti_long_tests(restarts)  # test_train_methods does the same with ranks in one process
tutti_mpi_pytest(output output_test.py 120)
tutti_pytest(failures failures_test.py -q)
set_tests_properties(failures PROPERTIES TIMEOUT 300 LABELS mpi ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};TUTTI_BUILD=${PROJECT_BINARY_DIR}")
tutti_pytest(failures.long failures_test.py -q)
set_tests_properties(failures.long PROPERTIES TIMEOUT 600 LABELS "mpi;long"
                     ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};TUTTI_BUILD=${PROJECT_BINARY_DIR};TUTTI_TEST_LONG=1")
tutti_pytest(elastic elastic_test.py -q)
set_tests_properties(elastic PROPERTIES TIMEOUT 300 ENVIRONMENT "TUTTI_BUILD=${PROJECT_BINARY_DIR}")
tutti_pytest(elastic.long elastic_test.py -q)
set_tests_properties(elastic.long PROPERTIES TIMEOUT 1200 LABELS long ENVIRONMENT "TUTTI_BUILD=${PROJECT_BINARY_DIR};TUTTI_TEST_LONG=1")
add_library(inject_fault MODULE inject_fault.cpp)
target_link_libraries(inject_fault PRIVATE tutti_warnings ${CMAKE_DL_LIBS})
set_target_properties(inject_fault PROPERTIES LIBRARY_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR}/tests/programs)
tutti_pytest(faults faults_test.py -q)
set_tests_properties(faults PROPERTIES TIMEOUT 300 ENVIRONMENT "TUTTI_BUILD=${PROJECT_BINARY_DIR}")
tutti_pytest(faults.long faults_test.py -q -s)
set_tests_properties(faults.long PROPERTIES TIMEOUT 3600 LABELS long ENVIRONMENT "TUTTI_BUILD=${PROJECT_BINARY_DIR};TUTTI_TEST_LONG=1")
tutti_pytest(elastic.hosts ../hosts/elastic_hosts_test.py -s -k "not soak")
tutti_pytest(elastic.soak ../hosts/elastic_hosts_test.py -s -k soak)
# The time limit leaves room for TUTTI_TEST_SOAK_SECONDS=3600.
set_tests_properties(elastic.hosts elastic.soak PROPERTIES TIMEOUT 9000 LABELS long ENVIRONMENT "TUTTI_BUILD=${PROJECT_BINARY_DIR}")
foreach(launcher torchrun run_mpi slurm)
  tutti_pytest(launchers.${launcher} launchers_test.py -s -k ${launcher})
  set_tests_properties(launchers.${launcher} PROPERTIES TIMEOUT 3600 LABELS "mpi;long" SKIP_REGULAR_EXPRESSION "= [0-9]+ skipped"
                       ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};TUTTI_BUILD=${PROJECT_BINARY_DIR}")
endforeach()
tutti_mpi_pytest(interleave interleave_test.py 90)
foreach(part digits codecs methods)
  tutti_mpi_pytest(defaults.${part} defaults_test.py 1800 -s -k test_${part})
  set_tests_properties(defaults.${part} PROPERTIES RUN_SERIAL TRUE)
  tutti_long_tests(defaults.${part})
endforeach()

if(TARGET tutti_program)
  set(environment TUTTI_BUILD=${PROJECT_BINARY_DIR} TUTTI_TEST_TLS=${TUTTI_HAVE_OPENSSL})
  tutti_pytest(trace trace_test.py -q)
  tutti_pytest(trace.long trace_test.py -q)
  set_tests_properties(trace PROPERTIES TIMEOUT 300 ENVIRONMENT "${environment}")
  set_tests_properties(trace.long PROPERTIES TIMEOUT 900 LABELS long ENVIRONMENT "${environment};TUTTI_TEST_LONG=1")
endif()

tutti_pytest(prediction prediction_test.py -k "not test_long")
tutti_pytest(prediction.long prediction_test.py -k test_long -s)
set_tests_properties(prediction prediction.long PROPERTIES ENVIRONMENT TESTED_PROGRAM=$<TARGET_FILE:tutti_program>)
set_tests_properties(prediction PROPERTIES TIMEOUT 120)
set_tests_properties(prediction.long PROPERTIES TIMEOUT 1800 LABELS long RUN_SERIAL TRUE)

tutti_pytest(report report_test.py)
tutti_pytest(report.long report_long_test.py)
set_tests_properties(report report.long PROPERTIES ENVIRONMENT "TESTED_PROGRAM=$<TARGET_FILE:tutti_program>;TUTTI_TUNING_FILE=off")
set_tests_properties(report PROPERTIES TIMEOUT 180)
set_tests_properties(report.long PROPERTIES TIMEOUT 1200 LABELS long RUN_SERIAL TRUE)

tutti_pytest(scaling.scaling scaling_test.py ${CMAKE_CURRENT_SOURCE_DIR}/progress_test.py -q)
tutti_pytest(scaling.compare compare_test.py ${CMAKE_CURRENT_SOURCE_DIR}/compare_builds_test.py -q -k "not test_long")
tutti_pytest(scaling.compare_all compare_test.py -q -k test_long)
tutti_pytest(scaling.builds compare_builds_test.py -q -k test_long)
tutti_pytest(scaling.hosts ../hosts/scaling_hosts_test.py)
set_tests_properties(scaling.scaling scaling.compare scaling.compare_all scaling.builds scaling.hosts PROPERTIES TIMEOUT 300 LABELS mpi
                     ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};TUTTI_BUILD=${PROJECT_BINARY_DIR}")
tutti_long_tests(scaling.builds scaling.hosts scaling.compare_all)
set_tests_properties(scaling.hosts PROPERTIES SKIP_REGULAR_EXPRESSION "= [0-9]+ skipped")
set_tests_properties(scaling.hosts scaling.compare PROPERTIES RUN_SERIAL TRUE)

tutti_pytest(slurm slurm_test.py -s)
set_tests_properties(slurm PROPERTIES TIMEOUT 600 LABELS mpi SKIP_REGULAR_EXPRESSION "= [0-9]+ skipped"
                     ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};TUTTI_BUILD=${PROJECT_BINARY_DIR}")
tutti_long_tests(slurm)  # depends on when Slurm looks at time limits

