"""Runs an empty etcd on a private node, and dumps and loads its keys."""

import base64
import contextlib
import json
import tempfile
import urllib.request
from pathlib import Path

from elastic_test import etcd_command
from jobs import Job

ADDRESS = "127.0.0.1:2379"


@contextlib.contextmanager
def server():
    with tempfile.TemporaryDirectory() as directory, Job(Path(directory, "log")) as job:
        job.start(etcd_command(ADDRESS, "http://127.0.0.1:2380"), Path(directory))
        job.wait_for("serving insecure client")
        yield


def request(operation, **fields):
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with without_proxy.open(f"http://{ADDRESS}/v3/kv/{operation}", json.dumps(fields).encode()) as answer:
        return json.load(answer)


def encoded(key):
    return base64.b64encode(key.encode()).decode()


def dump():
    """Maps each key to its value in Base64."""
    pairs = request("range", key=encoded("\0"), range_end=encoded("\0"))["kvs"]
    return {base64.b64decode(pair["key"]).decode(): pair.get("value", "") for pair in pairs}


def load(values):
    for key, value in values.items():
        request("put", key=encoded(key), value=value)
