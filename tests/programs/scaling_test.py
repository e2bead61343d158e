"""Tests scripts/scaling.

Since mpirun needs most of a second for each job, only the tests named test_real_… use it. The others replace
the launcher and tutti.
"""

import math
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
    BUILD,
    FAKE_TUTTI,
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
from tutti_report.scaling import lost_hosts
from waiting import wait_until

pytestmark = pytest.mark.mpi
RUN = [SCRIPTS / "scaling/run", "--no-report"]
FAKE = [*RUN, "--tutti", "tutti", "--launcher", "./launcher"]
SMALL = ["--ranks", "1 2", "--bench", "-n 3"]  # seven jobs
ONCE = ["--ranks", 2]
SELECTED = ["--kinds", "bench", "--bench", "--algorithm shm"]  # one collective for each rank count


@pytest.fixture(autouse=True)
def fakes(folder):
    """The launcher starts one process for up to $SLOTS ranks, tells it their hosts, and logs its calls.

    It hangs in the call whose number is in $HALT. From call $DEATH on, it fails for the host $DEAD.
    """
    write_program(
        "launcher",
        r"""
        echo "$*" >>calls
        mapfile calls <calls
        if [ ${#calls[@]} = "${HALT:-}" ]; then echo $$ >halted; exec sleep 600; fi
        if [ "$2" -gt "${SLOTS:-$2}" ]; then echo not enough slots; exit 1; fi
        export RANKS=$2 PLACES=
        add() { for ((i = 0; i < $2; ++i)); do PLACES+=" $1"; done; }
        shift 2
        while [[ $1 == -* ]]; do
          case $1 in
            -machinefile) shift; PLACES=" $(echo $(<$1))" ;;
            --nodelist=*) nodes=${1#*=} ;;
            --ntasks-per-node=*) for h in ${nodes//,/ }; do add $h ${1#*=}; done ;;
          esac
          shift
        done
        if [[ "$PLACES " =~ \ (${DEAD:-none})\  && ${#calls[@]} -ge ${DEATH:-0} ]]; then
          echo Permission denied; exit 255
        fi
        unset NCCL_IB_HCA  # as ssh does
        exec "$@" """,
    )
    write_program(
        "tutti",
        r"""
        read -ra places <<<"${LAYOUT:-${PLACES:-}}"
        echo 'a warning, of the launcher'
        for pair in ${BLOCKED:-}; do  # a job fails if it has both hosts of a pair, in this order
          if [[ "${places[*]}" == *${pair%-*}*${pair#*-}* ]]; then
            echo "tutti: error: ${ERROR:-no answer}"; exit 1
          fi
        done
        if [ -n "${REJECTING:-}" ]; then  # as Open MPI behind a firewall that rejects connections
          [[ $RANKS -gt 2 && "${places[*]}" == *$REJECTING* ]] && exit 1
          [[ $RANKS = 2 && ${places[0]} = "$REJECTING" ]] && echo warning: cannot connect the ranks by TCP
        fi
        case $* in
          ${FAILING:-none}) echo "tutti: error: ${ERROR:-out of memory, sorry}"; exit 1 ;;
          --version) echo tutti 1 ;;
          info*) layout=
            for ((r = 0; r < RANKS; ++r)); do layout+=',{"rank":'$r',"host":"'${places[r]:-h}'"}'; done
            printf '%s\n' '{' '"version":"1","build":"Release","paths":"shared memory",' \
              '"MPI":"Some","ranks":'${FOUND_RANKS:-$RANKS}',"layout":['${layout#,}'],' \
              '"links":{"nodes":{"latency_us":20,"Mbps":1e6}},' \
              '"memory limit":{"available":'${MEMORY:-1e12}'},' \
              '"variables set":{"TUTTI_BUILD":"'$TUTTI_BUILD'"'${SETTING:-}'}' '}' ;;
          *--links*) printf '%s\n' sender,receiver,latency_us,GBps,round,pairs,streams,packets,lost \
              "a,b,20,${RATE:-1.25},1,1,1,0,0" "b,a,20,${RATE:-1.25},2,1,1,0,0" ;;
          *--parameters*) echo parameters,compute_us,steps,step_us,method
            echo "$9,${11%ms}e3,5,3e5,local:period=8" ;;
          bench*) echo bytes,median_us,p1_us,p99_us,busbw_GBps,mpi_us,mpi_library,min_link_bytes,limit_us
            [ -n "${NO_ROWS:-}" ] || printf '%s,1000,9,11,1.5,2000,Some MPI,0,\n' 1024 67108864 ;;
          explain*"--sync auto"*) [ -z "${PLAN:-}" ] && exec "$TUTTI_BUILD/tutti" "$@"
            printf '%s\n' '{' '"rows":[{"plan":"'$PLAN'"}]' '}' ;;
          explain*) exec "$TUTTI_BUILD/tutti" "$@" ;;
        esac""",
    )


def keys(path="scaling.csv"):
    """Returns the jobs that have been measured."""
    rows = [row for row in csv_rows(path) if row["time_us"]]
    return list(dict.fromkeys((row["kind"], row["variant"], int(row["ranks"])) for row in rows))


def column(name, kind):
    return list(dict.fromkeys(row[name] for row in csv_rows("scaling.csv") if row["kind"] == kind))


def on_hosts(names, slots=1):
    Path("hosts").write_text("".join(f"{name} slots={slots}\n" for name in names))
    return [*FAKE, "--hostfile", "hosts"]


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
    assert "7 jobs measured" in run(*FAKE, *SMALL, env={"PYTHONPATH": str(folder)})


def test_killed_runs_continue_and_have_each_job_once(folder):
    for halt, jobs in (1, None), (3, 1), (5, 4):
        for name in "calls", "halted":
            Path(name).unlink(missing_ok=True)
        job = Background(*FAKE, *SMALL, env={"HALT": str(halt)})
        job.wait_for("halted")
        if halt == 3:
            assert_refused("another run is writing 'scaling.csv'", *FAKE, *SMALL)
        job.kill()
        job.wait()
        wait_until(lambda: not processes_in(folder), "the launcher has outlived the script")
        assert (len(keys()) if Path("scaling.csv").exists() else None) == jobs
    assert "scaling.csv: 3 jobs measured, 4 were there" in run(*FAKE, *SMALL)
    assert not Path("scaling.csv.work").exists()
    assert "7 jobs measured, 7 were there" in run(*FAKE, *SMALL, "--repeats", 2)
    assert len(csv_rows("scaling.csv")) == 2 * (3 * 2 + 4)
    lines = text_of("scaling.csv").splitlines()
    assert "bench,selected,2,1,h=0-1,1024,1000,9,11,1.5,Some MPI,2000,0,,,," in lines
    assert "train-weak,auto,2,2,h=0-1,25600000,3e5,,,,,,,,200.000000e3,2," in lines


def test_the_default_sweep_fills_a_host_and_then_takes_whole_hosts():
    Path("hosts").write_text(
        "# three notations\na slots=3 max_slots=9\n\nb:2\nc  # slots=7\nd\nc\ne max_slots=4\n"
    )
    output = run(*FAKE, "--hostfile", "hosts")
    assert output.startswith("38 jobs on 1, 2, 3, 5, 8, 12 ranks of 5 nodes.\n")
    assert column("hosts", "bench") == [
        "a=0-2;b=3-4;c=5-6;d=7;e=8-11",
        "a=0-2",
        "a=0-2;b=3-4;c=5-6;d=7",
        "a=0-2;b=3-4",
        "a=0-1",
    ]
    for variant in "ring", "tree", "int8", "auto":
        assert {ranks for _, name, ranks in keys() if name == variant} == {3, 5, 8, 12}
    assert column("ranks", "train-strong") == ["3", "12", "8", "5"] and column("work", "train-strong") == [
        "3"
    ]
    assert calls()[2].startswith("-n 12 ") and calls()[2].endswith("--links")
    assert [row["GBps"] for row in csv_rows("scaling.links.csv")] == ["1.25", "1.25"]
    assert [call.split()[1] for call in calls() if "--limit" in call] == ["3", "2"]


def announced_seconds(output):
    minutes, seconds = re.search(r"takes at most (?:(\d+) min )?(\d+) s", output).groups("0")
    return 60 * int(minutes) + int(seconds)


@pytest.mark.long("programs")
@pytest.mark.parametrize("budget", [None, 200, 900])
def test_the_jobs_fit_the_announced_time(budget):
    output = run(*on_hosts("ab"), *(["--time-budget", f"{budget}s"] if budget else []))
    measuring = sum(map(float, re.findall(r"--seconds (\S+)", text_of("calls"))))
    assert measuring < announced_seconds(output) == (budget or announced_seconds(output))
    assert measuring > 0.3 * announced_seconds(output)


def test_a_dry_run_of_a_large_cluster_starts_nothing():
    output = run(*on_hosts([f"n{number}" for number in range(128)], 8), "--dry-run")
    assert "jobs on 1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024 ranks of 128 nodes" in output
    assert announced_seconds(output) < 30 * 60 and not calls() and not list(Path().glob("scaling*"))


@pytest.mark.long("programs")
def test_a_time_budget_ends_a_command_and_keeps_the_rest():
    command = ["--kinds", "command-weak", "--", "sh", "-c", "[ {ranks} = 1 ] || sleep 600"]
    output = run(*FAKE, "--ranks", "1 2 3", "--time-budget", "40s", *command)
    assert "1 job measured, 0 were there, 2 beyond the time budget" in output
    assert column("ranks", "skipped") == ["2", "3"]


@pytest.mark.long("programs")
@pytest.mark.parametrize(
    "env, options, parameters, compute_ms",
    [
        ({}, [], 25_600_000, 200),
        ({"RATE": "0.0125"}, [], 1_600_000, 12.5),  # a step of the default model would take 16 s
        ({"MEMORY": "1e9"}, [], 12_800_000, 100),
        ({"RATE": "0.0125"}, ["--parameters", "1.3B", "--compute", "2s"], 1_300_000_000, 2000),
    ],
)
def test_only_the_default_model_shrinks_to_fit(env, options, parameters, compute_ms):
    run(*on_hosts("ab"), "--kinds", "links train", *options, env=env)
    # A continued run keeps the model, whatever it would choose now.
    run(*on_hosts("ab"), "--kinds", "train-strong", *options, env={"MEMORY": "1e8"})
    for row in csv_rows("scaling.csv"):
        share = 1 / int(row["ranks"]) if row["kind"] == "train-strong" else 1
        assert (int(row["size"]), float(row["compute_us"])) == (parameters, 1000 * compute_ms * share)


@pytest.mark.long("programs")
@pytest.mark.parametrize(
    "options, env, expected",
    [
        ([], {}, "-f 4 --compare mpi --limit\n"),
        ([], {"FAILING": "*--compare*", "ERROR": "--compare mpi: no MPI"}, "-f 4 --limit\n"),
        (["--device", "cuda"], {"FAILING": "*nccl*", "ERROR": "--compare nccl: no NCCL"}, "-f 4\n"),
        (["--bench", "all_gather_perf"], {}, "-f 4 --compare mpi all_gather_perf\n"),
        (["--device", "cuda"], {}, "-f 4 --compare nccl\n-n 2 env NCCL_ALGO=Ring "),
    ],
)
def test_a_collective_is_compared_with_what_the_job_has(options, env, expected):
    run(*FAKE, *ONCE, "--kinds", "bench", *options, env=env)
    assert expected in text_of("calls")


@pytest.mark.long("programs")
@pytest.mark.parametrize(
    "dead, death, layouts",
    [
        ("a", 1, ["b=0;c=1;d=2;e=3", "b=0;c=1"]),  # before the run
        ("b|e", 3, ["a=0;c=1;d=2", "a=0;c=1"]),  # while the links are measured
        ("b", 6, ["a=0;b=1;c=2;d=3;e=4", "a=0;c=1;d=2;e=3", "a=0;c=1"]),
    ],
)
def test_a_host_that_dies_costs_only_its_own_points(dead, death, layouts):
    command = [*on_hosts("abcde"), *SELECTED]
    output = run(*command, status=1, env={"DEAD": dead, "DEATH": str(death)})
    assert column("hosts", "bench") == layouts and column("hosts", "lost") == dead.split("|")
    assert output.endswith(f"  the node {dead[-1]}\n") and not column("note", "failed")
    run(*command)  # the hosts are back
    assert not column("hosts", "lost") and "a=0;b=1;c=2;d=3;e=4" in column("hosts", "bench")
    assert "# ranks: 5" in text_of("scaling.links.csv")


def firewall(host, hosts="abcdefg"):
    """As with Open MPI, a job fails only if the host has a higher rank than another host."""
    return " ".join(f"{other}-{host}" for other in hosts if other != host)


@pytest.mark.long("programs")
@pytest.mark.parametrize(
    "blocked, error, lost",
    [
        *((firewall(host), "", [("unreachable", host)]) for host in "bdg"),
        (" ".join(f"a-{host} {host}-a" for host in "bcdefg"), "", [("unreachable", "a")]),
        (f"{firewall('b')} {firewall('c')}", "", [("unreachable", "b"), ("unreachable", "c")]),
        *((f"{one}-{other}", "", [("pair", f"{other};{one}")]) for one, other in ("ab", "ag", "ce", "fg")),
        ("a-b c-f", "", [("pair", "b;a"), ("pair", "f;c")]),
        (firewall("e"), "small messages pass, but large messages hang", [("mtu", "e")]),
        ("b-e", "small messages pass, but large messages hang", [("mtu", "e;b")]),
    ],
)
def test_hosts_that_start_but_cannot_communicate_are_found_and_left_out(blocked, error, lost):
    run(*on_hosts("abcdefg"), *SELECTED, status=1, env={"BLOCKED": blocked, "ERROR": error})
    rows = [row for row in csv_rows("scaling.csv") if row["kind"] in ("lost", "failed")]
    assert [(row["variant"], row["hosts"]) for row in rows] == lost
    assert all((error or "no answer") in row["note"] for row in rows)
    assert ("bench", "selected", 7 - len(lost)) in keys()


def test_one_faulty_host_of_many_is_found_with_few_jobs():
    names = [f"n{number:03}" for number in range(128)]
    blocked = {"BLOCKED": "n000-n077 n001-n077"}
    run(*on_hosts(names), "--kinds", "links", status=1, env=blocked)
    assert column("hosts", "lost") == ["n077"] and text_of("calls").count("alltoall") < 20


@pytest.mark.long("programs")
@pytest.mark.parametrize("host", "abcde")
def test_a_host_that_fails_only_in_jobs_on_three_hosts_is_found(host):
    run(*on_hosts("abcde"), *SELECTED, status=1, env={"REJECTING": host})
    assert column("hosts", "lost") == [host] and ("bench", "selected", 4) in keys()


def test_one_host_is_measured_if_no_two_hosts_communicate():
    run(*on_hosts("abcd"), "--kinds", "train", status=1, env={"BLOCKED": " ".join(map(firewall, "abcd"))})
    assert column("variant", "lost") == ["network"] and column("hosts", "lost") == ["b;a", "c;a", "d;a"]
    assert column("hosts", "train-weak") == ["a=0"] and not column("note", "failed")


def test_no_host_is_blamed_for_an_error_that_also_one_host_has():
    run(*on_hosts("abc"), *SELECTED, status=1, env={"FAILING": "[bi]*"})
    assert not column("hosts", "lost") and column("note", "failed") == ["out of memory, sorry"]


def test_a_run_continues_after_ports_have_been_opened():
    run(*on_hosts("abc"), *SELECTED, status=1, env={"BLOCKED": firewall("c")})
    repair = {"OMPI_MCA_btl_tcp_port_min_v4": "5000", "SETTING": ',"TUTTI_PORTS":"6000-6100"'}
    assert "2 jobs measured, 1 were there" in run(*on_hosts("abc"), *SELECTED, env=repair)


@pytest.mark.long("programs")
def test_a_time_budget_ends_the_search_for_a_host_and_leaves_a_report():
    on_hosts("abc")
    command = [*with_report("echo report"), "--hostfile", "hosts", "--time-budget", "50s"]
    assert "\nreport\n" in run(*command, status=1, env={"HALT": "1"})
    assert "--time-budget has ended the search" in column("note", "failed")[0] and not column("hosts", "lost")


def test_the_expected_bandwidth_can_be_stated_later():
    for options in [], ["--link-rate", "25gbit"], ["--link-rate", "25gbit"]:
        run(*on_hosts("ab"), *SELECTED, *options)
    first, second = (call for call in calls() if call.endswith("--links"))
    assert "--link-rate" not in first and second.endswith("--link-rate 25gbit --links")


def test_every_job_has_a_timeout():
    output = run(*FAKE, *ONCE, "--timeout", "5s", "--kinds", "command-weak", "--", "sleep", 600, status=1)
    assert "did not end, and was stopped" in output and column("ranks", "failed") == ["2"]
    run(*on_hosts("ab"), "--kinds", "links", "--timeout", "20s", "--output", "links.csv")
    assert "--seconds 10 --links" in text_of("calls")


def test_the_variant_auto_has_the_plan_for_the_measured_links():
    for gigabytes, output in (0.006, "slow.csv"), (50, "fast.csv"):
        options = "--kinds", "links train", "--parameters", "3200000", "--compute", "25ms", "--output", output
        run(*on_hosts("abcd"), *options, env={"RATE": gigabytes})
    slow, fast = (
        next(row["note"] for row in csv_rows(name) if (row["variant"], row["ranks"]) == ("auto", "4"))
        for name in ("slow.csv", "fast.csv")
    )
    assert re.fullmatch(r"--sync local:period=\S+ --codec (int4|blocktopk\S*)", slow) and fast == "--sync bsp"
    assert slow in text_of("calls")


def test_a_broken_launcher_gets_a_report_with_its_message():
    on_hosts("abc")
    command = [*with_report("echo report"), "--hostfile", "hosts", *SELECTED]
    broken = {"DEAD": "a|b|c"}
    output = run(*command, status=1, env=broken)
    assert "no job starts" in output and "\nreport\n" in output
    assert column("variant", "lost") == ["launcher"] and "Permission denied" in column("note", "lost")[0]
    # The same command continues after the repair, and a second failure keeps its results.
    run(*command)
    measured = keys()
    run(*command, status=1, env=broken)
    assert keys() == measured != [] and "0 jobs measured, 3 were there" in run(*command)


def test_other_experiments_and_damaged_files_are_refused():
    run(*FAKE, *SMALL)
    whole = text_of("scaling.csv")
    assert_refused("now:         # bench: -n 4", *FAKE, *SMALL, "--bench", "-n 4")
    assert_refused("in the file: # launcher: ./launcher", *FAKE, *SMALL, "--launcher", "env ./launcher")
    assert_refused("TUTTI_SHM=off", *FAKE, *SMALL, env={"SETTING": ',"TUTTI_SHM":"off"'})
    assert_refused("UCX_TLS=tcp", *FAKE, *SMALL, env={"UCX_TLS": "tcp"})
    assert_refused("# train: 1,000 parameters", *FAKE, *SMALL, "--parameters", "1K")
    assert_refused("now:         # command: true", *FAKE, *SMALL, "--kinds", "command-weak", "--", "true")
    run(*FAKE, *SMALL, env={"TUTTI_BUILD": "/another/folder"})
    for content, text in [
        (whole.replace("p1_us", "other_us"), "scaling.csv:12: the header lacks p1_us"),
        (whole + "bench,ring,1,3,vm\n", "scaling.csv:23: 5 columns where 17 are expected"),
        (whole.replace(",1000,", ",,"), "scaling.csv:13: unexpected value: time_us is"),
        (
            whole + whole.splitlines()[12] + "\n",
            "scaling.csv:23: unexpected value: a second row of bench selected",
        ),
        (whole[:-2], "scaling.csv:22: "),
    ]:
        Path("scaling.csv").write_text(content)
        assert_refused(text, *FAKE, *SMALL)


def test_a_run_continues_on_other_hosts_only_if_they_are_alike():
    run(*on_hosts("ab"), *SELECTED)
    assert_refused("add --any-hosts", *on_hosts("cd"), *SELECTED)
    assert_refused("# slots: 2 2", *on_hosts("cd", 2), *SELECTED, "--any-hosts")
    run(*on_hosts("cd"), *SELECTED, "--any-hosts", "--repeats", 2)
    assert column("hosts", "bench") == ["a=0;b=1", "c=0;d=1"] and text_of("calls").count("--links") == 2


def test_the_settings_of_the_network_reach_all_hosts():
    command = ["--kinds", "command-weak", "--", "sh", "-c", '[ "$NCCL_IB_HCA" = "mlx5 0" ]']
    run(*on_hosts("ab"), *ONCE, *command, env={"NCCL_IB_HCA": "mlx5 0"})


def test_the_search_for_lost_hosts_has_the_variables_of_the_jobs():
    run(*on_hosts("abc"), *SELECTED, env={"DEAD": "c", "LD_LIBRARY_PATH": "/opt/mpi"}, status=1)
    assert re.search("LD_LIBRARY_PATH=/opt/mpi .*--version", text_of("calls"))


@pytest.mark.long("programs")
@pytest.mark.parametrize(
    "mtus", [[0, 0, 9000, 0, 1500, 0], [9000, 4000, 0, 1500, 0], [0] * 100 + [9000] + [0] * 100]
)
def test_each_silent_host_has_only_its_own_evidence(monkeypatch, mtus):
    """An MTU of 0 stands for a host that is silent for another reason."""
    mtu_of = {f"h{number}": mtu for number, mtu in enumerate(mtus)}
    monkeypatch.setattr(lost_hosts, "lost_packet_size", mtu_of.get)
    messages = {name: f"no answer from {name}" for name in mtu_of}
    lost = lost_hosts.Search(None, None, 0, math.inf).explain_silence(messages, ["healthy"])
    assert [host.name for host in lost] == list(mtu_of)
    for host, mtu in zip(lost, mtus):
        assert host.loss == ("mtu" if mtu else "silent")
        assert f"prints: no answer from {host.name}." in host.evidence
        assert re.findall(r"its MTU, (\d+) bytes", host.evidence) == ([str(mtu)] if mtu else [])


def test_no_mtu_is_tested_after_the_time_budget(monkeypatch):
    monkeypatch.setattr(lost_hosts, "lost_packet_size", lambda _: 9000)
    lost = lost_hosts.Search(None, None, 0, -math.inf).explain_silence({"a": ""}, ["healthy"])
    assert lost == [lost_hosts.LostHost("a", "silent", "The launcher cannot start tutti on a.")]


def test_a_variable_in_the_arguments_of_the_launcher_is_not_replaced():
    run(*on_hosts("ab"), *SELECTED, "--launcher-args", "env UCX_TLS=rc", env={"UCX_TLS": "tcp"})
    assert "UCX_TLS=tcp" not in text_of("calls")


def test_a_launcher_may_place_the_ranks_itself():
    run(*FAKE, *SELECTED, "--ranks", 7, env={"LAYOUT": "a a a b b a c"})
    assert column("hosts", "bench") == ["a=0-2+5;b=3-4;c=6"] and Path("scaling.links.csv").exists()


@pytest.mark.long("programs")
@pytest.mark.parametrize(
    "text, options",
    [
        ("unknown option '--rank'", "--rank 2"),
        ("--ranks: '0' is not a positive whole number", "--ranks 0"),
        ("--time-budget: '10' is not a time", "--time-budget 10"),
        ("--link-rate: '10' is not a bandwidth", "--link-rate 10"),
        ("--datatype: invalid choice", "--datatype f16"),
        ("unknown kind 'strong'", "--kinds strong"),
        ("cannot read --hostfile 'none'", "--hostfile none"),
        ("need a command", "--kinds command"),
        ("no kind that would run the command", "--kinds bench -- true"),
        ("give its sizes with --work", "-- echo {work}"),
        ("neither {work} nor {work_per_rank}", "-- true"),
        ("--work 3 cannot be divided among 4 ranks", "--ranks 4 --work 3 -- echo {work_per_rank}"),
        ("expected one of {s}, {ms} and {us}", "--time-from took --kinds command-weak -- true"),
        ("--launcher none is only for", "--launcher none"),
        ("--bench contains --seconds, which this script sets; use the script's own", "--bench --seconds=1"),
        ("--bench contains --format, which this script sets; leave it out", "--bench '-n 3 --format json'"),
        ("--bench contains -d all", "--bench -dall"),
        ("hosts:2: 'many' slots", "--hostfile hosts"),
    ],
)
def test_wrong_options(text, options):
    Path("hosts").write_text("a\nb slots=many\n")
    assert_refused(text, *FAKE, *shlex.split(options))


def test_ranks_in_other_places_than_planned_are_refused():
    assert "started 2 ranks, but tutti has found 1" in run(*FAKE, *ONCE, status=1, env={"FOUND_RANKS": "1"})
    assert "should have used 2 nodes" in run(*on_hosts("ab"), *ONCE, status=1, env={"LAYOUT": "a a"})
    assert keys() == []


@pytest.mark.long("programs")
@pytest.mark.parametrize(
    "text, options, env",
    [
        ("printed no times", ["--kinds", "bench"], {"NO_ROWS": "1"}),
        ("there is nothing to measure", ["--kinds", "links"], {}),
        ("but one job and the report need", ["--time-budget", "29s"], {}),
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
    run(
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
    assert [(row["size"], row["work"], row["time_us"]) for row in csv_rows("scaling.csv")] == [
        ("8", "8", "800000"),
        ("8", "6", "200000"),
        ("8", "8", "800000"),
        ("8", "24", "800000"),
    ]


@pytest.mark.long("programs")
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
    assert float(row["time_us"]) >= 50_000


def start_command(script):
    job = Background(*FAKE, *ONCE, "--kinds", "command-weak", "--", "bash", "-c", script)
    job.wait_for("started")
    return job


@pytest.mark.long("programs")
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
    assert "1 job measured" in job.finish(0)


def test_a_child_that_the_script_has_inherited_is_not_ended():
    run("bash", "-c", 'exec > >(exec cat >copy); exec "$@"', "bash", *FAKE, *ONCE, "--kinds", "bench")
    wait_until(
        lambda: "3 jobs measured" in text_of("copy") and not processes_in("."), lambda: text_of("copy"), 10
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
        rb"\r\[#{8}\.{12}\] 3/7, \d+ s to go; now train-weak auto, 2 ranks", shown
    ) and shown.endswith(b"\r\x1b[K")


def with_report(script):
    """Returns the command of a copy of the scripts, which has this one in place of the report."""
    shutil.copytree(SCRIPTS, "scripts", ignore=shutil.ignore_patterns("report"), dirs_exist_ok=True)
    shutil.copytree(ROOT / "tools/report", "tools/report", dirs_exist_ok=True)
    write_program("tools/report/tutti-report", script)
    return ["scripts/scaling/run", *FAKE[2:]]


def test_predictions_continue_the_measured_points():
    on_hosts("ab")
    command = [*with_report("ls *.csv"), "--hostfile", "hosts"]
    # A long budget also gives the predictions enough time on a busy machine.
    run(*command, "--time-budget", "10h", env={"TUTTI_TUNING_FILE": "off"})
    rows = csv_rows("scaling.model.csv")
    assert {int(row["ranks"]) for row in rows if row["kind"] == "train-strong"} == {2, 8, 32, 128}
    rows = {(row["variant"], int(row["ranks"])): row for row in rows if row["kind"] != "train-strong"}
    assert list(rows) == [
        (variant, ranks) for ranks in (2, 8, 32, 128) for variant in ("selected", "dense", "int8", "auto")
    ]
    assert float(rows["selected", 128]["busbw_GBps"]) == pytest.approx(1.25, rel=0.05)
    # At 50 Mbit/s, dense gradients send twice 102 MB in 33 s. The plan has local steps and a codec.
    slow = (
        "--output",
        "slow.csv",
        "--time-budget",
        "10h",
        "--parameters",
        25_600_000,
        "--kinds",
        "links train",
    )
    plan = "local:period=32+int4"
    run(*command, *slow, env={"TUTTI_TUNING_FILE": "off", "RATE": 0.00625, "PLAN": plan})
    steps = {
        row["variant"]: float(row["time_us"]) for row in csv_rows("slow.model.csv") if row["ranks"] == "128"
    }
    assert steps["dense"] == pytest.approx(32.7e6, rel=0.03) and 200e3 < steps["auto"] < steps["dense"] / 50
    output = run(*command, "--output", "other.csv", "--kinds", "bench", "--bench", "-n3 all_gather_perf")
    assert "other.model.csv" not in output


@pytest.mark.long("programs")
@pytest.mark.parametrize(
    "datatype, plan, dense_seconds, auto_seconds",
    [
        # On two hosts, an allreduce sends the 102.4 MB of the model once, which takes 16.384 s at 50 Mbit/s.
        # Dense gradients start to travel after the forward pass, and the step computes for 0.2 s.
        ("f32", "local:period=8", 16.384 + 0.2 / 3, 0.2 + 16.384 / 8),
        ("bf16", "local:period=8", 8.192 + 0.2 / 3, 0.2 + 16.384 / 8),
        ("f32", "local:period=16:fragments=2:delay=5", 16.384 + 0.2 / 3, 0.2 + (16.384 - 10 * 0.2) / 16),
        ("f32", "local:period=200:delay=100", 16.384 + 0.2 / 3, 0.2),
    ],
)
def test_the_predicted_step_follows_the_plan_and_the_type(datatype, plan, dense_seconds, auto_seconds):
    on_hosts("ab")
    run(
        *(*with_report("true"), "--hostfile", "hosts", "--kinds", "links train", "--time-budget", "10h"),
        *("--parameters", 25_600_000, "--datatype", datatype),
        env={"TUTTI_TUNING_FILE": "off", "RATE": 0.00625, "PLAN": plan},
    )
    steps = {
        row["variant"]: float(row["time_us"]) / 1e6
        for row in csv_rows("scaling.model.csv")
        if row["ranks"] == "2"
    }
    assert (steps["dense"], steps["auto"]) == pytest.approx((dense_seconds, auto_seconds), rel=0.01)
    assert f"-d {datatype} --sync {plan}" in text_of("calls")


def test_the_prediction_of_strong_scaling_divides_the_work_of_one_host():
    on_hosts("ab")
    run(
        *(*with_report("true"), "--hostfile", "hosts", "--kinds", "links train-strong"),
        *("--time-budget", "10h", "--parameters", 25_600_000),
        env={"TUTTI_TUNING_FILE": "off", "RATE": 0.00625},
    )
    rows = {int(row["ranks"]): row for row in csv_rows("scaling.model.csv") if row["variant"] == "dense"}
    compute_us = {ranks: float(row["compute_us"]) for ranks, row in rows.items()}
    assert compute_us == pytest.approx({ranks: 200e3 / ranks for ranks in (2, 8, 32, 128)})
    assert float(rows[2]["time_us"]) / 1e6 == pytest.approx(16.384 + 0.1 / 3, rel=0.001)


def test_the_report_comes_last_and_decides_on_the_baseline():
    options = [*ONCE, *SELECTED, "--output", "a.b.csv"]
    output = run(*with_report('echo "report of $* with $(grep -c ^bench "$1") rows"'), *options)
    assert output.endswith("report of a.b.csv --output a.b.html with 2 rows\n")
    broken = with_report("echo install matplotlib; exit 1")
    assert re.search("install matplotlib\n.*all results are in 'a.b.csv'", run(*broken, *options))
    compared = [*ONCE, *SELECTED, "--baseline", "a.b.csv", "--tolerance", "5%"]
    run(*broken, *compared, status=1)
    assert_refused("'scaling.csv' exists", *broken, *compared)
    Path("scaling.csv").unlink()
    assert "--baseline a.b.csv --tolerance 5" in run(*with_report("echo $*; exit 3"), *compared, status=3)
    assert_refused("is also the output", *broken, *compared, "--output", "a.b.csv")
    assert_refused("launcher:3: the header lacks", *broken, "--baseline", "launcher")


def test_odd_names_reach_the_report_and_not_the_terminal():
    output = run(*with_report('printf "<%s>" "$@"; exit 1'), *ONCE, *SELECTED, "--output", "-a b.csv")
    assert "<./-a b.csv><--output><./-a b.html>" in output and "`tutti report './-a b.csv'`" in output
    output = run(*FAKE, *ONCE, *SELECTED, status=1, env={"FAILING": "bench*", "ERROR": "a\x1b[2Jb"})
    assert "\x1b" not in output and "a?[2Jb" in output


def test_failed_jobs_block_neither_the_others_nor_the_report():
    command = [*with_report("echo report"), "--ranks", "4 2", "--kinds", "bench"]
    for counts in "2 jobs measured, 0 were there, 5 failed", "0 jobs measured, 2 were there, 5 failed":
        output = run(*command, status=1, env={"SLOTS": "2", "FAILING": "*ring*"})
        assert counts in output and "not enough slots" in output and "\nreport\n" in output
        assert output.endswith("  bench tree, 4 ranks\n  bench ring, 2 ranks\n")
        assert keys() == [("bench", "selected", 2), ("bench", "tree", 2)]
        assert column("note", "failed") == ["this command failed with exit status 1", "out of memory, sorry"]


def batch_job(folder, *options):
    """Returns the command that runs a copy of job.sbatch, as Slurm does."""
    shutil.copy(SCRIPTS / "scaling/job.sbatch", "job")
    write_program("bin/scontrol", "echo n1 n2 n3")
    write_program("bin/srun", f'cd {folder} && exec ./launcher "$@"')
    return [
        "env",
        f"PATH={folder}/bin:{os.environ['PATH']}",
        *("SLURM_JOB_ID=7", "SLURM_JOB_NODELIST=n[1-3]", "SLURM_TASKS_PER_NODE=2(x2),1"),
        f"SLURM_SUBMIT_DIR={ROOT}",
        f"CSV={folder}/scaling.csv",
        *"bash job --no-report --launcher-args --mpi=pmix".split(),
        *("--tutti", folder / "tutti", *options),
    ]


def test_a_slurm_job_uses_srun_and_its_nodes(folder):
    run(*batch_job(folder, *SELECTED))
    assert text_of("job").count("\n#SBATCH --signal=B:USR1@60\n") == 1
    assert column("hosts", "bench") == ["n1=0-1;n2=2-3;n3=4", "n1=0-1", "n1=0-1;n2=2-3"]
    assert "\n# launcher: srun --mpi=pmix\n" in text_of("scaling.csv")
    assert calls()[-1].startswith("-n 4 --nodes=2 --nodelist=n1,n2 --ntasks-per-node=2 ")


def test_a_signal_that_only_the_ranks_of_a_slurm_job_receive(folder):
    run(*batch_job(folder, "--kinds", "command-weak", "--", "sh", "-c", "kill -USR1 $$"), status=75)
    assert csv_rows("scaling.csv") == []


def test_real_measurement_by_an_installed_tutti(folder):
    run("cmake", "--install", BUILD, "--prefix", "installed")
    # As the Python of a virtual environment does, this program hides one in /usr/bin.
    write_program("bin/tac", "echo $RANK $LOCAL_RANK $WORLD_SIZE $MASTER_ADDR $MASTER_PORT >>variables")
    output = run(
        *("installed/bin/tutti-scaling", "--ranks", 3, "--kinds", "bench train command-weak"),
        *("--bench", "-e 4K -n 3 --collective allgather", "--parameters", "10K", "--compute", "1ms"),
        *"--torchrun-variables -- tac".split(),
        env={"PATH": f"{folder}/bin:{os.environ['PATH']}"},
    )
    host, csv = socket.gethostname(), text_of("scaling.csv")
    assert_line(rf"^bench,selected,3,1,{host}=0-2,4092(,[-0-9.e]+){{4}},[^,]*MPI[^,]*,[0-9.]+,", csv)
    assert column("variant", "train-weak") == ["dense", "int8", "auto"]
    assert min(map(float, column("time_us", "train-weak"))) >= 1000
    assert sorted(text_of("variables").splitlines()) == [f"{rank} {rank} 3 {host} 29500" for rank in range(3)]
    assert "wrote scaling.html" in output


def test_real_failures_show_the_command_and_its_output():
    output = run(*RUN, *ONCE, "--kinds", "bench", "--bench", "--algorithm rign", status=1)
    assert_line(rf"run-mpi 2 {TUTTI} bench ", output)
    assert keys() == [] and "rign" in column("note", "failed")[0]


@pytest.mark.long("devices")
@pytest.mark.skipif(not FAKE_TUTTI.exists(), reason="needs a build with simulated GPUs")
def test_real_measurement_on_simulated_gpus():
    options = "--device cuda --parameters 50K --compute 5ms --bench -e64K".split()
    run(*RUN, *ONCE, "--tutti", FAKE_TUTTI, *options)
    assert [variant for _, variant, _ in keys()] == ["selected", "dense", "int8", "auto", "ring", "tree"]
    assert column("library", "bench")[0].startswith("NCCL")
