"""Runs PyTorch's own tests of Gloo that need no GPU, from the installed package, which needs
expecttest and numpy.

Usage: BACKEND=gloo|tutti WORLD_SIZE=2 [AS_GLOO=1] [TUTTI_TEST_MPI=NETWORK] \\
       python upstream.py [-v] [TestUpstream.NAME]…
With AS_GLOO, tutti runs the tests that are written for Gloo only.
TUTTI_TEST_MPI needs tests/support and tests/long in PYTHONPATH.
"""

import contextlib
import inspect
import os
import re
import tempfile

os.environ.pop("CI", None)  # PyTorch would write reports for its own CI, with further packages
home = os.environ.setdefault("TEMP_DIR", tempfile.mkdtemp())
for folder in ("barrier", "test_dir", "init_dir"):
    os.makedirs(os.path.join(home, folder), exist_ok=True)

# PyTorch reads the variables above when these modules are imported.
import torch  # noqa: E402
from torch.testing._internal import common_distributed, common_utils  # noqa: E402

import tutti_torch  # noqa: E402

if "AS_GLOO" in os.environ:
    tutti_torch.register("gloo")
for feature in ("ddp", "subgroup", "plugin"):
    common_distributed.DistTestCases.backend_feature[feature].add("tutti")

from torch.testing._internal.distributed.distributed_test import DistributedTest, TestDistBackend  # noqa: E402


class TestUpstream(TestDistBackend, DistributedTest._DistTestBase):
    def setUp(self):
        super().setUp()
        become = None
        if network := os.environ.get("TUTTI_TEST_MPI"):
            from launchers import mpi_job

            stack = contextlib.ExitStack()
            self.addCleanup(stack.close)
            become = stack.enter_context(mpi_job(int(self.world_size), network))

        # A forked rank need not import PyTorch again.
        class Rank(torch.multiprocessing.get_context("fork").Process):
            def run(self):
                if become:
                    become(self._args[0])
                super().run()

        self._start_processes(Rank)


for name, test in inspect.getmembers(TestUpstream, inspect.isfunction):
    if name.startswith("test_") and not getattr(test, "__unittest_skip__", False):
        marks = "".join(
            line for line in inspect.getsourcelines(inspect.unwrap(test))[0] if line.strip().startswith("@")
        )
        if re.search("skip_if_no_gpu|skip_if_lt_x_gpu|require_n_gpus|nccl|cuda", marks):
            setattr(TestUpstream, name, None)
TestUpstream.test_ddp_logging_data_cpu = None  # expects the name gloo in a log

if __name__ == "__main__":
    common_utils.run_tests()
