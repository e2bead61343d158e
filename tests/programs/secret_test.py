"""Tests that jobs, stores and registries admit only processes with the user's default secret.

A process with a home directory of its own stands for another user, or for a node without a shared home.
"""

import contextlib
import re
import shutil
import socket
from pathlib import Path

import pytest
from elastic_test import real_etcd
from jobs import hash_in
from launchers import slurm_variables
from ports import free_port
from programs import CONFIG, TUTTI, Background, mpirun, run, text_of

pytestmark = pytest.mark.skipif(not CONFIG.has_tls, reason="needs OpenSSL")
TRAIN = [TUTTI, "train", "--steps", 5, "--output-dir", ""]
NO_HOME = {"HOME": "/proc/none", "XDG_CONFIG_HOME": None}
OFF = {"TUTTI_SECRET_FILE": "off"}
PREEMPTED = 75


def home(name):
    Path(name).mkdir(exist_ok=True)
    return {"HOME": Path(name).resolve(), "XDG_CONFIG_HOME": None}


def secret_of(name):
    return Path(name, ".config/tutti/secret").resolve()


def ranks_by_hand():
    address = {"WORLD_SIZE": 2, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port()}
    return [address | {"RANK": rank} for rank in (0, 1)]


def ranks_of_slurm():
    return [slurm_variables(rank, [2]) for rank in (0, 1)]


@contextlib.contextmanager
def running(*command, **options):
    with Background(*command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("launcher", [ranks_by_hand, ranks_of_slurm])
def test_a_job_waits_for_the_rank_with_its_secret(launcher):
    first, second = launcher()
    with running(*TRAIN, env=first | home("alice")) as job:
        strangers = [Background(*TRAIN, env=second | home("bob"), log=f"bob{each}.log") for each in range(3)]
        for stranger in strangers:
            assert "it has a different secret" in stranger.finish(2)
        shutil.copy(secret_of("alice"), secret_of("bob"))
        run(*TRAIN, env=second | home("bob"))
        output = job.finish(0)
    assert output.count("different secret") == 1
    assert hash_in(output) == hash_in(run(*TRAIN, "--ranks", 2))


def test_a_job_without_a_home_directory_needs_a_choice():
    first, second = ranks_by_hand()
    assert "set TUTTI_SECRET_FILE" in run(*TRAIN, env=first | NO_HOME, status=2)
    with running(*TRAIN, env=first | NO_HOME | OFF) as job:
        run(*TRAIN, env=second | NO_HOME | OFF)
        job.finish(0)


def test_a_rank_may_name_a_copy_of_the_default_secret():
    first, second = ranks_by_hand()
    with running(*TRAIN, env=first | home("alice")) as job:
        job.wait_for(secret_of("alice"))
        run(*TRAIN, env=second | NO_HOME | {"TUTTI_SECRET_FILE": secret_of("alice")})
        job.finish(0)


def test_own_launcher_and_private_store_need_no_secret():
    run(*TRAIN, "--ranks", 2, env=NO_HOME)
    run(*TRAIN, "--ranks", 2, "--sync", "registry", env=NO_HOME)
    run(*TRAIN, "--elastic", "--output-dir", "run", env=NO_HOME)


@pytest.mark.mpi("openmpi")
@pytest.mark.parametrize("uses_mpi", ["on", "off"])
def test_mpirun_needs_no_default_secret(uses_mpi):
    run(*mpirun(2, "openmpi"), *TRAIN, env=home("alice") | {"TUTTI_MPI": uses_mpi})
    assert not secret_of("alice").exists()


def test_a_registry_serves_only_its_user():
    port = free_port()
    client = [*TRAIN, "--sync", f"registry:address=127.0.0.1:{port}"]
    with running(
        TUTTI, "registry", "--port", port, "--output-dir", "registry", env=home("alice")
    ) as registry:
        registry.wait_for(registry.log, "listening")
        assert "it has a different secret" in run(*client, env=home("bob"), status=2)
        assert "it requires a secret" in run(*client, env=OFF, status=2)
        run(*client, env=home("alice"))


@pytest.fixture(params=["directory", pytest.param("etcd", marks=pytest.mark.long("elastic"))])
def open_store(request):
    """A store that other users can write to."""
    if request.param == "directory":
        Path("store").mkdir()
        Path("store").chmod(0o777)
        yield "store"
        return
    with real_etcd() as address:
        yield f"etcd://{address}/run"


def worker(store, directory, *options):
    return [TUTTI, "train", "--elastic", "--store", store, "--output-dir", directory, "--epochs", 3, *options]


@pytest.mark.parametrize("has_secret", [True, False])
def test_a_store_passes_to_another_secret_only_when_its_workers_are_gone(open_store, has_secret):
    alice = home("alice") | ({} if has_secret else OFF)
    # The worker cannot finish, since it waits for a second one.
    command = worker(open_store, "run", "--min-ranks", 2)
    with running(*command, env=alice) as first:
        first.wait_for(first.log, "waiting for more")
        output = run(*command, "--output-dir", "other", env=home("bob"), status=2)
        fix = f"scp -p {socket.gethostname()}:.config/tutti/secret {secret_of('bob')}"
        assert (fix if has_secret else "TUTTI_SECRET_FILE=off") in output
        run(*command, env=alice)
        first.finish(0)
    # The complete run is not repeated, and another run may follow it.
    assert "complete" in run(*command, "--output-dir", "other", env=home("bob"))
    assert re.search("^epoch", run(*worker(open_store, "next", "--seed", 5), env=home("bob")), re.MULTILINE)
    run(TUTTI, "status", open_store, env=home("bob"))


def test_a_live_run_does_not_notice_another_secret_and_survives_the_loss_of_its_own(open_store):
    command = worker(open_store, "run")
    with running(*command, "--stragglers", "1s", env=home("alice")) as first:
        first.wait_for(first.log, "1 rank begins")
        for stranger in (worker(open_store, "other"), [TUTTI, "status", open_store]):
            assert "scp -p" in run(*stranger, env=home("bob"), status=2)
        assert "generation 1" in run(TUTTI, "status", open_store, env=home("alice"))
        first.terminate()
        first.finish(PREEMPTED)
    assert "warning" not in text_of(first.log)
    secret_of("alice").unlink()
    assert "had a different secret" in run(*command, env=home("alice"))
    run(TUTTI, "status", open_store, env=home("alice"))


@pytest.mark.parametrize("secret", ["off", "job.secret"])
def test_a_stopped_run_resumes_with_another_setting_of_the_secret(open_store, secret):
    Path("job.secret").write_text("a passphrase that is long enough")
    command = worker(open_store, "run")
    with running(*command, "--stragglers", "1s", env=home("alice")) as first:
        first.wait_for(first.log, "1 rank begins")
        first.terminate()
        first.finish(PREEMPTED)
    assert f"scp -p {socket.gethostname()}:" in run(TUTTI, "status", open_store, env=home("bob"), status=2)
    assert "had a different secret" in run(*command, env={"TUTTI_SECRET_FILE": secret})


def test_of_workers_that_start_together_with_different_secrets_only_one_stays(open_store):
    names = ("alice", "bob")
    with contextlib.ExitStack() as stack:
        workers = [
            stack.enter_context(
                running(
                    *worker(open_store, f"run-{name}", "--stragglers", "1s"),
                    env=home(name) | {"TUTTI_HOST_TIMEOUT": 400},
                    log=f"{name}.log",
                )
            )
            for name in names
        ]
        for each in workers:
            each.wait_for(each.log, "1 rank begins|different secret")
        assert sorted("1 rank begins" in text_of(each.log) for each in workers) == [False, True]
