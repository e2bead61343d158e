"""Tells scripts/lint which files are new. The stricter checks apply to these, but not to older files."""

import subprocess
import sys

BASELINE = "ee0df37ae0e5c7a1b2e65da60b97b2afa6680d99"  # version 0.5.0; later releases do not move it


def git(*arguments: str, check: bool = True) -> list[str]:
    result = subprocess.run(["git", "-c", "core.quotePath=off", *arguments], capture_output=True, text=True)
    if check and result.returncode != 0:
        sys.exit(f"lint: git {' '.join(arguments)}: {result.stderr.strip()}")
    return result.stdout.splitlines()


def baseline() -> str:
    """A repository that began as a copy of the source has another history, so its first commit serves."""
    if git("rev-parse", "--verify", "--quiet", f"{BASELINE}^{{commit}}", check=False):
        return BASELINE
    if git("rev-parse", "--is-shallow-repository") == ["true"]:
        sys.exit(f"lint: this shallow clone lacks the commit {BASELINE[:8]}; run `git fetch --unshallow`")
    return git("rev-list", "--max-parents=0", "HEAD")[-1]


def renames(*command: str) -> list[list[str]]:
    """Returns the old and the new name of each file that a command of git shows as moved."""
    lines = git(*command, "--find-renames", "-l0", "--diff-filter=R", "--name-status", "--")
    return [line.split("\t")[1:] for line in lines if line]


def new_among(files: list[str]) -> list[str]:
    """Returns those files that the baseline does not have, under this name or an earlier one."""
    base = baseline()
    old = set(git("ls-tree", "-r", "--name-only", base))
    # A comparison with the baseline alone would lose sight of a moved file once half of it has changed.
    for before, after in [
        *renames("log", "--reverse", "--topo-order", "--format=", f"{base}..HEAD"),
        *renames("diff", "HEAD"),
        *renames("diff", base),
    ]:
        if before in old:
            old.add(after)
    return [path for path in files if path not in old]
