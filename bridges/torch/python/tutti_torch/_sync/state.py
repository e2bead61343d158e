"""The state of a run, for checkpoints.

PyTorch expects one logical state, whose keys mean the same on all ranks. So what differs between ranks has
keys of its own:

    "step"              completed steps of the run
    "run"               a Header as a JSON string; see state_format.py
    "scheduler"         the state of scheduler=
    "outer optimizer"   "global model" and "momentum", by parameter. See shards.py for the keys of shards.
    "replica N"         "shard K": weights and optimizer state by parameter, which the ranks of a replica with
                                   the same shards have alike
                        "rank R": a _RankState with the rest

A value in a tuple of one element is opaque to torch.distributed.checkpoint (DCP). DCP replaces such a value
as a whole, whatever its size, and so can load an optimizer state that does not exist yet. DCP loads only the
keys that it is shown, so a run that has not begun has all keys too, with empty tuples.

A run resumes *exactly* if every rank has its part, from the same layout, setting and step. Otherwise all
replicas go on from replica 0, as the program has loaded it, and from the outer optimizer. The engine then
takes over what a codec has not sent yet, from the parts of the saved replicas; see hand_over.hpp.

A site is a single replica, so the program's own checkpoint has its weights. Only its leader has "run" and
"outer optimizer", as whole tensors. If batches() continues loaders, all its ranks have "loader positions".
"""

import contextlib
import dataclasses
import functools
import logging
import mmap
import sys
import warnings
from collections.abc import Collection
from typing import Any, NamedTuple, TypedDict

import torch
from torch.optim import Optimizer

from .. import engine
from .._backend.groups import assign, is_dtensor, local
from .._backend.values import short_hash
from .._model import optimizers
from .._model.replica import copy_to_host
from .._stored_format import NewerFormatError
from .._torch_private import map_tensors
from . import distributed_checkpoint
from .epochs import Positions
from .hand_over import HandOver, has_replicas
from .run import Run
from .shards import SavedShards, shard_key
from .state_format import Header, OuterArray, StateDict, upgraded

_Entries = dict[str, torch.Tensor | int | float | str]  # of tutti::Synchronizer::save()

_log = logging.getLogger("tutti")
# The names of some entries.
_GLOBAL_MODEL = "method/center"
_PLAN = "method/plan"
_SETTING = "setting"
_ABSENCES = "method/absences"
# A program may resume with other settings. The other numbers in a parameter group are state, as in Prodigy.
_SETTINGS = (*optimizers.SCHEDULED, "initial_lr", "eps", "foreach", "fused", "capturable")
_NO_STATE = -1  # in place of a step


class _RankState(TypedDict):
    """What only one rank has. It is a plain dict, since torch.load() refuses classes by default."""

    step: int  # these two tell whether the rest of the state was saved at the same time
    run: str
    engine: _Entries  # such as residuals and an exchange in flight
    # The program saves this rank's replica or the averaged model. These samples recognize them.
    own_sample: torch.Tensor
    averaged_sample: torch.Tensor | None
    optimizers: list[StateDict] | None  # without the state of parameters; None if all replicas are identical
    buffers: dict[str, torch.Tensor]
    loader_positions: dict[int, int]


class _Offer(NamedTuple):
    """What a rank tells the others about its pending state."""

    step: int = _NO_STATE
    header_hash: int = 0
    has_own_part: int = False
    has_outer_state: int = False
    has_other_weights: int = False


def _progress_of_member(entries: _Entries) -> dict[str, Any]:
    """Returns which run an engine's state belongs to, and which exchanges and steps its replica has."""
    progress: dict[str, Any] = {"run_id": entries.get("run_id", 0)}
    for key, value in entries.items():
        name = key.removeprefix("rank/0/")
        if name == _ABSENCES and isinstance(value, torch.Tensor):
            progress[name] = value.tolist()
        elif name.startswith("method/") and isinstance(value, int):
            progress[name] = value
    return progress


def _entries_of_progress(progress: dict[str, Any], has_global_model: bool) -> _Entries:
    """Undoes _progress_of_member()."""
    if not has_global_model:  # the method begins anew
        return {name: progress[name] for name in ("run_id", "method/model_version") if name in progress}
    entries = dict(progress)
    if _ABSENCES in progress:
        entries[_ABSENCES] = torch.tensor(progress[_ABSENCES], dtype=torch.uint64, device="cpu")
    return entries


def _state_in_group(group: dict[str, Any]) -> StateDict:
    return {
        key: value
        for key, value in group.items()
        if key not in _SETTINGS and (type(value) in (bool, int, float) or torch.is_tensor(value))
    }


def _copy_placed_like(template: torch.Tensor, saved: object) -> object:
    """Copies a saved tensor. The copy is a DTensor if `template` is one, and has a shard of that shape."""
    if not isinstance(saved, torch.Tensor):
        return saved
    if not is_dtensor(template) or local(template).shape != saved.shape or saved.dim() == 0:
        return saved.clone()
    placed = torch.empty_like(template, dtype=saved.dtype)
    local(placed).copy_(saved)
    return placed


def _lazy_zeros(count: int) -> torch.Tensor:
    """Unlike those of torch.zeros(), these fp32 zeros take no memory until they are overwritten."""
    pages = mmap.mmap(-1, max(count, 1) * torch.float32.itemsize, flags=mmap.MAP_PRIVATE)
    return torch.frombuffer(pages, dtype=torch.float32)[:count]


def _describe_placement(placement: Any) -> str:
    if placement.is_replicate():
        return "Replicate()"
    if placement.is_partial():
        return f"Partial({placement.reduce_op})"
    if hasattr(placement, "split_factor"):
        return f"_StridedShard(dim={placement.dim}, sf={placement.split_factor})"
    return f"Shard(dim={placement.dim})"


def _describe_sharding(tensor: torch.Tensor, run: Run, replicas: int | None) -> tuple[str, tuple[int, ...]]:
    """States have a hash of the result, so it must not change with the release of tutti or of PyTorch."""
    if not is_dtensor(tensor):
        return "", ()
    placements = ", ".join(map(_describe_placement, tensor.placements))
    shape = list(tensor.device_mesh.shape)
    for dimension, group in enumerate(tensor.device_mesh.get_all_groups() if replicas else ()):
        if replicas and run.parallelism.crosses(group):
            shape[dimension] = shape[dimension] // run.rail.size() * replicas
    return f"({placements}{',' if len(tensor.placements) == 1 else ''})", tuple(shape)


def _layout_of(run: Run, replicas: int | None = None) -> str:
    """Returns a text that is equal for jobs whose ranks hold and exchange the same values.

    With `replicas`, it describes a job like this one that has so many replicas.
    """
    inside = run.parallelism.inside
    ranks = inside.size() if inside else 1
    job = "an elastic run" if run.membership else f"{replicas or run.rail.size()} replicas of {ranks} ranks"
    sharding = [
        (name, *_describe_sharding(each, run, replicas)) for name, each in run.replica.trained.items()
    ]
    return f"{job} ({short_hash([sharding, run.replica.treatment])})"


class State:
    """Saves the state of a run, and begins the run from a loaded one."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._replica = run.replica
        self._parallelism = run.parallelism
        self.pending: StateDict = {}  # the loaded state that waits for start(), if not empty
        self._is_of_this_job = False  # whether the pending state has this job's layout and setting
        self.positions = Positions()
        self._is_follower = run.site is not None and not run.site.is_leader
        self._is_model_newer = False  # whether the program has loaded weights after the pending state
        # The averaged model that the program has loaded, if this rank's weights have replaced it.
        self._loaded_averaged_model: dict[str, torch.Tensor] = {}
        self._averaged_samples: dict[int, torch.Tensor] = {}  # by step; only of the latest averaged model

        across = run.parallelism.across
        inside = run.parallelism.inside
        has_zero = any(optimizers.holder_of_state(each) is not each for each in run.replica.optimizers)
        self._replica_key = f"replica {across.rank() if across else 0}"
        self._rank_key = f"rank {inside.rank() if inside else 0}"
        self._shard_key = f"shard {self._rank_key if has_zero else run.parallelism.shard}"
        shapes = sorted((name, tuple(each.shape)) for name, each in run.replica.trained.items())
        setting = run.continue_setting("").setting
        self._header = Header(model=short_hash(shapes), layout=_layout_of(run), setting=setting)
        self._hand_over = HandOver(run, self._rank_key, self._shard_key, functools.partial(_layout_of, run))

    def at_step(self, step: int) -> StateDict:
        """Returns a state that has nothing but a step."""
        return {"step": step, "run": self._header.to_json(), "scheduler": (None,), "outer optimizer": {}}

    def note_averaged_model(self, sample: torch.Tensor) -> None:
        self._averaged_samples = {self._run.step(): sample}

    # ---- The arrays of the outer optimizer, which the engine keeps flat

    def _expected_arrays(self, may_adopt_options: bool = False) -> list[str]:
        """The options of a state that is yet to be loaded may add outer momentum."""
        traits = self._run.traits
        keys = []
        if traits.is_lockstep and traits.averages_parameters and traits.remembers_model:
            keys.append("global model")
        if traits.has_outer_momentum or (keys and may_adopt_options):
            keys.append("momentum")
        return keys

    def _own_rows(self) -> dict[str, torch.Tensor]:
        """Returns this rank's rows of each parameter, by their keys in the outer optimizer."""
        if self._is_follower:
            return {}
        found = {}
        for name, parameter in self._replica.trained.items():
            rows = torch.atleast_1d(self._parallelism.own_rows(parameter).detach())
            if self._run.site and is_dtensor(parameter):
                rows = torch.empty(tuple(parameter.shape) or (1,), device="meta")
            if self._parallelism.inside:
                name = shard_key(name, self._parallelism.position(parameter), rows.shape)
            found[name] = rows
        return found

    def _by_parameter(self, array: torch.Tensor | None) -> dict[str, torch.Tensor]:
        """Cuts a flat array into views with the shapes of the parameters. None gives zeros."""
        own_rows = self._own_rows()
        if array is None:
            array = _lazy_zeros(sum(rows.numel() for rows in own_rows.values()))
        found = {}
        at = 0
        for name, rows in own_rows.items():
            # DCP would clone a view of a larger storage. DLPack gives each part a storage of its own, on the
            # same memory.
            values = torch.from_dlpack(array[at : at + rows.numel()])
            if rows.is_contiguous():
                found[name] = values.view(rows.shape)
            else:
                found[name] = values.as_strided(rows.shape, rows.stride())
            at += rows.numel()
        return found

    def _flattened(self, saved: dict[str, torch.Tensor], dtype: torch.dtype) -> torch.Tensor | None:
        """Undoes _by_parameter(). Returns None if the saved shards lack values of this rank."""
        own_rows = self._own_rows()
        array = torch.empty(sum(rows.numel() for rows in own_rows.values()), dtype=dtype, device="cpu")
        shards = SavedShards(saved)
        is_complete = all(shards.read(name, part) for name, part in self._by_parameter(array).items())
        return array if is_complete else None

    # ---- Saving

    def save(self, has_method_state: bool, with_replica: bool) -> StateDict:
        """The tensors must hold this rank's own replica."""
        if "torch.distributed.checkpoint" in sys.modules:
            distributed_checkpoint.install()
        state = self._save(has_method_state and not self._is_follower, with_replica and not self._run.site)
        if self._run.site:
            state.pop(self._replica_key, None)
        if self._is_follower:
            state = {key: state[key] for key in ("step", "scheduler")}
        if self._run.site and (self._run.continues_loaders or not has_method_state):
            state["loader positions"] = (self.positions.save(),)
        return state

    def _save(self, has_method_state: bool, with_replica: bool) -> StateDict:
        if self.pending:
            return self._without_values(self.pending["step"]) | self.pending
        if has_method_state:
            state = self._save_method(with_replica)
        elif self._run.last_step is None:
            state = self._without_values(self._run.step())
        else:  # nothing is loaded into a run that has ended, so its state needs no further keys
            state = self.at_step(self._run.step())
        if scheduler := self._run.schedule.scheduler:
            state["scheduler"] = (scheduler.state_dict(),)
        return state

    def _without_values(self, step: int) -> StateDict:
        arrays = self._expected_arrays(may_adopt_options=True)
        return {
            **self.at_step(step),
            "outer optimizer": {key: self._by_parameter(None) for key in arrays},
            self._replica_key: self._empty_replica(),
        }

    def _empty_replica(self) -> StateDict:
        return {self._rank_key: (), self._shard_key: dict.fromkeys(self._replica.trained, ())}

    def _save_method(self, with_replica: bool) -> StateDict:
        entries = self._run.timed(self._run.engine.save, False)
        outer = {}
        arrays = {}
        rest: _Entries = {}
        for name, values in entries.items():
            # All arrays that no rank owns have a value for each parameter.
            if isinstance(values, torch.Tensor) and not name.startswith("rank/"):
                key = "global model" if name == _GLOBAL_MODEL else "momentum"
                outer[key] = self._by_parameter(values)
                arrays[key] = OuterArray(entry=name, dtype=str(values.dtype).removeprefix("torch."))
            else:
                rest[name] = values
        if with_replica or self._run.site:  # the program may load into this state
            outer |= {key: self._by_parameter(None) for key in self._expected_arrays() if key not in outer}
        self._header = dataclasses.replace(self._header, setting=str(entries[_SETTING]))
        header = dataclasses.replace(
            self._header,
            outer_arrays=arrays,
            plan=str(entries.get(_PLAN, "")),
            elastic=_progress_of_member(entries) if self._run.membership else {},
        )
        state = self.at_step(self._run.step()) | {"run": header.to_json(), "outer optimizer": outer}
        if with_replica:
            state[self._replica_key] = self._save_replica(header, rest)
        return state

    def _save_replica(self, header: Header, entries: _Entries) -> StateDict:
        run = self._run
        replica = self._replica
        averaged_sample = self._averaged_samples.get(run.step())
        untrained = [name for name in replica.changed_names() if name not in replica.trained]
        own = _RankState(
            step=run.step(),
            run=header.to_json(),
            engine=entries,
            own_sample=copy_to_host(replica.sample()),
            averaged_sample=None if averaged_sample is None else copy_to_host(averaged_sample),
            optimizers=None,
            buffers=replica.snapshot(untrained),
            loader_positions=self.positions.save(),
        )
        only_shares_gradients = run.traits.is_lockstep and not run.traits.averages_parameters
        if only_shares_gradients and run.own_engine.are_replicas_identical():
            # The program's own checkpoint has the weights and the optimizer of all replicas.
            return self._empty_replica() | {self._rank_key: (own,)}
        parts: dict[torch.Tensor, StateDict] = {
            parameter: {"weights": copy_to_host(parameter)} for parameter in replica.parameters
        }
        holders = map(optimizers.holder_of_state, replica.optimizers)
        own["optimizers"] = [self._save_optimizer(each, parts) for each in holders]
        by_name = {name: (parts[parameter],) for name, parameter in replica.trained.items()}
        return {self._rank_key: (own,), self._shard_key: by_name}

    @staticmethod
    def _save_optimizer(optimizer: Optimizer, parts: dict[torch.Tensor, StateDict]) -> StateDict:
        """Adds the state of each parameter to its part, and returns the rest of the optimizer's state."""
        saved = optimizer.state_dict()
        states = dict(saved["state"])
        for number, parameter in enumerate(optimizers.parameters_of(optimizer)):
            if number in states and parameter in parts:
                parts[parameter]["optimizer"] = map_tensors(copy_to_host, states.pop(number))
        groups = [_state_in_group(group) for group in saved["param_groups"]]
        return map_tensors(copy_to_host, {"state": states, "groups": groups})

    # ---- Loading

    def load(self, state: StateDict) -> None:
        """Checks a state as far as this rank alone can, and keeps it for start().

        The state's weights go into the model at once, because the first forward pass may bypass our hooks.
        """
        self.pending = self._checked(state)
        header = Header.of(self.pending)
        has_same_setting = self._run.continue_setting(header.setting).is_unchanged
        self._is_of_this_job = has_same_setting and header.layout == self._header.layout
        self._is_model_newer = False
        self._loaded_averaged_model = {}
        own = self._own_part()
        [positions_of_site] = state.get("loader positions", [{}])
        self.positions.load(own["loader_positions"] if own else positions_of_site)
        self._write_weights()

    def _checked(self, state: StateDict) -> StateDict:
        try:
            if self._is_follower:
                state = {**state, "run": self._header.to_json(), "outer optimizer": {}}
            if "run" in state:  # a newer version may have other keys
                state = upgraded(state)
            if missing := [key for key in ("step", "run", "scheduler") if key not in state]:
                raise ValueError(f"it lacks {missing}")
            header = Header.of(state)
            step = int(state["step"])
            if step < 0:
                raise ValueError(f"its step is {step}")
        except NewerFormatError:
            raise
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise ValueError(
                f"load_state_dict: this is not a result of the Synchronizer's state_dict(): {error}"
            ) from None
        if header.model != self._header.model:
            raise ValueError(
                "load_state_dict: the state is of another model, whose trained parameters have other names "
                "or shapes; resume without it"
            )
        return {"outer optimizer": {}, **state, "step": step}

    def before_load_of_model(self) -> None:
        self._is_model_newer = True

    def after_load_of_model(self) -> None:
        """Replaces the checkpoint's model by this rank's. Other weights stay, as for an evaluation."""
        if self._has_saved_weights():
            self._write_weights()

    def _own_part(self) -> _RankState | None:
        """Returns this rank's part of the pending state, if there is one that belongs to this job."""
        saved = self.pending.get(self._replica_key, {}).get(self._rank_key)
        if not saved or self._run.site:
            return None
        [own] = saved
        is_current = own["step"] == self.pending["step"] and own["run"] == self.pending["run"]
        return own if is_current and self._is_of_this_job else None

    def _saved_parts(self) -> dict[torch.Tensor, StateDict]:
        """Returns the weights and the optimizer state in the pending state, by parameter."""
        by_name = self.pending[self._replica_key][self._shard_key]
        trained = self._replica.trained
        return {parameter: part for name, parameter in trained.items() for part in by_name[name]}

    def _has_weights(self, sample: torch.Tensor | None) -> bool:
        return sample is not None and self._replica.has_weights(sample)

    def _has_saved_weights(self) -> bool:
        """Whether the model has this rank's weights of the pending state, or the averaged ones."""
        own = self._own_part()
        if not own:
            return False
        return self._has_weights(own["own_sample"]) or self._has_weights(own["averaged_sample"])

    def _has_other_weights(self) -> bool:
        """Whether the program has loaded foreign weights after the pending state. Only replica 0 can tell."""
        own = self._own_part()
        can_tell = own and own["optimizers"] is not None and self._replica_key == "replica 0"
        if not can_tell or not self._is_model_newer or self._has_saved_weights():
            return False
        modes = optimizers.modes_of(self._replica.optimizers)  # the program may have switched them since
        with self._replica.keeping_weights() if modes else contextlib.nullcontext():
            optimizers.set_modes({each: not is_training for each, is_training in modes.items()})
            is_saved = self._has_saved_weights()
            optimizers.set_modes(modes)
        return not is_saved

    def _write_weights(self, with_buffers: bool = True) -> None:
        own = self._own_part()
        if not own:
            return
        self._parallelism.reshard()
        if self._has_weights(own["averaged_sample"]) and not self._has_weights(own["own_sample"]):
            self._loaded_averaged_model = self._replica.snapshot([*self._replica.trained, *own["buffers"]])
        for parameter, part in self._saved_parts().items():
            assign(parameter, part["weights"])
        if with_buffers:
            self._replica.write(own["buffers"])

    def _outer_arrays(self) -> _Entries | None:
        """Returns the outer optimizer of the pending state, or None if it has other shards than this rank."""
        entries: _Entries = {}
        for key, array in Header.of(self.pending).outer_arrays.items():
            saved = self.pending["outer optimizer"].get(key)
            if saved is None:
                continue
            values = self._flattened(saved, getattr(torch, array["dtype"]))
            if values is None:
                return None
            entries[array["entry"]] = values
        return entries

    # ---- The start

    @torch.inference_mode(False)  # optimizers could not update tensors that were created in that mode
    @torch.no_grad()
    def start(self, step: int, has_computed: bool) -> None:
        """Begins the run from the pending state, or else at `step` from the model of replica 0. Collective.

        `has_computed` says that a forward pass has already updated the buffers.
        """
        pending = self.pending
        arrays = self._outer_arrays() if pending else None
        offers = self._gather_offers(has_outer_state=arrays is not None)
        step = next((each.step for each in offers if each.step != _NO_STATE), step)
        try:
            self._start_from_offers(offers, step, arrays or {}, has_computed)
        finally:
            self.pending = {}
            self._loaded_averaged_model = {}
        schedule = self._run.schedule
        if schedule.scheduler and pending:
            [scheduler_state] = pending["scheduler"]
            if scheduler_state:
                schedule.scheduler.load_state_dict(scheduler_state)
        schedule.continue_at(pending.get("step", step))

    def _gather_offers(self, has_outer_state: bool) -> list[_Offer]:
        own = _Offer()
        if self.pending:
            own = _Offer(
                step=self.pending["step"],
                header_hash=int(short_hash(self.pending["run"]), 16),
                has_own_part=self._own_part() is not None,
                has_outer_state=has_outer_state,
                has_other_weights=self._has_other_weights(),
            )
        return [_Offer(*row) for ranks in self._run.gather_from_job(own) for row in ranks]

    def _start_from_offers(
        self, offers: list[_Offer], step: int, arrays: _Entries, has_computed: bool
    ) -> None:
        has_state = any(each.step != _NO_STATE for each in offers)
        is_one_state = has_state and len({(each.step, each.header_hash) for each in offers}) == 1
        has_outer_state = is_one_state and all(each.has_outer_state for each in offers)
        if any(each.has_other_weights for each in offers):  # the global model would pull them back
            self._start_from_first_replica(step, {}, is_one_state)
            self._log_once(
                f"all replicas go on at step {step} from the weights that were loaded after the state, which "
                "are not those of its checkpoint"
            )
        elif has_outer_state and all(each.has_own_part for each in offers):
            self._start_exactly(arrays, has_computed)
        else:
            self._replica.write(self._loaded_averaged_model)
            unsent = self._hand_over.entries(self.pending) if has_outer_state else {}
            self._start_from_first_replica(step, (arrays if has_outer_state else {}) | unsent, is_one_state)
            if has_state and not self._run.traits.is_local_sgd:  # replicas of local SGD may have saved them
                self._run.share_optimizers()
            if not has_state:
                self._warn_of_missing_state(step)
            elif not has_outer_state:
                self._warn_of_unusable_state(step, is_one_state)
            else:
                self._log_inexact_start(step, has_mean=has_replicas(unsent))

    def _restore(self, entries: _Entries, stored_setting: str) -> None:
        run = self._run
        is_newcomer = run.membership and entries["step"] == 0
        if not is_newcomer:
            # The entries of a rank have the setting that their checksum covers.
            run.change_model(run.engine.restore, engine.State({_SETTING: stored_setting, **entries}))
            setting = run.continue_setting(stored_setting).setting
            self._header = dataclasses.replace(self._header, setting=setting)
        elif run.site:  # other ranks of the site may have loaded a state
            run.change_model(run.site.restore, None)
        run.follow_method()

    def _start_from_first_replica(self, step: int, arrays: _Entries, is_one_state: bool) -> None:
        entries: _Entries = {"step": step, "ranks_differ": 0, **arrays}
        if optimizers.adam_betas(self._replica.optimizers):  # it may have trained before this run
            states = [state for each in self._replica.optimizers for state in each.state.values()]
            if counts := [int(state["step"]) for state in states if "step" in state]:
                entries["updates"] = max(counts)
        header = Header.of(self.pending) if is_one_state else None
        if header and self._run.membership:
            entries |= _entries_of_progress(header.elastic, has_global_model=bool(arrays))
        # After restart(), "auto" must keep its plan, since the optimizers may differ.
        plan = header.plan if header else self._run.plan()
        if plan:
            entries[_PLAN] = plan
        self._restore(entries, (header or self._header).setting)
        self._run.adopt_extra_exchanges(0)
        self._run.share_integer_buffers()
        self._run.share_other_parameters()
        self._replica.note_constants()

    def _start_exactly(self, arrays: _Entries, has_computed: bool) -> None:
        own = self._own_part()
        assert own is not None
        modes = optimizers.modes_of(self._replica.optimizers)
        self._write_weights(with_buffers=not has_computed)
        for optimizer, saved in zip(self._replica.optimizers, own["optimizers"] or ()):
            self._load_optimizer(optimizers.holder_of_state(optimizer), saved)
        self._restore(own["engine"] | arrays, Header.of(self.pending).setting)
        self._run.adopt_extra_exchanges(int(own["engine"]["step"]) - own["step"])
        optimizers.set_modes(modes)
        self._share_constants(changed=own["buffers"])

    def _load_optimizer(self, optimizer: Optimizer, saved: StateDict) -> None:
        states = dict(saved["state"])
        parts = self._saved_parts()
        for number, parameter in enumerate(optimizers.parameters_of(optimizer)):
            if "optimizer" in parts.get(parameter, {}):
                present = optimizer.state.get(parameter, {})
                states[number] = {
                    key: _copy_placed_like(present.get(key, parameter), values)
                    for key, values in parts[parameter]["optimizer"].items()
                }
        now = optimizer.state_dict()
        groups = [dict(group) for group in now["param_groups"]]
        for group, state in zip(groups, saved["groups"]):
            group.update(state)
        optimizers.load_exactly(optimizer, {**now, "state": states, "param_groups": groups})

    def _share_constants(self, changed: Collection[str]) -> None:
        """Gives all replicas the tensors of replica 0 that training does not change, as at the first start.

        Such tensors are in no state of tutti, and perhaps in no checkpoint.
        """
        if fingerprints := self._replica.fingerprints():
            not_constant = -1
            excluded = {*changed, *self._replica.buffer_kinds.private}
            own = [not_constant if name in excluded else number for name, number in fingerprints.items()]
            weights = self._replica.weights()
            for name, *numbers in zip(fingerprints, *self._run.gather_from_rail(own)):
                if not_constant not in numbers and len(set(numbers)) > 1:
                    self._run.copy_from(0, [weights[name]])
        self._run.share_other_parameters()
        self._replica.note_constants(changed)

    # ---- Reports of a start that is not exact. Only the first rank makes them.

    def _is_first_rank(self) -> bool:
        return self._replica_key == "replica 0" and self._rank_key == "rank 0" and not self._is_follower

    def _log_once(self, text: str) -> None:
        if self._is_first_rank():
            _log.warning("tutti: %s", text)

    def _warn_of_missing_state(self, step: int) -> None:
        if step > 0 or not self._is_first_rank():
            return
        lost = []
        if self._run.traits.has_outer_momentum:
            lost.append("its outer momentum")
        if self._run.traits.has_phases:
            lost.append("its schedule")
        if lost and any(map(optimizers.has_trained, self._replica.optimizers)):
            warnings.warn(
                f"synchronize: the optimizer has been trained before, but {self._run.method!r} begins "
                f"{' and '.join(lost)} anew; to continue a run, save sync.state_dict() too, and load it",
                stacklevel=1,
            )

    def _warn_of_unusable_state(self, step: int, is_one_state: bool) -> None:
        if not self._is_first_rank():
            return
        if is_one_state:
            reason = "has other shards of the outer optimizer"
        else:
            reason = "is missing on some ranks, or of different steps"
        warnings.warn(
            f"synchronize: the loaded state {reason}, so training goes on at step {step} from the model of "
            "replica 0, without the method's state; save it in the same step on all ranks, with "
            "torch.distributed.checkpoint or in a file for each",
            stacklevel=1,
        )

    def _log_inexact_start(self, step: int, has_mean: bool) -> None:
        if step == 0 or self._run.traits.is_bulk_synchronous or self._run.site:
            return
        saved = Header.of(self.pending)
        if self._is_of_this_job:
            reason = "the state does not have the part of each rank"
        elif saved.layout != self._header.layout:
            reason = f"the state is of {saved.layout}, but this is {self._header.layout}"
        else:
            reason = f"the state is of {saved.setting!r}, but this is {self._header.setting!r}"
        model = "their mean" if has_mean else "the model of replica 0"
        self._log_once(f"all replicas go on at step {step} from {model}, since {reason}")
