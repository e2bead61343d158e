"""The stores of `tutti train --elastic`, in a directory and in etcd."""

import json
import os
import shlex
from pathlib import Path

from programs import TUTTI, Background, run

from stored import etcd
from stored.models import continued, exported

PREEMPTED = 75  # the exit status of a worker that has left, and of `tutti status` for its run
ETCD_STORE = f"etcd://{etcd.ADDRESS}/run"


def worker(item, store=None):
    options = ["--store", store] if store else []
    return [TUTTI, "train", "--elastic", *shlex.split(item.args), "--output-dir", "run", *options]


def write_elastic(item, store=None):
    """A preemption notice ends the run after its first epoch."""
    with Background(*worker(item, store), "--stragglers", "50ms", log="../log") as process:
        process.wait_for(process.log, "^epoch")
        process.terminate()
        process.finish(PREEMPTED)


def read_elastic(item, store=None):
    saved = exported("run").weights
    run(TUTTI, "status", store or "run/members", status=PREEMPTED)
    run(*worker(item, store), "--log-steps")
    return continued("run", saved)


def write_finished(item):
    run(*worker(item))


def read_finished(item):
    """A worker that a scheduler starts again must find the run complete. One with more steps continues it."""
    run(TUTTI, "status", "run/members")
    run(*worker(item), "--log-steps")
    assert not Path("run/steps.jsonl").exists(), "the worker has trained again"
    saved = exported("run").weights
    run(*worker(item), "--log-steps", "--steps", item.until)
    return continued("run", saved)


def install_default_secret():
    """A store in etcd opens only with the default secret of its user, so all releases share this one."""
    config = Path("../config").resolve()
    (config / "tutti").mkdir(mode=0o700, parents=True, exist_ok=True)
    (config / "tutti/secret").write_text("the secret of the stored files, which protects nothing\n")
    os.environ["XDG_CONFIG_HOME"] = str(config)  # only in the process of the private node


def write_etcd(item):
    install_default_secret()
    with etcd.server():
        write_elastic(item, ETCD_STORE)
        Path("etcd.json").write_text(json.dumps(etcd.dump(), indent=1) + "\n")


def read_etcd(item):
    install_default_secret()
    with etcd.server():
        etcd.load(json.loads(Path("etcd.json").read_text()))
        return read_elastic(item, ETCD_STORE)
