"""Looks at runs of `tutti train --elastic` as an operator would, with only `tutti status`."""

import json
import re
import shutil
import signal

import pytest
from elastic_test import Run
from programs import CONFIG, TUTTI, execute
from waiting import HANG_SECONDS


def status(store, *options, **variables):
    return execute(TUTTI, "status", store, *options, env=variables)


def await_status(run, exit_status, states, condition=lambda _: True):
    """Returns the JSON object as soon as the members have these states."""

    def look():
        result = status(run.folder / "run", "--json", "--timeout", "1", **run.variables or {})
        if result.returncode != exit_status:
            return None
        found = json.loads(result.stdout)
        return sorted(each["state"] for each in found["members"]) == states and condition(found) and found

    return run.wait_until(look, f"status {exit_status} with {states}")


def with_other_protocol(folder):
    """Returns a copy of the program that has another network protocol."""
    program = folder / "other-version"
    program.touch(0o700)
    program.write_bytes(re.sub(rb"TUTTI/0\d", b"TUTTI/99", TUTTI.read_bytes()))
    return program


def test_the_life_of_a_run(tmp_path):
    with Run(tmp_path, "--sync", "local:period=8", "--min-ranks", 2) as run:
        run.add()
        assert "it has 1, and needs 2" in await_status(run, 3, ["joining"])["findings"][0]
        run.add()
        found = await_status(run, 0, ["training"] * 2, lambda found: found["step"] > 20)
        for member in found["members"]:
            assert member["last_exchange"] == 8 * member["exchanges"] >= member["step"] - 8

        keys = sorted((tmp_path / "run/members").iterdir())
        run.send(signal.SIGSTOP, 1)
        finding = await_status(run, 3, ["frozen", "waiting"])["findings"][0]
        assert f"pid {run.processes[1].pid})" in finding
        run.send(signal.SIGCONT, 1)
        assert await_status(run, 0, ["training"] * 2)["generation"] == 1
        assert sorted((tmp_path / "run/members").iterdir()) == keys

        assert run.stop() == await_status(run, 75, [])["step"]
        run.grow_to(2)
        await_status(run, 0, ["training"] * 2)
        run.send(signal.SIGTERM, 2)
        assert len(await_status(run, 3, ["left", "regrouping"])["findings"]) == 1  # too few members
        run.send(signal.SIGKILL, 3)
        await_status(run, 75, ["dead", "left"])


def test_a_complete_run_and_no_run(tmp_path):
    with Run(tmp_path, steps=5) as run:
        run.add()
        assert run.processes[0].wait(HANG_SECONDS) == 0
    result = status(tmp_path / "run")
    assert result.returncode == 0 and result.stdout.startswith("complete after step 5 (run ")

    (tmp_path / "empty").mkdir()
    for name, reason in {"empty": "no elastic run has used", "missing": "there is no directory"}.items():
        result = status(tmp_path / name)
        assert result.returncode == 2 and reason in result.stderr
    assert not any((tmp_path / "empty").iterdir()) and not (tmp_path / "missing").exists()
    assert status("etcd://127.0.0.1:1/run").returncode in (1, 2)  # 2 without libcurl


def test_another_protocol_is_refused_only_while_its_workers_live(tmp_path):
    other_version = with_other_protocol(tmp_path)
    with Run(tmp_path, "--min-ranks", 2, variables={"TUTTI_HOST_TIMEOUT": "4"}) as run:
        for states, exit_status in ((["joining"], 3), (["training"] * 2, 0)):
            run.add()
            await_status(run, exit_status, states)
            for arguments in (["status", "run"], run.command[1:]):
                result = execute(other_version, *arguments, cwd=tmp_path)
                assert result.returncode == 2 and "has the protocol version TUTTI/99" in result.stderr
        for number, process in enumerate(run.processes):
            run.send(signal.SIGKILL, number)
            process.wait(HANG_SECONDS)
    result = execute(other_version, "status", "run", cwd=tmp_path)
    assert result.returncode == 75 and result.stdout.count(" dead") == 2


@pytest.mark.skipif(not CONFIG.has_tls, reason="needs OpenSSL")
def test_who_cannot_connect_learns_why_and_leaves_the_run_alone(tmp_path):
    for name in ("right", "wrong"):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(name * 8)
    secret = {"TUTTI_SECRET_FILE": str(tmp_path / "right")}
    other_version = with_other_protocol(tmp_path)

    with Run(tmp_path, variables=secret) as run:
        run.add()
        await_status(run, 0, ["training"])
        # In this copy, the member replies to no join request, as if it could not reach the store.
        shutil.copytree(tmp_path / "run/members", tmp_path / "copy")
        for program, variables, reason in [
            (TUTTI, {}, "this process has TUTTI_SECRET_FILE not set"),
            (TUTTI, {"TUTTI_SECRET_FILE": str(tmp_path / "wrong")}, "use the same secret"),
            (TUTTI, secret | {"TUTTI_ENCRYPT": "off"}, "this process has TUTTI_ENCRYPT off"),
            (other_version, secret, "this process has the protocol version TUTTI/99"),
        ]:
            for arguments in (["status", "run"], run.command[1:], [*run.command[1:], "--store", "copy"]):
                result = execute(program, *arguments, cwd=tmp_path, env=variables)
                assert result.returncode == 2 and reason in result.stderr, result.stderr
        assert await_status(run, 0, ["training"])["generation"] == 1
