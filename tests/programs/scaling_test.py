"""Tests scripts/scaling.

Since mpirun needs most of a second for each job, only the tests named test_real_… use it. The others replace
the launcher and tutti.
"""

import os
import pty
import re
import shlex
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import pytest
from programs import (
    ROOT,
    SCRIPTS,
    TUTTI,
    Background,
    assert_line,
    csv_rows,
    processes_in,
    run,
    text_of,
    write_program,
)
from waiting import wait_until

pytestmark = pytest.mark.mpi
RUN = [SCRIPTS / "scaling/run", "--no-report"]
SUMMARY = SCRIPTS / "scaling/summary"
HEADER = (
    "kind,ranks,size,repeat,hosts,bytes,time_us,p1_us,p99_us,mpi_us,ratio,busbw_GBps,batch,step_ms,"
    "samples_per_s,communication_percent"
)
FAKE = [*RUN, "--tutti", "tutti", "--launcher", "./launcher"]
SMALL = [
    *("--ranks", "1 2", "--repeats", 2, "--kinds", "bench-weak train-strong", "--sizes", "4K 64k"),
    *("--batches", 32, "--bench", "-n 3"),
]
ONCE = ["--ranks", 2, "--repeats", 1]
ENDLESS_TRAINING = [
    *ONCE,
    "--kinds",
    "train-strong",
    "--batches",
    32,
    "--train",
    "--model 512 --steps 1000000",
]


@pytest.fixture(autouse=True)
def fakes(folder):
    """The launcher starts one process for up to $SLOTS ranks, and logs its calls.

    It hangs in the call whose number is in $HALT.
    """
    write_program(
        "launcher",
        """
        echo "$*" >>calls
        mapfile calls <calls
        if [ ${#calls[@]} = "${HALT:-}" ]; then echo $$ >halted; exec sleep 600; fi
        if [ "$2" -gt "${SLOTS:-$2}" ]; then echo not enough slots; exit 1; fi
        export RANKS=$2
        shift 2
        while [[ $1 == --* ]]; do if [ "$1" = --hostfile ]; then shift; fi; shift; done
        exec "$@" """,
    )
    write_program(
        "tutti",
        r"""
        case $1 in
          info) printf '%s\n' 'version  tutti 1' 'build  Release' 'MPI  Some MPI' \
                  "ranks  ${FOUND_RANKS:-$RANKS}" \
                  "layout  ${LAYOUT:-h: ranks $(seq -s ', ' 0 $((RANKS - 1)))}" \
                  "variables set  TUTTI_BUILD=$TUTTI_BUILD ${SETTING:-}" ;;
          bench) printf '%s\n' 'a warning' bytes,median_us,p1_us,p99_us,busbw_GBps,mpi_us,mpi_ratio \
                  "${SIZE:-$3},10,9,11,1.5,${MPI_US-20},2" ;;
          train) echo "training digits (1437 samples, 360 to test): global batch ${SIZE:-$3}, 40 steps"
                 echo 'parameters  650'
                 mkdir -p "$5"
                 epoch='{"event":"epoch","step":%s,"seconds":%s,"step_seconds":0.001,'
                 epoch+='"samples_per_second":%s,"communication_fraction":%s}'
                 [ "${NO_METRICS:-}" = $RANKS ] ||
                   printf "$epoch\n" ${EPOCHS:-10 9 1 0.99 30 0.04 $((500 * $3)) 0.3} >"$5/metrics.jsonl" ;;
          explain) exec "$TUTTI_BUILD/tutti" "$@" ;;
        esac""",
    )


def keys(path="scaling.csv"):
    return [(row["kind"], int(row["ranks"]), int(row["size"]), int(row["repeat"])) for row in csv_rows(path)]


def calls():
    return text_of("calls").splitlines()


def assert_refused(text, *command, env=None):
    before = {path: path.read_text() for path in Path().glob("*.csv")}
    assert text in run(*command, status=1, env=env)
    assert {path: path.read_text() for path in Path().glob("*.csv")} == before


def test_a_file_system_without_locks(folder):
    Path("sitecustomize.py").write_text(
        "import errno, fcntl\ndef flock(*_): raise OSError(errno.ENOSYS, 'no locks')\nfcntl.flock = flock\n"
    )
    assert "12 rows measured" in run(*FAKE, *SMALL, env={"PYTHONPATH": str(folder)})


def test_killed_runs_continue_and_have_each_row_once(folder):
    # Calls 1 and 2 find the hosts of the ranks. A row of bench then needs one call, and a row of train two.
    for halt, rows in (1, None), (3, 0), (4, 1), (6, 4), (4, 4), (5, 5):
        for name in "calls", "halted":
            Path(name).unlink(missing_ok=True)
        job = Background(*FAKE, *SMALL, env={"HALT": str(halt)})
        job.wait_for("halted")
        if halt == 3:
            assert_refused("another run is writing 'scaling.csv'", *FAKE, *SMALL)
        job.kill()
        job.wait()
        wait_until(lambda: not processes_in(folder), "the launcher has outlived the script")
        assert (len(keys()) if Path("scaling.csv").exists() else None) == rows
    assert "scaling.csv: 7 rows measured, 5 were there" in run(*FAKE, *SMALL)
    assert keys() == [
        (kind, ranks, size, repeat)
        for repeat in (1, 2)
        for kind, size in (("bench-weak", 4096), ("bench-weak", 65536), ("train-strong", 32))
        for ranks in (1, 2)
    ]
    assert not Path("scaling.csv.work").exists()
    assert "0 rows measured, 12 were there" in run(*FAKE, *SMALL)
    lines = text_of("scaling.csv").splitlines()
    assert lines[6] == HEADER
    assert "bench-weak,2,65536,1,h=0-1,131072,10,9,11,20,2,1.5,,,," in lines
    assert "train-strong,2,32,1,h=0-1,2600,10,9,11,20,2,1.5,32,2.0000,16000.0,30.0" in lines


@pytest.mark.parametrize(
    "epochs, expected",
    [
        # After the first epoch, 15 steps with 400 samples take 0.4 s, of which rank 0 waits for 0.25 s.
        # The median step takes 1 ms.
        ("10 9 1 0.99  20 0.1 2800 0.1  25 0.3 400 0.8", "32,26.6667,1000.0,62.5"),
        ("10 0.5 640 0.2", "32,50.0000,640.0,20.0"),
    ],
)
def test_training_counts_all_steps_after_the_first_epoch(epochs, expected):
    run(*FAKE, *ONCE, "--kinds", "train-strong", "--batches", 32, env={"EPOCHS": epochs})
    assert text_of("scaling.csv").endswith(f",{expected}\n")


def test_training_does_not_take_the_times_of_the_previous_row():
    output = run(
        *FAKE, "--ranks", "1 2", "--repeats", 1, "--kinds", "train-strong", status=1, env={"NO_METRICS": "2"}
    )
    assert "--output must be in a shared folder" in output and keys() == [("train-strong", 1, 128, 1)]


def test_other_experiments_and_damaged_files_are_refused():
    run(*FAKE, *SMALL)
    whole = text_of("scaling.csv")
    assert_refused("now:         # bench: -n 4", *FAKE, *SMALL, "--bench", "-n 4")
    assert_refused("in the file: # launcher: ./launcher", *FAKE, *SMALL, "--launcher", "env ./launcher")
    assert_refused("now:         # variables: TUTTI_SHM=off", *FAKE, *SMALL, env={"SETTING": "TUTTI_SHM=off"})
    assert_refused("UCX_TLS=tcp", *FAKE, *SMALL, env={"UCX_TLS": "tcp"})
    assert_refused("now:         # command: true", *FAKE, *SMALL, "--kinds", "command-weak", "--", "true")
    assert_refused(
        "with 1 ranks they were h=0, and are a=0-2+5;b=3-4;c=6 now",
        *FAKE,
        *SMALL,
        "--repeats",
        3,
        env={"LAYOUT": "a: ranks 0, 1, 2, 5; b: ranks 3, 4; c: rank 6"},
    )
    run(*FAKE, *SMALL, env={"TUTTI_BUILD": "/another/folder"})
    for content, text in [
        (
            whole.replace("mpi_us", "other_us"),
            "in the file: kind,ranks,size,repeat,hosts,bytes,time_us,p1_us,p99_us,other_us",
        ),
        (
            whole + "bench-weak,1,4096,3,vm",
            "'scaling.csv' is damaged: line 20: 5 columns where 16 are expected",
        ),
        (whole + whole.splitlines()[8] + "\n", "line 20: a second row of bench-weak"),
        (whole[:-2], "the last line is cut"),
    ]:
        Path("scaling.csv").write_text(content)
        assert_refused(text, *FAKE, *SMALL)
        run(SUMMARY, "scaling.csv", status=1)
    assert "cannot read 'none.csv'" in run(SUMMARY, "none.csv", status=1)


def test_a_name_for_the_hosts_permits_other_ones():
    run(*FAKE, *ONCE, "--kinds", "bench-strong", "--sizes", 4, "--hosts", "alike")
    run(
        *FAKE,
        *ONCE,
        *"--kinds bench-strong --sizes 4 --hosts alike --repeats 2".split(),
        env={"LAYOUT": "other: ranks 0, 1"},
    )
    assert [row["hosts"] for row in csv_rows("scaling.csv")] == ["alike", "alike"]


@pytest.mark.parametrize(
    "text, options",
    [
        ("unknown option '--rank'", "--rank 2"),
        ("--ranks: '0' is not a positive whole number", "--ranks 0"),
        ("--sizes: 'big' is not a number of bytes", "--sizes big"),
        ("unknown kind 'strong'", "--kinds strong"),
        ("cannot read --hostfile 'none'", "--hostfile none"),
        ("need a command", "--kinds command"),
        ("no kind that would run the command", "--kinds bench -- true"),
        ("give its sizes with --work", "-- echo {work}"),
        ("neither {work} nor {work_per_rank}", "-- true"),
        ("--work 3 cannot be divided among 4 ranks", "--ranks 4 --work 3 -- echo {work_per_rank}"),
        ("expected one of {s}, {ms} and {us}", "--time-from took --kinds command-weak -- true"),
        ("--launcher none is only for", "--launcher none"),
        ("--bench contains -b, which this script sets; use the script's own --sizes", "--bench -b1K"),
        ("--bench contains --maxbytes", "--bench --maxbytes=1K"),
        (
            "--bench contains --format, which this script sets; leave it out",
            "--bench '-n 3 --limit --format json'",
        ),
        ("--train contains --global-batch-size", "--train '--steps 30 --global-batch-size 16'"),
    ],
)
def test_wrong_options(text, options):
    assert_refused(text, *FAKE, *shlex.split(options))


@pytest.mark.parametrize(
    "text, options, env",
    [
        ("there are only 1437 samples", ["--kinds", "train-weak", "--batches", 1000], {}),
        ("with the times of tutti and MPI", ["--kinds", "bench"], {"MPI_US": ""}),
        (
            "should have measured 4096 bytes, but has measured 4080",
            ["--kinds", "bench-strong", "--sizes", "4K"],
            {"SIZE": "4080"},
        ),
        ("batches of 256, but has used 16", ["--kinds", "train-weak"], {"SIZE": "16"}),
        ("should have started 2 ranks, but tutti has found 1", [], {"FOUND_RANKS": "1"}),
        (
            "printed nothing like 'took {s}'",
            ["--kinds", "command-weak", "--time-from", "took {s}", "--", "echo", "5"],
            {},
        ),
        (
            "failed with exit status 3:\n  ./launcher -n 2 sh",
            ["--kinds", "command-weak", "--", "sh", "-c", "exit 3"],
            {},
        ),
    ],
)
def test_useless_results_leave_no_row(text, options, env):
    assert text in run(*FAKE, *ONCE, *options, status=1, env=env)
    assert keys() == [] and not Path("scaling.csv.work").exists()


def test_placeholders_and_the_time_from_the_output():
    script = (
        "echo {ranks} {work} {work_per_rank} {other} >>arguments; printf 'step (all):  %s s\\n' 100 1e-3 "
        ".{work_per_rank} 50"
    )
    output = run(
        *FAKE,
        *("--ranks", "1 3", "--repeats", 1, "--work", 8, "--time-from", "step (all): {s} s", "--", "sh"),
        *("-c", script),
    )
    assert text_of("arguments").splitlines() == [
        "1 8 8 {other}",
        "3 6 2 {other}",
        "1 8 8 {other}",
        "3 24 8 {other}",
    ]
    assert text_of("scaling.csv").splitlines()[-4:] == [
        "command-strong,1,8,1,h=0,,,,,,,,8,800,10,",
        "command-strong,3,8,1,h=0-2,,,,,,,,6,200,30,",
        "command-weak,1,8,1,h=0,,,,,,,,8,800,10,",
        "command-weak,3,8,1,h=0-2,,,,,,,,24,800,30,",
    ]
    assert_line(r"^ +3 +1 +200\.000 \S+ +30 +3\.00 \S+ +100 \S+$", output)


@pytest.mark.parametrize(
    "printed, status, expected",
    [
        ("took 1,234.5 s for 64 samples", 0, "work 1 in 1.2345e+06 ms"),
        ("1,234 s", 1, "printed the time '1,234'"),
        ("0,5 s", 1, "printed the time '0,5'"),
        ("1:02.5 s", 1, "printed the time '1:02.5'"),
        ("took -3 s", 1, "printed the time '-3'"),
    ],
)
def test_a_time_is_read_whole_or_refused(printed, status, expected):
    assert expected in run(
        *FAKE,
        *ONCE,
        "--kinds",
        "command-strong",
        "--time-from",
        "{s} s",
        "--",
        "echo",
        printed,
        status=status,
    )


def test_a_command_that_starts_its_own_ranks():
    run(
        *RUN,
        *("--launcher", "none"),
        *ONCE,
        *"--kinds command-strong -- sh".split(),
        *("-c", "echo {ranks} >>arguments; sleep 0.05"),
    )
    [row] = csv_rows("scaling.csv")
    assert text_of("arguments") == "2\n" and row["hosts"] == socket.gethostname()
    assert float(row["step_ms"]) >= 50 and float(row["samples_per_s"]) == pytest.approx(
        1000 / float(row["step_ms"]), rel=1e-4
    )


def test_a_host_file_gives_the_ranks():
    Path("hosts").write_text("# two kinds\na slots=3 max_slots=9\n\nb:2\nc  # slots=7\n")
    run(*FAKE, "--hostfile", "hosts", "--repeats", 1, "--kinds", "bench-strong", "--sizes", 4)
    assert [ranks for _, ranks, _, _ in keys()] == [1, 2, 4, 6]
    assert all(" --hostfile hosts " in call for call in calls())


def start_command(script):
    job = Background(*FAKE, *ONCE, "--kinds", "command-weak", "--", "bash", "-c", script)
    job.wait_for("started")
    return job


@pytest.mark.parametrize(
    "number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1], ids=lambda number: number.name
)
def test_a_signal_leaves_no_row_and_no_process(number):
    # The command claims success, and has a child in another session, as the workers of torchrun are.
    job = start_command("trap 'exit 0' TERM; setsid sleep 600 & echo >started; wait")
    os.killpg(job.pid, number)
    assert "Start again to continue" in job.finish(75)
    assert keys() == []


def test_repeated_signals_end_a_command_that_does_not_stop():
    job = start_command("trap 'echo >>ignored' TERM; echo >started; while :; do sleep 0.05; done")
    # Signals count only if they are 0.2 s apart. Without repeated ones, the script would wait for 20 s.
    for _ in range(55):
        job.send_signal(signal.SIGINT)
        try:
            job.wait(0.3)
            break
        except subprocess.TimeoutExpired:
            pass
    assert job.poll() == 75 and text_of("ignored")


def test_ctrl_z_pauses_the_job():
    def is_stopped(process):
        return Path(f"/proc/{process}/stat").read_text().split()[2] == "T"

    job = start_command("trap 'kill -STOP $$' TSTP; echo $$ >started; until [ -e done ]; do sleep 0.02; done")
    rank = int(text_of("started"))
    job.send_signal(signal.SIGTSTP)
    wait_until(lambda: is_stopped(job.pid) and is_stopped(rank), "both stop")
    Path("done").touch()
    job.send_signal(signal.SIGCONT)
    assert "1 rows measured" in job.finish(0)


def test_a_child_that_the_script_has_inherited_is_not_ended():
    run("bash", "-c", 'exec > >(exec cat >copy); exec "$@"', "bash", *FAKE, *ONCE, "--kinds", "bench-strong")
    wait_until(
        lambda: "3 rows measured" in text_of("copy") and not processes_in("."), lambda: text_of("copy"), 10
    )


def test_a_terminal_shows_a_bar_and_a_log_does_not():
    assert not re.search(r"\x1b|\[#", run(*FAKE, *SMALL, "--output", "other.csv"))
    reader, terminal = pty.openpty()
    with subprocess.Popen(
        list(map(str, [*FAKE, *SMALL])),
        stdout=subprocess.DEVNULL,
        stderr=terminal,
        env=os.environ | {"TERM": "xterm"},
    ):
        os.close(terminal)
        shown = b""
        with pytest.raises(OSError):  # Linux reports the end of a terminal in this way
            while True:
                shown += os.read(reader, 4096)
    assert re.search(
        rb"\r\[#{10}\.{10}\] 6/12, \d+ s to go; now bench-weak, 1 ranks", shown
    ) and shown.endswith(b"\r\x1b[K")


def copy_scripts_without_report():
    shutil.copytree(SCRIPTS, "scripts", ignore=shutil.ignore_patterns("report"))
    shutil.copytree(ROOT / "benchmarks", "benchmarks")


def test_the_model_continues_the_measured_points():
    copy_scripts_without_report()
    write_program("scripts/report", "ls *.csv")
    command = [
        "scripts/scaling/run",
        *FAKE[2:],
        *ONCE,
        "--kinds",
        "bench-weak train",
        "--sizes",
        "1M",
        "--batches",
        32,
    ]
    assert "scaling.model.csv" in run(*command, env={"TUTTI_TUNING_FILE": "off"})
    rows = {(row["kind"], int(row["ranks"])): row for row in csv_rows("scaling.model.csv")}
    assert list(rows) == [
        (kind, ranks)
        for kind in ("bench-weak", "train-strong", "train-weak")
        for ranks in (2, 8, 32, 128)
        if (kind, ranks) != ("train-strong", 128)
    ]
    # The assumed link carries 1.25 GB/s. The measured step computes for 1.4 ms.
    assert rows["bench-weak", 128]["bytes"] == str(128 << 20)
    assert float(rows["bench-weak", 128]["busbw_GBps"]) == pytest.approx(1.25, rel=0.05)
    assert float(rows["train-weak", 2]["step_ms"]) == pytest.approx(1.4, rel=0.01)
    assert float(rows["train-weak", 128]["step_ms"]) > 1.5 > 1 > float(rows["train-strong", 32]["step_ms"])
    output = run(
        *command, "--output", "other.csv", "--bench", "--collective allgather", "--train", "--sync gossip"
    )
    assert (
        "no model for bench: the prediction does not cover --collective" in output
        and "other.model.csv" not in output
    )
    output = run(
        *command, "--output", "third.csv", "--kinds", "bench-weak", "--bench", "-n3 all_gather_perf -w 1"
    )
    assert (
        "no model for bench: the prediction does not cover all_gather_perf\n" in output
        and "third.model.csv" not in output
    )


def test_the_report_comes_last_and_may_fail():
    copy_scripts_without_report()
    command = ["scripts/scaling/run", *FAKE[2:], *ONCE, "--kinds", "bench-strong", "--output", "a.b.csv"]
    write_program("scripts/report", 'echo "report of $* with $(grep -c ^bench "$1") rows"')
    assert run(*command).endswith("report of a.b.csv --output a.b.html with 3 rows\n")
    write_program("scripts/report", "echo install matplotlib; exit 1")
    assert re.search(
        "all results are in 'a.b.csv', but there is no report.*install matplotlib", run(*command), re.DOTALL
    )


def test_failed_rows_block_neither_the_others_nor_the_report():
    copy_scripts_without_report()
    write_program("scripts/report", "echo report of *.csv")
    command = [
        "scripts/scaling/run",
        *FAKE[2:],
        *("--ranks", "4 2 1", "--repeats", 1, "--kinds", "train-weak bench-strong", "--sizes", 4),
        *("--batches", "800"),
    ]
    for counts in "3 rows measured, 0 were there, 3 failed", "0 rows measured, 3 were there, 3 failed":
        output = run(*command, status=1, env={"SLOTS": "2"})
        assert (
            counts in output
            and "not enough slots" in output
            and "report of scaling.csv scaling.model.csv" in output
        )
        assert output.splitlines()[-3:] == [
            "  train-weak, 4 ranks, size 800, repeat 1",
            "  bench-strong, 4 ranks, size 4, repeat 1",
            "  train-weak, 2 ranks, size 800, repeat 1",
        ]
        assert keys() == [("train-weak", 1, 800, 1), ("bench-strong", 2, 4, 1), ("bench-strong", 1, 4, 1)]


def test_default_batches_beyond_the_data_set_are_skipped():
    output = run(*FAKE, "--ranks", "11 12", "--repeats", 1, "--kinds", "train")
    assert (
        "train-weak, 12 ranks, size 128, repeat 1: skipped, since the batch is 1536, but there are only "
        "1437 samples" in output
    )
    assert (
        "3 rows measured, 0 were there, 1 skipped\n" in output
        and "--global-batch-size 1536" not in text_of("calls")
    )


def batch_job(folder, *options):
    """Returns the command that runs a copy of job.sbatch, as Slurm does."""
    shutil.copy(SCRIPTS / "scaling/job.sbatch", "job")
    return [
        "env",
        f"PATH={folder}/bin:{os.environ['PATH']}",
        *("SLURM_JOB_ID=7", "SLURM_NTASKS=2"),
        f"SLURM_SUBMIT_DIR={ROOT}",
        f"CSV={folder}/scaling.csv",
        *"bash job --no-report --launcher-args --mpi=pmix".split(),
        *options,
    ]


def test_a_slurm_job_uses_srun_and_its_tasks(folder):
    write_program("bin/srun", f'cd {folder} && exec ./launcher "$@"')
    output = run(
        *batch_job(
            folder,
            *("--tutti", folder / "tutti", "--repeats", 1, "--kinds", "bench-strong train-weak"),
            *"--sizes 4K --batches 32".split(),
        )
    )
    assert text_of("job").count("\n#SBATCH --signal=B:USR1@60\n") == 1
    assert {ranks for _, ranks, _, _ in keys()} == {1, 2}
    assert "\n# launcher: srun --mpi=pmix\n" in text_of("scaling.csv") and "efficiency %" in output
    start = f"-n 2 --mpi=pmix {folder}/tutti"
    assert f"{start} bench -b 4096 -e 4096 --compare mpi --format csv" in calls()
    assert (
        f"{start} train --global-batch-size 64 --output-dir {folder}/scaling.csv.work/train --overwrite "
        in text_of("calls")
    )
    assert text_of("calls").count(" bench -b 4096 ") == 2


def test_summary_of_known_numbers():
    # Both 4 and 2 ranks took longer in the second repeat.
    Path("known.csv").write_text(f"""# bench: -n 3
{HEADER}
train-strong,2,64,1,h=0-1,400,10,9,11,20,2,1,64,1.0,64000.0,10.0
train-strong,2,64,2,h=0-1,400,10,9,11,30,3,1,64,2.0,32000.0,10.0
train-strong,4,64,1,h=0-3,400,10,9,11,10,1,1,64,0.8,80000.0,30.0
train-strong,4,64,2,h=0-3,400,10,9,11,20,2,1,64,1.25,51200.0,50.0
bench-strong,16,4096,1,h=0-15,4096,10,9,11,10,1,1.5,,,,
bench-strong,2,4096,1,h=0-1,4096,5,4,6,10,2,1.5,,,,
""")
    lines = [" ".join(line.split()) for line in run(SUMMARY, "known.csv").splitlines()]
    assert lines[0] == "# bench: -n 3"
    assert (
        "4 2 1.025 (0.800..1.250) 65600 1.43 (1.25..1.60) 71 (62..80) 40 10.0 (10.0..10.0) 1.50 (1.00..2.00)"
        in lines
    )
    assert lines[-2] == "2 1 4096 5.00 (5.00..5.00) 4.00..6.00 10.00 (10.00..10.00) 2.00 (2.00..2.00) 1.50"
    assert lines[-1].startswith("16 ")


def test_real_measurement(folder):
    # As the Python of a virtual environment does, this program hides one in /usr/bin.
    write_program("bin/tac", "echo $RANK $LOCAL_RANK $WORLD_SIZE $MASTER_ADDR $MASTER_PORT >>variables")
    run(
        *RUN,
        *"--ranks 3 --repeats 1".split(),
        *("--kinds", "bench-strong train-strong command-weak", "--sizes", "4K", "--batches", 32),
        *("--bench", "-n 3 --collective allgather", "--train", "--model none --steps 60"),
        *"--torchrun-variables -- tac".split(),
        env={"PATH": f"{folder}/bin:{os.environ['PATH']}"},
    )
    host, csv = socket.gethostname(), text_of("scaling.csv")
    assert_line(rf"^bench-strong,3,4096,1,{host}=0-2,4092(,[0-9.]+){{6}},,,,$", csv)
    assert_line(rf"^train-strong,3,32,1,{host}=0-2,2600(,[0-9.]+){{6}},32(,[0-9.]+){{3}}$", csv)
    assert sorted(text_of("variables").splitlines()) == [f"{rank} {rank} 3 {host} 29500" for rank in range(3)]
    assert "efficiency %" in run(SUMMARY, "scaling.csv")


@pytest.mark.parametrize(
    "text, options",
    [
        ("MPI has no data type for f16", ["--kinds", "bench-strong", "--bench", "-d f16"]),
        ("unknown option --modle", ["--kinds", "train-weak", "--train", "--modle 3"]),
    ],
)
def test_real_failures_show_the_command_and_its_output(text, options):
    output = run(*RUN, *ONCE, *options, status=1)
    assert text in output
    assert_line(r"run-mpi 2 \S*tutti (bench|train) ", output)
    assert keys() == []


def test_real_training_stops_with_a_checkpoint():
    job = Background(*RUN, *ENDLESS_TRAINING)
    job.wait_for("scaling.csv.work/train/metrics.jsonl", '"epoch":1')
    job.terminate()
    assert "with a checkpoint in 'scaling.csv.work/train'" in job.finish(75)
    assert Path("scaling.csv.work/train/checkpoint.tutti").stat().st_size > 0
    assert keys() == []


def test_real_signal_that_only_the_ranks_of_a_slurm_job_receive(folder):
    write_program(
        "bin/srun", f'echo $$ >{folder}/srun.pid; unset ${{!SLURM_*}}; exec {SCRIPTS}/run-mpi "$2" "${{@:4}}"'
    )
    job = Background(*batch_job(folder, "--tutti", TUTTI, *ENDLESS_TRAINING))
    job.wait_for("scaling.csv.work/train/metrics.jsonl", '"epoch":1')
    os.kill(int(text_of("srun.pid")), signal.SIGUSR1)
    job.finish(75)
    assert keys() == []
