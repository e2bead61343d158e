"""Makes all ranks of a job, a *site*, one member of an elastic run.

DDP, FSDP2 and tensor parallelism work inside the site as usual. Its first rank, the *leader*, has the engine, and shows it whole tensors.
So other sites may have any size and sharding, and each value leaves the site once.

All ranks enter each call of the engine that may touch the model. While the leader is in the engine, the others carry out its commands:
they gather a sharded tensor, take their parts of one that it has written, or help to pack the state for a newcomer. The last command has
the result. Questions, such as for the step, are answered from that result, so any rank may ask them alone once the site has joined.

Nothing is repaired inside a site. If a rank fails, the leader leaves the run, and the launcher restarts the job as a newcomer.
"""

import collections
import contextlib
import datetime
import enum
import threading
import warnings

import torch
from torch import distributed

from .._backend.groups import (
    all_gather_numbers,
    assign,
    is_dtensor,
    local,
    new_group_like,
    ranks_of,
    tutti_backend,
)
from .._backend.values import broadcast_value
from .._model.replica import flat

_Request = collections.namedtuple("_Request", ["wants_gradient", "shares_gradient", "step", "rate_factor"])
_COUNTS = ("exchanges", "exchanges_due", "exchanges_dropped", "sent_bytes", "drops")
_Statistics = collections.namedtuple("_Statistics", [*_COUNTS, "pace", "plan"])
_CALLS = ("next", "next_without_data", "finish", "restore", "backward", "batches")
_PATIENCE = 10  # seconds after which a rank that begins alone says so
_Command = enum.IntEnum("_Command", ["GATHER", "SCATTER", "PACK", "UNPACK", "RETURN", "RAISE"])
_NUMBERS = 12 + len(_COUNTS)  # in a command


def whole(tensor):
    """Returns all of a DTensor, which is collective over its mesh, and any other value as it is."""
    return tensor.detach().full_tensor() if is_dtensor(tensor) else tensor


def placed_like(template, values):
    """Turns whole values into a DTensor with the placements of `template`, if that is one. It does not communicate."""
    if not is_dtensor(template):
        return values
    from torch.distributed.tensor import Replicate, distribute_tensor

    placements = (
        template.placements if values.shape == template.shape else [Replicate()] * len(template.placements)
    )
    return distribute_tensor(values.to(template.device), template.device_mesh, placements, src_data_rank=None)


class Site:
    """Takes the place of the engine on all ranks of the job. The constructor is collective; attach() completes it."""

    def __init__(self, replica, membership):
        self._replica, self._membership, world = replica, membership, distributed.group.WORLD
        self.is_leader = distributed.get_rank() == 0
        self._group = new_group_like(world, ranks_of(world), "tutti")
        # The leader may wait for other sites for much longer than the timeout of the job. Its own waits have limits.
        self._commands = distributed.new_group(backend="tutti", timeout=datetime.timedelta(days=365))
        has_gpus = all(has_gpu for (has_gpu,) in all_gather_numbers([bool(replica.gpu)], self._group))
        self._device = (
            replica.gpu if has_gpus else "cpu"
        )  # of whole tensors; on GPUs, the job's own backend carries them
        self._engine = self._newcomers = self._traits = self._depends_on_time = None
        self._open = None  # the number and the whole values of the sharded tensor that the engine is using
        self._written = set()  # the numbers of tensors that the other ranks have yet to get
        self._step, self._totals, self._statistics, self._texts = (
            0,
            None,
            _Statistics(*[0] * len(_COUNTS), 1.0, ""),
            ("", ""),
        )
        self._has_begun = False

    def attach(self, engine, newcomers, total_count):
        """Each rank has created an engine, so that all have checked the options. Only that of the leader joins the run."""
        identities = all_gather_numbers([int(newcomers.hash_of_identity(), 16)], self._group)
        if other := next((rank for rank, each in enumerate(identities) if each != identities[0]), None):
            raise ValueError(
                f"synchronize: with a membership, all ranks of a job hold one model, but rank {other} has other parameters, "
                "optimizers or options than rank 0; pipeline stages are not supported"
            )
        self._newcomers, self._totals = newcomers, torch.zeros(total_count, device="cpu")
        self._traits, self._depends_on_time = engine.traits(), engine.depends_on_time()
        if self.is_leader:
            self._engine = engine
        else:
            self._membership._follow()

    def abort(self):
        """Makes the other ranks fail, instead of waiting for this one."""
        for group in (self._commands, self._group):
            with contextlib.suppress(RuntimeError):
                tutti_backend(group).abort()

    # ---- Questions, which any rank may ask alone

    def traits(self):
        return self._traits

    def depends_on_time(self):
        return self._depends_on_time

    def step(self):
        return self._step

    def statistics(self):
        return self._statistics

    def read_totals(self):
        return self._totals.tolist()

    def write_totals(self, totals):
        if self.is_leader:
            self._engine.write_totals(totals)

    def save(self, gathers_codec):
        return self._engine.save(gathers_codec) if self.is_leader else {}

    def use_averaged_model(self):
        """In an elastic run, that is the site's own replica."""

    def use_own_model(self):
        pass

    # ---- Calls, which all ranks make

    def next(self, until):
        return self._call("next", until)

    def next_without_data(self, until):
        return self._call("next_without_data", until)

    def finish(self):
        self._call("finish")
        self._replica.buffer_kinds.copy_inside_replica()
        self._share(get() for get in self._replica.buffers().values())

    def restore(self, state):
        """Only the state of the leader counts. It is None for a newcomer."""
        self._call("restore", state)

    def write_gradients(self, numbers, gradients):
        for number, gradient in zip(numbers, gradients):
            parameter = self._replica.parameters[number]
            if gradient is not None and is_dtensor(parameter):
                gradient = whole(
                    type(parameter).from_local(
                        gradient,
                        parameter.device_mesh,
                        parameter.placements,
                        shape=parameter.shape,
                        stride=parameter.stride(),
                    )
                )
            if self.is_leader:
                self._engine.write_gradients([number], [gradient])

    def read_gradients(self, numbers, gradients):
        for number, gradient in zip(numbers, gradients):
            parameter = self._replica.parameters[number]
            values = torch.empty(parameter.shape, dtype=gradient.dtype, device=self._device)
            if self.is_leader:
                self._engine.read_gradients([number], [values])
            assign(gradient, local(placed_like(parameter, self._broadcast(values))))

    def _call(self, name, *arguments):
        try:
            self._enter(name)
            result = self._lead(name, arguments) if self.is_leader else self._serve()
        except BaseException:
            if self.is_leader:
                self._membership.close()  # so the other sites do not wait for its answer
            self.abort()
            raise
        if isinstance(result, BaseException):
            raise result
        return result

    def meet(self, name, number=0):
        """Checks that all ranks are in the same call. Returns the number that each has passed."""
        calls, numbers = zip(*all_gather_numbers([_CALLS.index(name), number], self._group))
        if other := next((rank for rank, each in enumerate(calls) if each != calls[0]), None):
            raise RuntimeError(
                f"synchronize: rank 0 of this site is in {_CALLS[calls[0]]}(), but rank {other} is in {_CALLS[calls[other]]}(); all "
                "ranks of a site must take the same steps, which `for batch in sync.batches(…)` ensures"
            )
        return numbers

    def has_batch(self, has_own):
        """Whether all ranks have a batch. DDP and FSDP2 cannot take a step without one of them, so the shortest ends the loop."""
        found = self.meet("batches", has_own)
        if self.is_leader and 0 < sum(found) < len(found):
            warnings.warn(
                f"synchronize: rank {found.index(0)} of this site has run out of data, so batches() ends on all its ranks, and their "
                "remaining batches are not used",
                stacklevel=1,
            )
        return all(found)

    def _enter(self, name):
        if self._has_begun:
            self.meet(name)
            return
        text = (
            f"synchronize: rank {distributed.get_rank()} is waiting for the other ranks of its site, in order to join the run; the first "
            "read of sync.step joins it, so all ranks must make that read"
        )
        (reminder := threading.Timer(_PATIENCE, warnings.warn, [text])).start()
        try:
            self.meet(name)
        finally:
            reminder.cancel()
        if self._replica.parallelism.is_plain():
            self._share(self._replica.weights().values())  # as DDP would have done
        self._has_begun = True

    # ---- The leader

    def _command(self, command, *numbers):
        """Sends a command on the leader, and returns it on all ranks."""
        message = torch.tensor(
            [command, *numbers] + [0] * (_NUMBERS - 1 - len(numbers)), dtype=torch.float64, device="cpu"
        )
        distributed.broadcast(message, 0, self._commands)
        return message.tolist()

    def _lead(self, name, arguments):
        """Returns the result of the engine, or its error, after which the site is still sound and can save a checkpoint."""
        try:
            request = None if arguments == (None,) else getattr(self._engine, name)(*arguments)
        except BaseException as error:
            self._flush()
            self._command(_Command.RAISE)
            broadcast_value((isinstance(error, ValueError), str(error) or repr(error)), 0, self._group)
            return error
        self._flush()
        now, (generation, rank, size, change) = (
            self._engine.statistics(),
            self._membership._engine.generation(),
        )
        fields = (
            (request.wants_gradient, request.shares_gradient, request.step, request.rate_factor)
            if request
            else (0, 0, 0, 0)
        )
        numbers = self._command(
            _Command.RETURN,
            request is not None,
            *fields,
            self._engine.step(),
            generation,
            rank,
            size,
            now.pace,
            (change, now.plan) != self._texts,
            *(getattr(now, name) for name in _COUNTS),
        )
        return self._return(numbers[1:], (change, now.plan))

    def access(self, number, offset, view, writes):
        """See Replica.access(). The engine goes through a tensor in chunks, so the last sharded one stays gathered."""
        tensor = self._replica.tensor(number)
        if tensor is None or not is_dtensor(tensor):
            self._replica.access(number, offset, view, writes)
        else:
            if not self._open or self._open[0] != number:
                self._flush()
                self._open = (
                    number,
                    self._gather(number, is_overwritten=writes and len(view) == tensor.numel()),
                )
            part = flat(self._open[1])[offset : offset + len(view)]
            if writes:
                part.copy_(view)
            else:
                view.copy_(part)
        if writes and tensor is not None:
            self._written.add(number)

    def _gather(self, number, is_overwritten):
        tensor = self._replica.tensor(number)
        if is_overwritten:
            return torch.empty(tensor.shape, dtype=tensor.dtype, device=self._device)
        self._command(_Command.GATHER, number)
        return whole(tensor).contiguous()

    def _flush(self):
        """Gives the other ranks what the engine has written."""
        (gathered, values), self._open = self._open or (None, None), None
        while self._written:
            number = self._written.pop()
            self._command(_Command.SCATTER, number)
            self._scatter_written(number, values if number == gathered else self._replica.tensor(number))

    def pack(self, with_optimizer):
        self._flush()
        self._command(_Command.PACK, with_optimizer)
        return self._newcomers.pack(with_optimizer)

    def unpack(self, packed):
        self._flush()
        self._command(_Command.UNPACK, len(packed))
        self._broadcast(torch.frombuffer(bytearray(packed), dtype=torch.uint8))
        self._newcomers.unpack(packed)

    # ---- The other ranks

    def _serve(self):
        while True:
            command, *numbers = self._command(0)
            if command == _Command.GATHER:
                whole(self._replica.tensor(int(numbers[0])))
            elif command == _Command.SCATTER:
                self._scatter_written(int(numbers[0]))
            elif command == _Command.PACK:
                self._newcomers.state(bool(numbers[0]))
            elif command == _Command.UNPACK:
                packed = bytearray(int(numbers[0]))
                self._broadcast(torch.frombuffer(packed, dtype=torch.uint8))
                self._newcomers.unpack(packed)
            elif command == _Command.RAISE:
                is_value_error, text = broadcast_value(None, 0, self._group)
                return (ValueError if is_value_error else distributed.DistBackendError)(
                    f"on rank 0 of this site: {text}"
                )
            else:
                return self._return(numbers)

    # ---- Both

    def _broadcast(self, values):
        if values.is_cpu:
            distributed.broadcast(values, 0, self._group)
        else:
            distributed.broadcast(values.view(-1).view(torch.uint8), 0)  # NCCL lacks some types
        return values

    def _scatter(self, tensor, values=None):
        """Gives each rank its part of the leader's whole `values`."""
        values = (
            values.detach().to(self._device).contiguous()
            if self.is_leader
            else torch.empty(tensor.shape, dtype=tensor.dtype, device=self._device)
        )
        assign(tensor, local(placed_like(tensor, self._broadcast(values))))

    def _scatter_written(self, number, values=None):
        if buffer := self._replica.buffer_at.get(number):
            buffer.broadcast(self._group)
        else:
            self._scatter(self._replica.tensor(number), values)

    def _share(self, tensors):
        for tensor in tensors:
            if not is_dtensor(tensor):
                self._scatter(tensor, tensor)

    def _return(self, numbers, texts=None):
        has_request, wants_gradient, shares_gradient, step_of_request, rate_factor, step, *status = numbers[
            :9
        ]
        pace, has_new_texts, *counts = numbers[9:]
        if has_new_texts:
            self._texts = tuple(broadcast_value(texts, 0, self._group))
        self._step, self._statistics = int(step), _Statistics(*map(int, counts), pace, self._texts[1])
        if not self.is_leader:
            self._membership._follow(*map(int, status), self._texts[0])
        if shares_gradient and not wants_gradient:
            if self.is_leader:
                self._totals.copy_(torch.tensor(self._engine.read_totals(), device="cpu"))
            self._broadcast(self._totals)
        return (
            _Request(bool(wants_gradient), bool(shares_gradient), int(step_of_request), rate_factor)
            if has_request
            else None
        )


class GradientAveraging:
    """Averages the gradients of a plain module over the site at the end of each backward pass, as DDP would."""

    def __init__(self, site, parameters):
        self._site, self._parameters, self._pass = site, parameters, None
        self._hooks = [each.register_post_accumulate_grad_hook(self._after_gradient) for each in parameters]

    def remove(self):
        for hook in self._hooks:
            hook.remove()

    @torch.compiler.disable
    def _after_gradient(self, _):
        if self._pass != (current := torch._C._current_graph_task_id()):
            self._pass = current
            torch.autograd.Variable._execution_engine.queue_callback(self._average)

    @torch.no_grad()
    def _average(self):
        self._site.meet("backward")
        absent, dense, sparse = range(3)
        kinds = torch.tensor(
            [
                absent if each.grad is None else sparse if each.grad.is_sparse else dense
                for each in self._parameters
            ],
            dtype=torch.uint8,
            device=self._parameters[0].device,
        )
        distributed.all_reduce(kinds, distributed.ReduceOp.MAX)
        sums = []
        for parameter, kind in zip(self._parameters, kinds.tolist()):
            if kind != absent:
                gradient = (
                    torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
                )
                sums.append(
                    (
                        parameter,
                        kind,
                        gradient,
                        distributed.all_reduce(
                            flat(gradient.div_(distributed.get_world_size())), async_op=True
                        ),
                    )
                )
        for parameter, kind, gradient, work in sums:
            work.wait()
            parameter.grad = gradient.to_sparse(1) if kind == sparse else gradient
