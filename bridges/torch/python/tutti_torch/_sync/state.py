"""The state of a run, for checkpoints.

PyTorch expects one logical state, whose keys mean the same on all ranks. So what differs between ranks has keys of its own:

    "step"              completed steps of the run
    "run"               a JSON string: model, method and layout, and which arrays below are valid
    "scheduler"         the state of scheduler=
    "outer optimizer"   "center" and "momentum", by parameter. See shards.py for the keys of shards.
    "replica N"         "shard K": weights and optimizer state by parameter, which ranks with the same shards of a replica have alike
                        "rank R": the rest, such as buffers, residuals and an exchange in flight

A value in a tuple of one element is opaque to torch.distributed.checkpoint (DCP). It replaces that as a whole, whatever its size, and so
can load an optimizer state that does not exist yet. It loads only keys that it is shown, so a run that has not begun shows them too.

A run resumes *exactly* if every rank has its part, from the same layout and step. Otherwise all replicas go on from replica 0, as the
program has loaded it, and from the outer optimizer.

A site is a single replica, so the program's own checkpoint has its weights. Only its leader has "run" and "outer optimizer", as whole tensors.
If steps differ, all its ranks have "loader positions", which other replicas keep under "rank R".
"""

import collections
import contextlib
import json
import logging
import sys
import warnings

import torch
from torch.utils._pytree import tree_map_only

from .. import engine
from .._backend.groups import assign, is_dtensor, local
from .._backend.values import short_hash
from .._model import optimizers
from .._model.replica import copy_to_host, flat
from . import distributed_checkpoint
from .epochs import Positions
from .shards import shard_key

_log = logging.getLogger("tutti")
_CENTER, _PLAN = "method/center", "method/plan"  # entries of tutti::Synchronizer::save()
_ABSENCES = "method/absences"
# A program may resume with other settings. The remaining numbers in a parameter group are state, as in Prodigy.
_SETTINGS = (*optimizers.SCHEDULED, "initial_lr", "eps", "foreach", "fused", "capturable")
# What a rank tells the others about its pending state. `step` is -1 if it has none.
_Offer = collections.namedtuple(
    "_Offer", ["step", "header", "has_own_part", "has_outer_state", "has_other_weights"]
)


def _copied(value):
    return tree_map_only(torch.Tensor, copy_to_host, value)


def _progress_of_member(entries):
    """Returns which run an engine's state is of, and which exchanges and steps its replica has."""
    progress = {"run_id": entries.get("run_id", 0)}
    for key, value in entries.items():
        name = key.removeprefix("rank/0/")
        if name == _ABSENCES:
            progress[name] = value.tolist()
        elif name.startswith("method/") and isinstance(value, int):
            progress[name] = value
    return progress


def _placed_like(template, values):
    """Returns a copy of a saved tensor. It is a DTensor if `template` is one, and has a shard of this shape."""
    if not is_dtensor(template) or local(template).shape != values.shape or values.dim() == 0:
        return values.clone()
    placed = torch.empty_like(template, dtype=values.dtype)
    local(placed).copy_(values)
    return placed


class State:
    """Saves the state of a run, and begins the run from a loaded one. `pending` is the state that waits for that, or None."""

    def __init__(self, run):
        self._run, self._replica, self._parallelism = run, run.replica, run.parallelism
        self.pending = None
        self.positions = Positions()
        self._is_follower = bool(run.site) and not run.site.is_leader
        self._is_model_newer = False  # whether the program has loaded weights after it
        self._loaded_averaged_model = {}  # if this rank's weights have replaced that
        across, inside = run.parallelism.across, run.parallelism.inside
        self._own_key, self._rank_key = (
            f"replica {across.rank() if across else 0}",
            f"rank {inside.rank() if inside else 0}",
        )
        has_zero = any(optimizers.holder_of_state(each) is not each for each in run.replica.optimizers)
        self._shard_key = f"shard {self._rank_key if has_zero else run.parallelism.shard}"
        self._model = short_hash(
            sorted((name, tuple(each.shape)) for name, each in run.replica.trained.items())
        )
        replicas = (
            f"{across.size()} replicas of {inside.size() if inside else 1} ranks"
            if across
            else "an elastic run"
        )
        placements = [
            (
                name,
                str(getattr(each, "placements", "")),
                tuple(each.device_mesh.shape) if is_dtensor(each) else (),
            )
            for name, each in run.replica.trained.items()
        ]
        self._layout = f"{replicas} with {'+'.join(filter(None, [run.method, run.codec]))} ({short_hash([placements, run.replica.treatment])})"

    def _header(self, arrays=(), plan=None, **more):
        return json.dumps(
            {"model": self._model, "layout": self._layout, "arrays": dict(arrays), "plan": plan, **more}
        )

    def at_step(self, step):
        """Returns a state that has nothing but a step."""
        return {"step": step, "run": self._header(), "scheduler": (None,), "outer optimizer": {}}

    # ---- Saving

    def save(self, has_method_state, with_replica):
        """The tensors must hold this rank's own replica. Before the start and after the end, the method has no state."""
        if "torch.distributed.checkpoint" in sys.modules:
            distributed_checkpoint.install()
        state = self._save(has_method_state and not self._is_follower, with_replica and not self._run.site)
        if self._run.site:
            state.pop(self._own_key, None)
        if self._is_follower:
            state = {key: state[key] for key in ("step", "scheduler")}
        if self._run.site and self._run.steps_differ:
            state["loader positions"] = (self.positions.save(),)
        return state

    def _save(self, has_method_state, with_replica):
        if self.pending:
            return {**self._without_values(self.pending["step"]), **self.pending}
        scheduler = self._run.schedule.scheduler
        if not has_method_state:
            # Nothing is loaded into a run that has ended, so that needs no further keys.
            make = self._without_values if self._run.last_step is None else self.at_step
            return {**make(self._run.step()), "scheduler": (scheduler and scheduler.state_dict(),)}
        entries = self._run.timed(self._run.engine.save, False)
        # All arrays that no rank owns have a value for each parameter.
        arrays = {
            "center" if name == _CENTER else "momentum": (name, values)
            for name, values in entries.items()
            if torch.is_tensor(values) and not name.startswith("rank/")
        }
        names = {
            key: (name, str(values.dtype).removeprefix("torch.")) for key, (name, values) in arrays.items()
        }
        has_all_keys = with_replica or self._run.site
        elastic = {"elastic": _progress_of_member(entries)} if self._run.membership else {}
        state = {
            "step": self._run.step(),
            "run": self._header(names, entries.get(_PLAN), **elastic),
            "scheduler": (scheduler and scheduler.state_dict(),),
            "outer optimizer": {
                key: self._by_parameter(arrays[key][1] if key in arrays else None)
                for key in ("center", "momentum")
                if key in arrays or (has_all_keys and key in self._expected_arrays())
            },
        }
        if with_replica:
            rest = {name: value for name, value in entries.items() if name not in dict(arrays.values())}
            state[self._own_key] = self._save_replica(state, rest)
        return state

    def _expected_arrays(self):
        traits = self._run.traits
        return ["center"] * (traits.is_lockstep and traits.averages_parameters and traits.remembers_model) + [
            "momentum"
        ] * traits.has_outer_momentum

    def _without_values(self, step):
        return {
            **self.at_step(step),
            "outer optimizer": {key: self._by_parameter(None) for key in self._expected_arrays()},
            self._own_key: self._empty_replica(),
        }

    def _empty_replica(self):
        return {self._rank_key: (), self._shard_key: dict.fromkeys(self._replica.trained, ())}

    def _parts(self):
        """Yields the key of each parameter in the outer optimizer, and this rank's rows."""
        for name, parameter in {} if self._is_follower else self._replica.trained.items():
            rows = torch.atleast_1d(self._parallelism.own_rows(parameter).detach())
            if self._run.site and is_dtensor(parameter):
                rows = torch.empty(tuple(parameter.shape) or (1,), device="meta")
            if self._parallelism.inside:
                name = shard_key(name, self._parallelism.position(parameter), rows.shape)
            yield name, rows

    def _by_parameter(self, array):
        """Cuts a flat array of the engine into views with the shapes of the parameters. Without an array, they are zeros."""
        found, at = {}, 0
        for name, rows in self._parts():
            # DCP would clone a view of a larger storage. DLPack gives each part a storage of its own, on the same memory.
            values = (
                torch.zeros(rows.numel(), device="cpu")
                if array is None
                else torch.from_dlpack(array[at : at + rows.numel()])
            )
            found[name] = (
                values.view(rows.shape)
                if rows.is_contiguous()
                else values.as_strided(rows.shape, rows.stride())
            )
            at += rows.numel()
        return found

    def _save_replica(self, state, entries):
        replica, own = self._replica, self._empty_replica()
        # The program saves the model of this rank or the common one. These samples recognize them.
        samples = [
            replica.sample(),
            *(sample for step, sample in filter(None, [self._run.evaluated]) if step == state["step"]),
        ]
        rest = {
            "step": state["step"],
            "run": state["run"],
            "engine": entries,
            "samples": _copied(samples),
            "optimizers": None,
            "buffers": replica.snapshot(
                [name for name in replica.changed_names() if name not in replica.trained]
            ),
        }
        rest["loader positions"] = self.positions.save()
        own[self._rank_key] = (rest,)
        if (
            self._run.engine.are_replicas_identical()
            and self._run.traits.is_lockstep
            and not self._run.traits.averages_parameters
        ):
            return own  # the program's own checkpoint has the weights and the optimizer of all
        parts = {parameter: {"weights": copy_to_host(parameter)} for parameter in replica.parameters}
        own[self._shard_key] = {name: (parts[parameter],) for name, parameter in replica.trained.items()}
        rest["optimizers"] = []
        for optimizer in map(optimizers.holder_of_state, replica.optimizers):
            saved = optimizer.state_dict()
            states = dict(saved["state"])
            for number, parameter in enumerate(optimizers.parameters_of(optimizer)):
                if number in states and parameter in parts:
                    parts[parameter]["optimizer"] = _copied(states.pop(number))
            groups = [
                {
                    key: value
                    for key, value in group.items()
                    if key not in _SETTINGS and (type(value) in (bool, int, float) or torch.is_tensor(value))
                }
                for group in saved["param_groups"]
            ]
            rest["optimizers"].append(_copied({"state": states, "groups": groups}))
        return own

    # ---- Loading

    def load(self, state):
        """Checks a state as far as this rank alone can, and keeps it for start(). Its weights go into the model at once, because the first
        forward pass may bypass our hooks."""
        try:
            if self._is_follower:
                state = {**state, "run": self._header(), "outer optimizer": {}}
            missing = [key for key in ("step", "run", "scheduler") if key not in state]
            header = missing or json.loads(state["run"])
            problem = (
                f"it lacks {missing}"
                if missing
                else None
                if int(state["step"]) >= 0
                else f"its step is {state['step']}"
            )
        except (TypeError, ValueError) as error:
            problem = repr(error)
        if problem:
            raise ValueError(
                f"load_state_dict: this is not a result of the Synchronizer's state_dict(): {problem}"
            )
        if header["model"] != self._model:
            raise ValueError(
                "load_state_dict: the state is of another model, whose trained parameters have other names or shapes; resume "
                "without it"
            )
        self.pending = {"outer optimizer": {}, **state, "step": int(state["step"])}
        self._is_model_newer, self._loaded_averaged_model = False, {}
        own = self._own_part()
        [positions_of_site] = state.get("loader positions", [{}])
        self.positions.load(own.get("loader positions", {}) if own else positions_of_site)
        self._write_weights()

    def before_load_of_model(self):
        self._is_model_newer = True

    def after_load_of_model(self):
        """The model of the checkpoint gives way to this rank's. Other weights stay, since the program may only evaluate them."""
        if self.pending and self._has_saved_weights():
            self._write_weights()

    def _has_saved_weights(self):
        """Whether the model has this rank's weights of the pending state, or the common ones."""
        own = self._own_part()
        return bool(own) and any(map(self._replica.has_weights, own["samples"]))

    def _has_other_weights(self):
        """Whether the program has loaded weights after the pending state that do not belong to it. Only replica 0 can tell."""
        own = self._own_part()
        if (
            not own
            or own["optimizers"] is None
            or not self._is_model_newer
            or self._own_key != "replica 0"
            or self._has_saved_weights()
        ):
            return False
        modes = optimizers.modes_of(self._replica.optimizers)  # the program may have switched them since
        with self._replica.keeping_weights() if modes else contextlib.nullcontext():
            optimizers.set_modes({each: not is_training for each, is_training in modes.items()})
            is_saved = self._has_saved_weights()
            optimizers.set_modes(modes)
        return not is_saved

    def _own_part(self):
        """Returns this rank's entry of the pending state if it has one that belongs to this layout, or else None."""
        for own in () if self._run.site else self.pending.get(self._own_key, {}).get(self._rank_key, ()):
            if (own["step"], own["run"]) == (self.pending["step"], self.pending["run"]) and json.loads(
                own["run"]
            )["layout"] == self._layout:
                return own
        return None

    def _saved_parts(self):
        """Returns the weights and the optimizer state in the pending state, by parameter."""
        by_name = self.pending[self._own_key][self._shard_key]
        return {
            parameter: part for name, parameter in self._replica.trained.items() for part in by_name[name]
        }

    def _write_weights(self, with_buffers=True):
        if own := self._own_part():
            self._parallelism.reshard()
            if any(map(self._replica.has_weights, own["samples"][1:])) and not self._replica.has_weights(
                own["samples"][0]
            ):
                self._loaded_averaged_model = self._replica.snapshot(
                    [*self._replica.trained, *own["buffers"]]
                )
            for parameter, part in self._saved_parts().items():
                assign(parameter, part["weights"])
            self._replica.write(own["buffers"] if with_buffers else {})

    def _outer_arrays(self):
        """Returns the outer optimizer of the pending state as entries for the engine, or None if it has other shards than this rank."""
        entries = {}
        parts = list(self._parts())
        for key, (name, dtype) in json.loads(self.pending["run"])["arrays"].items():
            saved = self.pending["outer optimizer"].get(key)
            if saved is None:
                continue
            array, at = (
                torch.empty(
                    sum(rows.numel() for _, rows in parts), dtype=getattr(torch, dtype), device="cpu"
                ),
                0,
            )
            for part, rows in parts:
                values = saved.get(part)
                if values is None or values.shape != rows.shape:
                    return None
                array[at : at + rows.numel()].copy_(
                    flat(torch.empty_like(rows, dtype=values.dtype, device="cpu").copy_(values))
                )
                at += rows.numel()
            entries[name] = array
        return entries

    @torch.inference_mode(False)  # optimizers could not update tensors that were created in that mode
    @torch.no_grad()
    def start(self, step, has_computed):
        """Begins the run from the pending state, or else at `step` from the model of replica 0. Collective.

        `has_computed` says that a forward pass has already updated the buffers.
        """
        pending = self.pending
        own, arrays = (self._own_part(), self._outer_arrays()) if pending else (None, None)
        offer = _Offer(
            pending["step"] if pending else -1,
            int(short_hash(pending and pending["run"]), 16),
            own is not None,
            arrays is not None,
            bool(pending) and self._has_other_weights(),
        )
        offers = [_Offer(*row) for replica in self._run.gather_from_job(offer) for row in replica]
        is_one_state = len({(each.step, each.header) for each in offers}) == 1 and offer.step >= 0
        has_outer_state = is_one_state and all(each.has_outer_state for each in offers)
        has_other_weights = any(each.has_other_weights for each in offers)
        step = next((each.step for each in offers if each.step >= 0), step)
        try:
            if has_other_weights:  # the center would pull them back
                self._start_from_first_replica(step, {}, is_one_state)
                self._log_once(
                    "all replicas go on at step %d from the weights that were loaded after the state, which are not those of its "
                    "checkpoint",
                    step,
                )
            elif has_outer_state and all(each.has_own_part for each in offers):
                self._start_exactly(own, arrays, has_computed)
            else:
                self._replica.write(self._loaded_averaged_model)
                self._start_from_first_replica(step, arrays if has_outer_state else {}, is_one_state)
                self._report_inexact_start(
                    step, any(each.step >= 0 for each in offers), is_one_state, has_outer_state
                )
        finally:
            self.pending, self._loaded_averaged_model = None, {}
        if self._run.schedule.scheduler and pending and pending["scheduler"][0]:
            self._run.schedule.scheduler.load_state_dict(pending["scheduler"][0])
        self._run.schedule.continue_at(pending["step"] if pending else step)

    def _restore(self, entries):
        is_newcomer = self._run.membership and entries["step"] == 0
        if self._run.site or not is_newcomer:  # the ranks of a site need not all have loaded a state
            self._run.change_model(self._run.engine.restore, None if is_newcomer else engine.State(entries))

    def _start_from_first_replica(self, step, arrays, is_one_state):
        header = json.loads(self.pending["run"]) if is_one_state else {}
        # After restart(), "auto" must not return to bsp, since the optimizers may differ.
        header.setdefault("plan", self._run.engine.statistics().plan)
        plan, elastic = header.get("plan"), header.get("elastic", {}) if self._run.membership else {}
        if not arrays:  # without its center, the method begins anew
            elastic = {name: elastic[name] for name in ("run_id", "method/model_version") if name in elastic}
        if _ABSENCES in elastic:
            elastic[_ABSENCES] = torch.tensor(elastic[_ABSENCES], dtype=torch.uint64, device="cpu")
        self._restore(
            {"step": step, "ranks_differ": 0, **arrays, **elastic, **({_PLAN: plan} if plan else {})}
        )
        self._run.extra_exchanges = 0
        self._run.share_integer_buffers()
        self._run.share_other_parameters()
        self._replica.note_constants()

    def _is_first_rank(self):
        return (self._own_key, self._rank_key) == ("replica 0", "rank 0") and not self._is_follower

    def _log_once(self, text, *arguments):
        if self._is_first_rank():
            _log.warning("tutti: " + text, *arguments)

    def _report_inexact_start(self, step, has_state, is_one_state, has_outer_state):
        traits, method = self._run.traits, self._run.method
        if not self._is_first_rank():
            return
        if not has_state:
            lost = ["outer momentum"] * traits.has_outer_momentum + ["schedule"] * traits.has_phases
            if lost and step == 0 and any(map(optimizers.has_trained, self._replica.optimizers)):
                warnings.warn(
                    f"synchronize: the optimizer has been trained before, but {method!r} begins its {' and its '.join(lost)} anew; "
                    "to continue a run, save sync.state_dict() too, and load it",
                    stacklevel=1,
                )
        elif not has_outer_state:
            reason = (
                "has other shards of the outer optimizer"
                if is_one_state
                else "is missing on some ranks, or of different steps"
            )
            warnings.warn(
                f"synchronize: the loaded state {reason}, so training goes on at step {step} from the model of replica 0, without the "
                "method's state; save it in the same step on all ranks, with torch.distributed.checkpoint or in a file for each",
                stacklevel=1,
            )
        elif step > 0 and not traits.is_bulk_synchronous and not self._run.site:
            saved = json.loads(self.pending["run"])["layout"]
            self._log_once(
                "all replicas go on at step %d from the model of replica 0, since %s",
                step,
                "the state does not have the part of each rank"
                if saved == self._layout
                else f"the state is of {saved}, but this is {self._layout}",
            )

    def _start_exactly(self, own, arrays, has_computed):
        modes = optimizers.modes_of(self._replica.optimizers)
        self._write_weights(with_buffers=not has_computed)
        for optimizer, saved in zip(self._replica.optimizers, own["optimizers"] or ()):
            self._load_optimizer(optimizers.holder_of_state(optimizer), saved)
        self._restore({**own["engine"], **arrays})
        self._run.extra_exchanges = own["engine"]["step"] - own["step"]
        optimizers.set_modes(modes)
        self._share_constants(own["buffers"])

    def _share_constants(self, changed):
        """What training does not change is in no state of tutti, and perhaps in no checkpoint. All get that of replica 0, as at first."""
        numbers, weights = self._replica.fingerprints(), self._replica.weights()
        own = {*changed, *self._replica.buffer_kinds.private}
        if numbers:
            columns = zip(
                *self._run.gather_from_rail(
                    [-1 if name in own else number for name, number in numbers.items()]
                )
            )
            self._run.copy_from(
                0,
                [
                    weights[name]
                    for name, column in zip(numbers, columns)
                    if -1 not in column and len(set(column)) > 1
                ],
            )
        self._run.share_other_parameters()
        self._replica.note_constants(changed)

    def _load_optimizer(self, optimizer, saved):
        states, parts = dict(saved["state"]), self._saved_parts()
        for number, parameter in enumerate(optimizers.parameters_of(optimizer)):
            if "optimizer" in parts.get(parameter, {}):
                present = optimizer.state.get(parameter, {})
                states[number] = {
                    key: _placed_like(present.get(key, parameter), values)
                    if torch.is_tensor(values)
                    else values
                    for key, values in parts[parameter]["optimizer"].items()
                }
        now = optimizer.state_dict()
        groups = [group | numbers for group, numbers in zip(now["param_groups"], saved["groups"])] + now[
            "param_groups"
        ][len(saved["groups"]) :]
        optimizers.load_exactly(optimizer, {**now, "state": states, "param_groups": groups})
