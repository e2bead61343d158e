"""Runs commands as a user who has upgraded tutti, and has kept the old programs."""

import contextlib
import os
import signal
from pathlib import Path

from private_node import on_private_node
from programs import BUILD, CONFIG, ROOT, Background, text_of

from old_programs.last_release import FILES

HANG_SECONDS = 900


def write_file(name, contents):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(contents)


def make_checkout():
    """Fills the working directory with the old pages and examples, and links it to today's build.

    The headers and scripts are also today's. The old headers are in old/include.
    """
    for name, contents in FILES.items():
        write_file(name if name.startswith(("docs/", "examples/")) else f"old/{name}", contents)
    for name in ("benchmarks", "include", "scripts", "tools"):
        Path(name).symlink_to(ROOT / name)
    for name in ("build", "home"):
        Path(name).mkdir()
    # The pages compile examples into build/, and must not write through a link.
    compiled = {Path(name).stem for name in FILES if name.startswith("examples/")}
    for entry in BUILD.iterdir():
        if entry.name not in compiled:
            Path("build", entry.name).symlink_to(entry)


def run_in_group(script):
    home = Path("home").resolve()
    variables = {
        "HOME": home,
        "XDG_CACHE_HOME": home / "cache",
        "TUTTI_BUILD": Path("build").resolve(),  # Python scripts follow their links to ROOT/build
        "TUTTI_TUNING_FILE": None,
        "PYTHON": CONFIG.torch_python,
        "PYTHONPATH": BUILD / "python",
        "PYTHONDONTWRITEBYTECODE": 1,
        "OMP_NUM_THREADS": 1,
    }
    shell = Background("bash", "-euo", "pipefail", "-c", script, env=variables, log="shell.log")
    try:
        status = shell.wait(HANG_SECONDS)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGTERM)  # what a failed script has left in the background
    assert status == 0, f"exit status {status} of:\n{script}\n{text_of(shell.log)[-10000:]}"


def run_script(script):
    """Runs a shell script, which must succeed. The private node frees the ports that the pages name."""
    on_private_node("localhost", run_in_group, script)
