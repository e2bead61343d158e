"""The types of the extension module. Edit this file together with bridges/torch/module.cpp."""

from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from enum import Enum
from typing import Final

import torch
from torch._C._distributed_c10d import Backend as _Backend
from torch.distributed import Store

# Process groups

class Backend(_Backend):
    def __init__(
        self,
        store: Store,
        rank: int,
        size: int,
        timeout: timedelta,
        common_host: str,
        name: str,
        group_name: str = "",
        spans_world: bool = False,
        waits_for_reconfigure: bool = False,
        is_elastic: bool = False,
    ) -> None: ...
    def allocate(self, bytes: int) -> torch.Tensor: ...
    def network(self) -> Network: ...
    def perform_nocolor_split(self, device: object, /) -> None: ...
    def _set_default_timeout(self, timeout: timedelta) -> None: ...

def concatenate_as_float(vectors: list[torch.Tensor], /) -> torch.Tensor: ...
def hash_of(values: torch.Tensor, /) -> int: ...
def accept_sigterm_only_from_parent() -> None: ...
def watch_interrupts() -> None: ...
def drain_groups() -> None: ...
def finish_process() -> None: ...

# Methods and codecs

class Option:
    class Kind(Enum):
        number = ...
        real = ...
        choice = ...
        flag = ...
        text = ...

    kind: Final[Kind]
    name: Final[str]
    fallback: Final[str]
    alternatives: Final[list[str]]
    meaning: Final[str]

class CatalogEntry:
    name: Final[str]
    summary: Final[str]
    options: Final[list[Option]]
    keeps_zeros: Final[bool]

class Advice:
    rate_factor: Final[float]
    without_momentum: Final[bool]
    reason: Final[str]

def list_methods() -> list[CatalogEntry]: ...
def list_codecs() -> list[CatalogEntry]: ...
def find_codec(codec: str, /) -> CatalogEntry | None: ...
def why_no_gpu_kernels() -> str: ...
def split_setting(setting: str, /) -> tuple[str, str]: ...
def codec_advice(codec: str, /) -> Advice: ...
def method_advice(method: str, /) -> Advice: ...
def may_return_to_bsp(method: str, lists_optimizer_state: bool, /) -> bool: ...

# The launcher's job

class Launcher:
    class Kind(Enum):
        none = ...
        open_mpi = ...
        mpich = ...
        pmix = ...
        slurm = ...
        torchrun = ...
        tutti = ...

    kind: Final[Kind]
    name: Final[str]
    rank: Final[int]
    size: Final[int | None]
    local_rank: Final[int | None]
    local_size: Final[int | None]
    offers_mpi: Final[bool]
    job: Final[str]
    master_host: Final[str]

class Network:
    transport: Final[str]
    interface: Final[str]
    address: Final[str]
    hosts: Final[list[str]]

def start_session(threads: int, timeout: float) -> tuple[Network, list[int], str]:
    """Returns the network of the job, the node of each rank, and the MPI library."""

def broadcast_in_job(text: str, /) -> str: ...
def end_session() -> None: ...

# Elastic runs

class Membership:
    def __init__(
        self,
        store: str | Store,
        host: str,
        min_ranks: int,
        max_ranks: int,
        expected_ranks: int,
        identity: str,
        timeout: float,
        host_timeout: float,
        on_wait: Callable[[bool], object] | None,
    ) -> None: ...
    def generation(self) -> tuple[int, int, int, bool, str]:
        """Returns the fields of membership.Generation, and a description of what has changed."""

    def someone_waits(self) -> bool: ...
    def set_site_size(self, ranks: int, /) -> None: ...
    def add_identity(self, lines: str, /) -> None: ...
    def abort(self) -> None: ...
    def close(self) -> None: ...

# Synchronization

class Role(Enum):
    parameter = ...
    buffer = ...
    statistic = ...
    momentum = ...
    second_moment = ...

class Traits:
    is_bulk_synchronous: Final[bool]
    averages_parameters: Final[bool]
    has_outer_momentum: Final[bool]
    amplifies_jumps: Final[bool]
    has_phases: Final[bool]
    is_lockstep: Final[bool]
    skips_steps: Final[bool]
    remembers_model: Final[bool]
    depends_on_gradients: Final[bool]
    changes_momentum: Final[bool]
    is_local_sgd: Final[bool]
    averages_second_moments: Final[bool]
    weights_replicas: Final[bool]
    may_enable_pace: Final[bool]
    may_return_to_bsp: Final[bool]

class Statistics:
    exchanges: Final[int]
    exchanges_due: Final[int]
    exchanges_dropped: Final[int]
    sent_bytes: Final[int]
    pace: Final[float]
    shortfall: Final[float]
    drops: Final[int]
    plan: Final[str]

class Tensor:
    def __init__(
        self,
        name: str,
        count: int,
        rows: int,
        role: Role,
        compress: bool,
        fragment: int,
        dtype: torch.dtype | None,
        values: torch.Tensor | None,
        has_bf16_gradient: bool,
    ) -> None: ...

class State:
    def __init__(self, entries: Mapping[str, torch.Tensor | int | float | str], /) -> None: ...

class ContinuedSetting:
    setting: Final[str]
    is_unchanged: Final[bool]

def stored_setting(saved: State, /) -> str: ...
def continue_setting(stored: str, given: str, ranks: int, /) -> ContinuedSetting: ...

class Request:
    wants_gradient: Final[bool]
    shares_gradient: Final[bool]
    step: Final[int]
    rate_factor: Final[float]
    replica_ranks: Final[int]

class Synchronizer:
    def __init__(
        self,
        ranks: Backend | Synchronizer | Membership,
        tensors: Sequence[Tensor],
        method: str,
        codec: str,
        steps: int,
        seed: int,
        totals: int,
        uneven_data: bool,
        access: Callable[[int, int, torch.Tensor, bool], object] | None,
        gpu: torch.device | None,
        pack_state: Callable[[bool], bytearray] | None = None,
        unpack_state: Callable[[bytes], object] | None = None,
        journal: str = "",
        replay: str = "",
        is_constant: Callable[[int], bool] | None = None,
        adam_betas: tuple[float, float] | None = None,
        max_over_shards: Callable[[list[float]], list[float]] | None = None,
        lists_optimizer_state: bool | None = None,
    ) -> None: ...
    def next(self, until: int, /) -> Request | None: ...
    def next_without_data(self, until: int, /) -> Request | None: ...
    def average_in_replica(self) -> None: ...
    def is_late(self) -> bool: ...
    def use_averaged_model(self) -> None: ...
    def use_own_model(self) -> None: ...
    def finish(self) -> None: ...
    def leave(self) -> None: ...
    def request_stop(self) -> None: ...
    def is_stopped(self) -> bool: ...
    def allgather(self, own: Sequence[int], /) -> list[int]: ...
    def broadcast(self, values: torch.Tensor, root: int, /) -> None: ...
    def abort(self) -> None: ...
    def set_batch_size(self, own: int, total: int, /) -> None: ...
    def set_learning_rate(self, rate: float, /) -> None: ...
    def step(self) -> int: ...
    def depends_on_time(self) -> bool: ...
    def traits(self) -> Traits: ...
    def are_replicas_identical(self) -> bool: ...
    def statistics(self) -> Statistics: ...
    def write_gradients(
        self, tensors: Sequence[int], gradients: Sequence[torch.Tensor | None], /
    ) -> None: ...
    def read_gradients(self, tensors: Sequence[int], gradients: Sequence[torch.Tensor], /) -> None: ...
    def write_totals(self, totals: Sequence[float], /) -> None: ...
    def read_totals(self) -> list[float]: ...
    def save(self, gathers_codec: bool, /) -> dict[str, torch.Tensor | int | float | str]: ...
    def restore(self, state: State, /) -> None: ...
