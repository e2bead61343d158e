"""A C trainer with its own loop: warnings about drift, and checkpoints under kills and on a full disk."""

import os
import random
import re
import subprocess
import time
from pathlib import Path

import numpy as np
import pytest
from binding import Failure, call, on_ranks, struct
from programs import BUILD, CONFIG, ROOT, SCRIPTS, Background, is_long, run, text_of
from waiting import wait_until

pytestmark = pytest.mark.mpi


@pytest.fixture(scope="module")
def trainer(tmp_path_factory):
    program = tmp_path_factory.mktemp("build") / "trainer"
    options = ["-std=c99", "-O2", "-Wall", "-Wextra", "-Werror", f"-I{ROOT}/include", f"-L{BUILD}"]
    source = ROOT / "tests/c_api/trainer.c"
    run(CONFIG.cc, *options, source, f"-Wl,-rpath,{BUILD}", "-ltutti_c", "-lm", "-o", program)
    return program


@pytest.fixture
def train(trainer):
    """Runs a job, and returns its output and its errors."""
    return lambda ranks, *arguments, status=0: run(
        SCRIPTS / "run-mpi", ranks, trainer, *arguments, status=status
    )


def loss_in(output):
    return float(re.search(r"^loss (\S+)", output, re.M)[1])


def last_saved(log):
    return max(map(int, re.findall(r"saved (\d+)\n", text_of(log))), default=0)


def drift_in(output):
    """Returns the step and the distance of each warning."""
    found = re.findall(r"warning: after step (\d+), the replicas differ.* about (\S+),", output)
    return [(int(step), float(distance)) for step, distance in found]


@pytest.mark.parametrize("method", ["bsp", "bsp+int4", "local:period=8", "auto"])
def test_a_correct_trainer_gets_no_warning(train, method):
    assert "warning" not in train(2, method, 60, "directory=run", "every=25")


def test_weights_that_are_perturbed_only_during_the_backward_pass_get_no_warning(train):
    assert "warning" not in train(2, "bsp", 60, "perturbs=on")


@pytest.mark.parametrize("method", ["bsp", "bsp+int4"])
def test_drift_is_reported_early_and_at_the_end_with_its_size(train, method):
    (early, _), (last, distance) = drift_in(train(2, method, 40, "mistake=own-gradient", "weights=on"))
    assert (early, last) == (4, 40)
    first, second = (np.fromfile(f"weights-{rank}", np.float32) for rank in range(2))
    assert distance == pytest.approx(np.linalg.norm(first - second) / np.linalg.norm(first), rel=0.3)


def test_drift_that_begins_late_is_reported_at_the_end(train):
    assert [step for step, _ in drift_in(train(3, "bsp", 40, "mistake=late-skip"))] == [40]


def test_drift_is_reported_after_a_resume(train):
    train(2, "bsp", 20, "directory=run")
    assert drift_in(train(2, "bsp", 40, "directory=run", "mistake=own-gradient"))[0][0] == 24


def test_drift_is_reported_in_an_elastic_run(trainer):
    command = [trainer, "bsp", 20, "store=store", "mistake=own-gradient"]
    first = Background(*command, log="a")
    second = Background(*command, log="b")
    first.finish(0)
    second.finish(0)
    assert [step for step, _ in drift_in(text_of("a") + text_of("b"))] == [4, 20]


@pytest.mark.parametrize("method", ["bsp", "local:period=8+int4"])
def test_a_run_of_four_ranks_reaches_its_loss_on_three_and_on_five(train, method):
    losses = [loss_in(train(4, method, 300, f"seed={seed}")) for seed in range(3)]
    expected, spread = losses[0], max(losses) - min(losses)
    assert loss_in(train(4, method, 100)) > 1.1 * expected, "the remaining steps would not show a new start"
    for ranks in (3, 5):
        train(4, method, 200, f"directory=run-{ranks}")
        output = train(ranks, method, 300, f"directory=run-{ranks}")
        assert "begins at 200" in output and "4 ranks have saved it" in output
        assert loss_in(output) == pytest.approx(expected, abs=max(spread, 0.02 * expected))


@pytest.mark.scales("kills")
def test_a_job_that_is_killed_while_it_saves_ends_with_the_bits_of_an_undisturbed_one(trainer, train):
    """The job saves after every step, which takes most of its time."""
    dice = random.Random(1)
    settings = ["ballast=300000", "directory=run", "every=1"]
    saved = kills_inside_a_write = 0
    for _ in range(200 if is_long() else 6):
        job = Background(SCRIPTS / "run-mpi", 2, trainer, "local:period=4+int4", 10**6, *settings)
        job.wait_for("log", "begins at")
        time.sleep(dice.uniform(0, 0.1))
        ranks = run("pgrep", "-f", f"^{trainer}").split()
        for process in dice.sample(ranks, dice.choice([1, 2])):
            subprocess.run(["kill", "-KILL", process], stderr=subprocess.DEVNULL)
        assert job.wait(120) != 0
        steps = [int(step) for step in re.findall(r"^(?:begins at|saved) (\d+)", text_of("log"), re.M)]
        assert steps[0] in (saved, saved + 1), text_of("log")
        saved = steps[-1]
        kills_inside_a_write += any(Path("run").glob("*.new"))
    print(f"{kills_inside_a_write} kills have left an unfinished file")
    resumed = train(2, "local:period=4+int4", saved + 5, *settings)
    assert loss_in(resumed) == loss_in(train(2, "local:period=4+int4", saved + 5, "ballast=300000"))
    assert len(list(Path("run").glob("*.tutti"))) == 2


@pytest.mark.root
def test_a_full_disk_gives_an_error_and_keeps_the_checkpoint(train):
    settings = ["ballast=100000", "directory=disk/run"]
    os.mkdir("disk")
    run("mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", "disk")  # a checkpoint has 1.2 MB
    try:
        output = train(2, "bsp", 100, *settings, status=1)
        assert "saved 50" in output and re.search("TUTTI_SYSTEM_ERROR.*No space left", output)
        run("mount", "-o", "remount,size=3m", "disk")  # the third checkpoint must replace the first
        output = train(2, "bsp", 200, *settings)
    finally:
        run("umount", "disk")
    assert "begins at 50" in output and loss_in(output) == loss_in(train(2, "bsp", 200, settings[0]))


@pytest.mark.parametrize("method", ["bsp", "local:period=8+int4"])
def test_an_elastic_run_survives_one_kill_and_resumes_after_the_loss_of_all(trainer, train, method):
    command = [trainer, method, 10**6, "store=store", "directory=run", "every=20", "pause=5"]
    first = Background(*command, log="a")
    second = Background(*command, log="b")
    second.wait_for("b", "saved")
    second.kill()
    wait_until(lambda: last_saved("a") >= last_saved("b") + 60, lambda: text_of("a"))
    first.kill()
    saved = last_saved("a")
    third = Background(*command, "members=1", log="c")
    third.wait_for("c", r"saved ([3-9]\d\d|\d{4})")
    third.kill()
    assert int(re.search(r"begins at (\d+)", text_of("c"))[1]) >= saved
    assert loss_in(train(2, method, 1, "directory=run")) < loss_in(train(2, method, 150))


def test_the_size_of_the_program_state_must_match():
    def body(comm, _rank):
        weights = np.zeros(3, np.float32)
        sync = call("sync_create", comm, struct("tensor", count=3, values=weights.ctypes.data), 1, None)
        call("sync_checkpoint", sync, b"run", b"12345", 5)
        with pytest.raises(Failure, match="has 5 bytes of program state, but `bytes` is 12"):
            call("sync_resume", sync, b"run", weights, 12)
        call("sync_resume", sync, b"run", None, 0)

    on_ranks(2, body)


def test_drift_within_a_site_is_reported():
    Path("site.cpp").write_text("""
        #include <tutti/tutti.hpp>
        int main() {
          tutti::Session session;
          tutti::Membership members(tutti::open_store("store"));
          std::vector<float> w(4), g(4, 1);
          tutti::Synchronizer sync(members, session.world(), {{.name = "w", .values = w, .gradient = g}});
          while (const auto step = sync.begin(9)) {
            if (sync.reduce()) w[0] -= (1 + step->rank) * g[0];  // the learning rate depends on the rank
          }
          sync.finish();
        }""")
    run(
        CONFIG.cxx,
        "-std=c++20",
        f"-I{ROOT}/include",
        "site.cpp",
        f"-L{BUILD}",
        f"-Wl,-rpath,{BUILD}",
        "-ltutti",
    )
    output = run(SCRIPTS / "run-mpi", 2, "./a.out")
    assert drift_in(output) == [(4, 0.5), (9, 0.5)] and "ranks 0 and 1 of this site" in output
