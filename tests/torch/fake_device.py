"""Loads the accelerator of fake_device.cpp, which is built with the tests. Its name is "fake"."""

import contextlib
import ctypes
import functools
import pathlib
import types

import torch

import tutti_torch

# Each of these modes has the effect of leaving out one kind of wait.
# Side streams are those with high priority, so FSDP2 has such streams too.
MISSING_WAITS = (
    "the host does not wait for the caller",
    "the host does not wait for side streams",
    "streams do not wait",
    "reuse device memory",
    "reuse pinned memory",
)
# In the mode "hang", no event completes, and a blocking wait of the host raises an error.
MODES = (*MISSING_WAITS, "hang", "out of memory", "capture", "new threads have another device")


class Stream(torch.Stream):
    def __new__(cls, device=None, priority=0):
        return super().__new__(cls, "fake", priority=priority)


class Event(torch.Event):
    def __new__(cls):
        return super().__new__(cls, "fake")


@functools.cache
def load():
    """Makes the device PyTorch's accelerator for the rest of this process, so tests call it only in their
    ranks. Returns the library."""
    torch.utils.rename_privateuse1_backend("fake")
    library = ctypes.CDLL(pathlib.Path(tutti_torch.__file__).parent.parent / "libtutti_fake_device.so")
    module = types.ModuleType("fake")  # what PyTorch expects of torch.cuda
    vars(module).update(
        is_available=lambda: True,
        is_initialized=lambda: True,
        device_count=lambda: 1,
        current_device=lambda: 0,
        set_device=lambda _: None,
        _is_in_bad_fork=lambda: False,
        manual_seed_all=lambda _: None,
        Stream=Stream,
        Event=Event,
        stream=lambda stream: stream,
        current_stream=torch.accelerator.current_stream,
        synchronize=torch.accelerator.synchronize,
    )
    torch._register_device_module("fake", module)
    tutti_torch.register()
    return library


@contextlib.contextmanager
def mode(name):
    assert name in MODES
    load().set_fake_device_mode(name.encode())
    try:
        yield
    finally:
        load().set_fake_device_mode(b"")
