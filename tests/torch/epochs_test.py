"""Loops over epochs with a slow rank. The reference is the number of steps that DDP would take."""

import copy
import itertools
import json
import time
import warnings

import pytest
import torch
from parallelism_test import mesh_of
from ranks import run_ranks, wait_until
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from tutti_torch import Membership, synchronize

torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports much, which each rank would repeat
PACED = "local:period=4:delay=1:pace=1,0.3"


class Program:
    def __init__(self, method=PACED, across=None, wrap=lambda model: model):
        torch.manual_seed(0)
        self.model = wrap(nn.Linear(1, 2))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)
        self.sync = synchronize(self.model, self.optimizer, method, across=across, scheduler=self.scheduler)
        self.seen = []

    def epoch(self, loader, until=None, ends_step=lambda _: True, last_step=None):
        """Returns the step of the run afterwards. ends_step() gets the batch's number, from 1."""
        for number, batch in enumerate(self.sync.batches(loader, until), 1):
            self.seen.append(int(batch))
            self.model(torch.tensor([1 + int(batch) / 100])).sum().backward()
            if ends_step(number):
                self.optimizer.step()
                self.optimizer.zero_grad()
            if last_step and self.sync.step >= last_step:
                break
        assert self.scheduler.last_epoch == self.sync.step
        return self.sync.step

    def finish_in_order(self, length):
        """Checks that the rank has gone through all its data, without a gap or a repetition."""
        self.sync.finish()
        assert self.seen == [number % length for number in range(max(length, len(self.seen)))]


class Samples:
    reads = 0

    def __len__(self):
        return 11

    def __getitem__(self, index):
        Samples.reads += 1
        return index


class Stream(IterableDataset):
    def __iter__(self):
        return (Samples()[index] for index in range(11))


class SizedStream(Stream):
    __len__ = Samples.__len__


def test_every_kind_of_loader_continues_without_reading_a_sample_twice():
    def body(rank):
        warnings.simplefilter("error")
        for has_until in (False, True):
            kinds = [
                [DataLoader(Samples())] * 4,
                [DataLoader(SizedStream())] * 4,
                [DataLoader(Samples(), batch_size=None) for _ in range(4)],
            ]
            for loaders in kinds + [[DataLoader(Stream())] * 4] * has_until:
                program = Program()
                Samples.reads = 0
                for end, loader in zip((11, 22, 33, 44), loaders):
                    assert program.epoch(loader, end if has_until else None) == end
                program.finish_in_order(11)
                assert Samples.reads == len(program.seen) == [44, 13][rank]

    run_ranks(2, body)


def test_the_longest_loader_ends_the_epoch():
    def body(rank):
        for lengths in ((7, 12, 9), (12, 2, 5), (9, 9, 0), (0, 6, 0), (1, 1, 1)):
            program = Program()
            for epoch in range(1, 5):
                assert program.epoch(list(range(lengths[rank]))) == epoch * max(lengths)
            program.finish_in_order(lengths[rank])

    run_ranks(3, body)


def test_loaders_that_take_turns_have_their_own_positions():
    def body(_):
        program = Program("local:period=4:pace=1,0.5")
        for loader in [DataLoader(range(8)), DataLoader(range(8, 16)), [], range(16, 20)] * 2:
            program.epoch(loader)
        for shard in [list(torch.arange(20, 28)), list(torch.arange(28, 36))] * 2:
            program.epoch(DataLoader(shard))
        program.sync.finish()
        assert set(program.seen) == set(range(36))

    run_ranks(2, body)


def test_accumulated_batches_are_one_step():
    def body(rank):
        counter = itertools.count(1)
        for length, ends_step, expected in (
            (13, lambda number: number % 3 == 0, [4, 8, 12, 16]),
            (13, lambda number: number % 3 == 0 or number == 13, [5, 10, 15, 20]),
            (13, lambda _: next(counter) % 3 == 0, [4, 8, 13, 17]),
            (48, lambda number: number % 4 == 1, [12, 24, 36, 48]),
            ([6, 24][rank], lambda number: number % [1, 4][rank] == 0, [6, 12, 18, 24]),
        ):
            program = Program("local:period=4:pace=1,0.5")
            assert [program.epoch(range(length), None, ends_step) for _ in range(4)] == expected
            program.finish_in_order(length)

    run_ranks(2, body)


def test_until_and_break_end_an_epoch_at_any_step():
    def body(_):
        for step in range(1, 10):
            program = Program()
            assert program.epoch(range(9), until=step) == step
            assert program.epoch(range(9), until=100) == step + 9
            for _ in range(2):
                program.epoch(range(9), last_step=program.sync.step + step)
                program.epoch(range(9))
            program.finish_in_order(9)

    run_ranks(2, body)


def test_a_resumed_run_takes_the_same_batches_of_a_shuffling_sampler():
    def train(program, epochs):
        sampler = DistributedSampler(range(22))
        loader = DataLoader(range(22), sampler=sampler)
        for epoch in epochs:
            sampler.set_epoch(epoch)
            program.seen.clear()
            program.epoch(loader)
            assert set(program.seen) <= set(sampler)

    def body(_):
        train(straight := Program(), range(2))
        saved = copy.deepcopy(straight.sync.state_dict())
        resumed = Program()
        resumed.optimizer.load_state_dict(straight.optimizer.state_dict())
        resumed.sync.load_state_dict(saved)
        for program in (straight, resumed):
            train(program, range(2, 5))
            program.sync.finish()
        assert resumed.seen == straight.seen
        assert torch.equal(resumed.model.weight, straight.model.weight)

    run_ranks(2, body)


def test_a_slow_rank_without_a_length_is_warned():
    def body(rank):
        program = Program()
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            program.epoch(iter(DataLoader(range(5))))
        assert sum("pass until=" in str(each.message) for each in caught) == rank
        program.finish_in_order(5)

    run_ranks(2, body)


def test_other_loops_that_fail_a_slow_rank_are_warned_of():
    def body(rank):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            program = Program()
            for _ in range(3):
                program.model(torch.ones(1)).sum().backward()
                program.optimizer.step()
            program.sync.finish()
            program = Program()
            for until in 8, 16:
                program.epoch(iter(torch.arange(8)), until)
            program.sync.finish()
        for text in "loop over all of its batches", "never reaches the end":
            assert sum(text in str(each.message) for each in caught) == rank

    run_ranks(2, body)


def test_a_loader_whose_passes_begin_with_a_collective():
    class LikeAccelerate(DataLoader):
        rng_types = ("generator",)

        def __iter__(self):
            torch.distributed.barrier()
            yield from super().__iter__()

    def body(_):
        program = Program()
        loader = LikeAccelerate(range(11))
        assert [program.epoch(loader) for _ in range(5)] == [11, 22, 33, 44, 55]
        program.finish_in_order(11)

    run_ranks(2, body)


def test_weights_that_are_overwritten_after_the_last_epoch_are_the_result():
    def body(_):
        for method in PACED, "local:period=4:delay=3:outer-momentum=0.9":
            program = Program(method)
            program.epoch(range(14))
            for parameter in program.model.parameters():
                nn.init.constant_(parameter, 10)
            program.sync.finish()
            assert program.model.bias.tolist() == [10, 10]

    run_ranks(2, body)


def test_a_pace_that_auto_has_measured():
    def body(rank):
        program = Program("auto:back-to-bsp=off:pace=on")
        state = program.sync.state_dict()  # begin with local steps, whatever the link
        state["run"] = json.dumps(json.loads(state["run"]) | {"plan": "local:period=4:pace=auto"})
        program.sync.load_state_dict(state)
        # Rank 1 becomes slower and slower, until it skips steps however busy the machine is.
        program.model.register_forward_hook(lambda *_: time.sleep(0.005 * epoch * rank))
        for epoch in itertools.count(1):
            assert program.epoch(range(12)) == 12 * epoch
            torch.distributed.broadcast(taken := torch.tensor(len(program.seen)), 1)
            if 12 <= taken < 12 * (epoch - 1):
                break
        program.finish_in_order(12)

    run_ranks(2, body)


@pytest.mark.parametrize("method", ["async:quorum=2", "auto"])
def test_a_method_that_depends_on_time_continues_after_until(method):
    def body(_):
        program = Program(method)
        for until in (4, 8, 12):
            program.epoch(range(10), until)
        program.finish_in_order(10)

    run_ranks(2, body)


@pytest.mark.parametrize("shape", ["hsdp", "members", "sites"])
def test_other_shapes(shape, tmp_path):
    def join_site(folder, rank, _):
        if shape == "sites":
            torch.distributed.init_process_group(
                "tutti", f"file://{folder}/{rank // 2}", rank=rank % 2, world_size=2
            )

    def create(store):
        if shape == "hsdp":
            return Program(wrap=lambda model: fully_shard(model, mesh=mesh_of(2, 2)))
        return Program(across=Membership(tmp_path / store, min_ranks=2))

    def body(_):
        first = create("first")
        assert first.sync.replicas == 2  # this joins an elastic run
        assert [first.epoch(range(11)) for _ in range(4)] == [11, 22, 33, 44]
        saved = copy.deepcopy(first.sync.state_dict())
        first.finish_in_order(11)
        taken = len(first.seen)
        second = create("second")
        second.sync.load_state_dict(saved)
        second.seen = first.seen
        assert second.epoch(range(11)) == 55
        second.finish_in_order(11)
        return taken

    options = {} if shape == "hsdp" else {"join": join_site}
    assert set(run_ranks(2 if shape == "members" else 4, body, **options)) == {13, 44}


def test_a_member_that_has_jumped_ends_its_epoch_with_the_others(tmp_path):
    def body(rank):
        members = Membership(tmp_path / "store", min_ranks=2, timeout=1)
        program = Program("local:period=8", members)

        def stall(number):
            wait_until(lambda: (rank, number) != (1, 2) or members._engine.someone_waits())
            return True

        assert program.epoch(range(12), ends_step=stall) == 12
        for _ in program.sync.batches(range(3)):  # several steps on one batch are no jump
            for _ in range(2):
                program.model(torch.ones(1)).sum().backward()
                program.optimizer.step()
        assert program.sync.step == 18
        program.sync.finish()
        return len(program.seen)

    assert run_ranks(2, body, join=lambda *_: None) == [12, 6]


def test_a_member_that_returns_in_a_dropped_step_ends_its_epoch_with_the_others(tmp_path):
    def body(rank):
        members = Membership(tmp_path / "store", expected_ranks=2, timeout=2, host_timeout=4)
        program = Program("bsp", members)

        def stall(number):
            if rank == 1 and number == 2:
                wait_until((tmp_path / "far ahead").exists)
            elif rank == 0 and program.sync.step >= 6 and members.size == 1:
                (tmp_path / "far ahead").touch()
                wait_until(members._engine.someone_waits)
            return True

        program.epoch(range(12), ends_step=stall)
        program.sync.finish()
        return program.sync.step

    # The dropped step has used up one batch.
    assert set(run_ranks(2, body, join=lambda *_: None)) <= {11, 12}


def test_a_load_before_the_end_is_the_result_even_if_other_ranks_go_on():
    def body(rank):
        for method in "bsp", "local:period=4":
            program = Program(
                method, wrap=lambda model: model.register_buffer("count", torch.zeros(1)) or model
            )
            saved = copy.deepcopy(program.model.state_dict())
            for _ in range([3, 9][rank]):
                program.model.count += 1
                program.model(torch.ones(1)).sum().backward()
                program.optimizer.step()
            if rank == 0:
                program.model.load_state_dict(saved)
            program.sync.finish()
            torch.testing.assert_close(program.model.state_dict(), saved)

    run_ranks(2, body)
