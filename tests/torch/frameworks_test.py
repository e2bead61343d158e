"""synchronize() under the Trainer of Hugging Face, Accelerate and Lightning."""

import contextlib
import copy
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import typing
import warnings

import pytest
import torch
from kills_test import die, kill_in_save
from membership_test import Processes
from parallelism_test import OVER_TCP
from ports import free_port
from programs import ROOT
from ranks import PATIENCE, PROCESSES, run_ranks, wait_until
from sites_test import start_site
from synchronize_test import require_equal_replicas, values
from torch import distributed

import tutti_torch

transformers = pytest.importorskip("transformers")
tokenizers = pytest.importorskip("tokenizers")
accelerate = pytest.importorskip("accelerate")
lightning = pytest.importorskip("lightning.pytorch")
Trainer, GPT2 = transformers.Trainer, transformers.GPT2LMHeadModel  # imported before the ranks are forked

ROWS = torch.randint(20, (256, 8), generator=torch.Generator().manual_seed(0))
METHOD = "local:period=6:fragments=2:delay=2"


def set_variables(rank, size=2):
    os.environ.update(
        RANK=str(rank),
        LOCAL_RANK=str(rank),
        WORLD_SIZE=str(size),
        LOCAL_WORLD_SIZE=str(size),
        MASTER_ADDR="127.0.0.1",
        MASTER_PORT="1",
        OMP_NUM_THREADS="1",
    )


def collectives():
    return distributed.group.WORLD._get_backend(torch.device("cpu"))._get_sequence_number_for_group()


def gpt():
    torch.manual_seed(0)
    return GPT2(
        transformers.GPT2Config(
            vocab_size=20,
            n_positions=8,
            n_embd=8,
            n_layer=1,
            n_head=2,
            bos_token_id=0,
            eos_token_id=0,
            resid_pdrop=0,
            embd_pdrop=0,
            attn_pdrop=0,
        )
    )


def fit_trainer(
    folder, method=METHOD, resume=None, evaluates_at=None, saves_at=0, across=None, codec="int4", **arguments
):
    """Returns the model, and the number of collectives of the program before each step's end."""
    counts, samples = [], [{"input_ids": row, "labels": row} for row in ROWS]

    class Watch(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **__):
            counts.append(collectives())
            control.should_evaluate |= state.global_step == evaluates_at
            control.should_save |= state.global_step == saves_at

        def on_evaluate(self, *_, model=None, **__):
            require_equal_replicas(model)

    settings = {
        "max_steps": 14,
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "learning_rate": 0.01,
        "save_strategy": "no",
        "logging_strategy": "no",
        **arguments,
    }
    trainer = Trainer(
        gpt(),
        transformers.TrainingArguments(folder, use_cpu=True, disable_tqdm=True, report_to=[], **settings),
        train_dataset=samples,
        eval_dataset=samples[:4],
        callbacks=[tutti_torch.trainer_callback(method, codec, across=across), Watch()],
    )
    trainer.train(resume)
    require_equal_replicas(trainer.model)
    return trainer.model, counts


def test_trainer(tmp_path):
    def body(rank):
        set_variables(rank)
        plain, counts = fit_trainer(tmp_path)
        assert counts[-1] == counts[0] and not torch.equal(values(plain), values(gpt()))
        saved, _ = fit_trainer(
            tmp_path, save_strategy="steps", save_steps=4, eval_strategy="steps", eval_steps=5, evaluates_at=2
        )
        assert torch.equal(values(saved), values(plain))
        assert torch.equal(values(GPT2.from_pretrained(tmp_path / "checkpoint-14")), values(plain))
        resumed, _ = fit_trainer(tmp_path, resume=str(tmp_path / "checkpoint-4"))
        assert torch.equal(values(resumed), values(plain))
        fit_trainer(tmp_path, "bsp", resume=str(tmp_path / "checkpoint-12"))
        if rank == 1:
            (tmp_path / "checkpoint-8/tutti_rank_1.pt").unlink()
        with (
            pytest.warns(UserWarning, match="tutti_rank_1.pt does not exist")
            if rank == 1
            else contextlib.nullcontext()
        ):
            fit_trainer(tmp_path, resume=str(tmp_path / "checkpoint-8"))
        (tmp_path / f"checkpoint-12/tutti_rank_{rank}.pt").unlink()
        distributed.barrier()
        with pytest.warns(UserWarning, match="no state of tutti"):
            fit_trainer(tmp_path, resume=str(tmp_path / "checkpoint-12"))

        best, _ = fit_trainer(
            tmp_path / "best",
            save_strategy="steps",
            save_steps=7,
            eval_strategy="steps",
            eval_steps=7,
            load_best_model_at_end=True,
            learning_rate=1.0,
        )
        checkpoints = [values(GPT2.from_pretrained(tmp_path / f"best/checkpoint-{step}")) for step in (7, 14)]
        assert any(torch.equal(values(best), checkpoint) for checkpoint in checkpoints)
        fit_trainer(tmp_path / "weights", save_strategy="steps", save_steps=7, save_only_model=True)
        assert not list(tmp_path.glob("weights/*/tutti*"))
        fit_trainer(tmp_path, "local:warmup=3", max_steps=6)
        fit_trainer(tmp_path, "auto", codec=None, max_steps=6)
        with pytest.raises(ValueError, match="same steps"):
            fit_trainer(tmp_path, "async")

    run_ranks(2, body)


def test_the_trainer_resumes_without_a_shared_file_system(tmp_path):
    def body(rank):
        set_variables(rank)
        os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
        folder = tmp_path / f"host-{rank}"
        straight, _ = fit_trainer(folder, save_strategy="steps", save_steps=4, save_on_each_node=True)
        resumed, _ = fit_trainer(folder, resume=str(folder / "checkpoint-4"), save_on_each_node=True)
        assert torch.equal(values(resumed), values(straight))

    run_ranks(2, body)


@pytest.mark.long("torch-frameworks")
@pytest.mark.parametrize(
    "moment, file, occurrence",
    [
        ("between", "checkpoint-8/tutti_rank", 1),
        ("half", "checkpoint-8/tutti_rank", 1),
        ("half", "checkpoint-8/rng_state", 1),
        ("half", "checkpoint-14/rng_state", 2),  # the last step also ends an epoch, and is saved again
    ],
)
def test_the_only_checkpoint_of_the_trainer_survives_a_kill(tmp_path, moment, file, occurrence):
    seen = []
    kill = kill_in_save(moment, lambda name: seen.append(file in name) or sum(seen) >= occurrence)
    saving = {"save_strategy": "steps", "save_steps": 4} if occurrence == 1 else {"save_strategy": "epoch"}

    def killed(rank):
        set_variables(rank)
        kill(rank)
        with pytest.raises(RuntimeError):
            fit_trainer(tmp_path, save_total_limit=1, saves_at=14, **saving)

    def resumed(rank):
        set_variables(rank)
        warnings.filterwarnings("error", "synchronize|tutti: .* does not exist")
        checkpoint = tutti_torch.last_checkpoint(tmp_path)
        assert checkpoint.endswith("checkpoint-4" if occurrence == 1 else "checkpoint-14")
        longer = {"max_steps": 16, "lr_scheduler_type": "constant"} if occurrence == 2 else {}
        model, _ = fit_trainer(tmp_path, resume=checkpoint, save_total_limit=1, **saving, **longer)
        if not longer:
            assert torch.equal(values(model), values(fit_trainer(tmp_path)[0]))

    run_ranks(2, killed, killed=[1])
    run_ranks(2, resumed)
    assert len(list(tmp_path.iterdir())) == 1


@pytest.mark.long("torch-frameworks")
def test_the_trainer_keeps_the_files_that_a_program_adds_to_its_checkpoints(tmp_path):
    def body(rank):
        set_variables(rank)
        fit_trainer(tmp_path, saves_at=14)

    added = tmp_path / "checkpoint-14/notes.txt"
    added.parent.mkdir()
    added.write_text("mine")
    for _ in ("the directory is incomplete", "it has a complete checkpoint"):
        run_ranks(2, body)
        assert added.read_text() == "mine" and (added.parent / "trainer_state.json").exists()


def test_the_trainer_with_bsp_has_its_own_result_and_with_local_says_what_it_changes(tmp_path):
    def fit(*callbacks, **arguments):
        model = gpt()
        model.transformer.ln_f = torch.nn.Sequential(
            torch.nn.Flatten(0, 1), torch.nn.BatchNorm1d(8), torch.nn.Unflatten(0, (1, -1))
        )
        samples = [
            {"input_ids": row[: 3 + number % 6], "labels": row[: 3 + number % 6]}
            for number, row in enumerate(ROWS[:40])
        ]
        settings = transformers.TrainingArguments(
            tmp_path,
            max_steps=6,
            per_device_train_batch_size=1,
            gradient_accumulation_steps=2,
            use_cpu=True,
            disable_tqdm=True,
            report_to=[],
            logging_steps=3,
            **{"save_strategy": "no", **arguments},
        )
        trainer = Trainer(model, settings, train_dataset=samples, callbacks=list(callbacks))
        trainer.train()
        assert trainer.args.average_tokens_across_devices and "log" not in vars(trainer)
        return values(model), trainer.state.log_history

    def body(rank):
        set_variables(rank)
        distributed.broadcast(expected := fit()[0], 0)  # DDP leaves the last statistics on each rank
        with warnings.catch_warnings():
            warnings.filterwarnings("error", "tutti|synchronize")
            assert torch.equal(fit(tutti_torch.trainer_callback("bsp"))[0], expected)
        sent = []
        for strategy in ("no", "steps"):
            with pytest.warns(UserWarning, match="average_tokens_across_devices is off"):
                _, (first, second, _) = fit(
                    tutti_torch.trainer_callback("local:period=3", "int4"),
                    save_strategy=strategy,
                    save_steps=1,
                )
            assert (
                0 < first["tutti/sent_bytes"] < second["tutti/sent_bytes"]
                and 0 < first["tutti/waiting_seconds"] < second["tutti/waiting_seconds"]
            )
            sent.append(second["tutti/sent_bytes"] - first["tutti/sent_bytes"])
        assert sent[1] == pytest.approx(sent[0], abs=100)  # checkpoints send nothing

    run_ranks(2, body, OVER_TCP)


def test_the_trainer_takes_sites_and_resumes_on_fewer_ranks(tmp_path):
    def fit(rank, size, **arguments):
        set_variables(rank, size)
        across = distributed.device_mesh.init_device_mesh(
            "cpu", (2, size // 2), mesh_dim_names=("site", "inside")
        )["site"]
        return values(fit_trainer(tmp_path, across=across, **arguments)[0])

    def body(rank):
        assert torch.equal(
            fit(rank, 4, save_strategy="steps", save_steps=4),
            fit(rank, 4, resume=str(tmp_path / "checkpoint-4")),
        )

    run_ranks(4, body)
    run_ranks(2, lambda rank: fit(rank, 2, resume=str(tmp_path / "checkpoint-4")).tolist())


@pytest.mark.long("torch-frameworks")
def test_the_trainer_keeps_the_outer_optimizer_on_other_shards(tmp_path):
    """The momentum that a job has after loading must be the one that the saved job had."""

    def momentum_in_step(rank, replicas, size, resume):
        set_variables(rank, size)
        warnings.filterwarnings("error", "synchronize")
        shape = replicas, size // replicas
        across = distributed.device_mesh.init_device_mesh("cpu", shape, mesh_dim_names=("site", "inside"))
        model = gpt()
        callback = tutti_torch.trainer_callback("diloco:period=2", across=across["site"])
        found = {name: torch.zeros_like(each) for name, each in model.named_parameters()}

        class Watch(transformers.TrainerCallback):
            def on_step_end(self, args, state, control, **_):
                for key, shard in callback.sync.state_dict()["outer optimizer"]["momentum"].items():
                    name, _, slices = key.removeprefix("module.").partition("[")
                    first = int(slices.partition(":")[0] or 0)
                    found[name][first : first + len(shard)] = shard

        settings = transformers.TrainingArguments(
            tmp_path / str(resume), max_steps=3, save_steps=2, use_cpu=True, disable_tqdm=True, report_to=[]
        )
        samples = [{"input_ids": row, "labels": row} for row in ROWS]
        trainer = Trainer(model, settings, train_dataset=samples, callbacks=[callback, Watch()])
        trainer.train(resume and str(tmp_path / "None/checkpoint-2"))
        distributed.all_reduce(whole := torch.cat([each.view(-1) for each in found.values()]))
        return (whole / replicas).tolist()

    def body(rank):
        saved = momentum_in_step(rank, 2, 4, None)
        assert any(saved) and momentum_in_step(rank, 4, 4, "whole") == saved
        return saved

    saved, *_ = run_ranks(4, body)
    assert run_ranks(2, lambda rank: momentum_in_step(rank, 2, 2, "fewer")) == [saved] * 2


def test_accelerate_saves_without_sending_and_resumes_on_any_number_of_ranks(tmp_path):
    def train(rank, size, resumes):
        set_variables(rank, size)
        accelerator, model = accelerate.Accelerator(cpu=True), gpt()
        model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
        with tutti_torch.synchronize(model, optimizer, METHOD, "int4") as sync:
            accelerator.register_for_checkpointing(sync)
            if resumes:
                accelerator.load_state(tmp_path)
            for batch in ROWS.view(-1, 4, 8)[rank::size][:8]:
                accelerator.backward(model(batch, labels=batch).loss)
                optimizer.step()
                optimizer.zero_grad()
            assert sync.step == 8 + 8 * resumes
            if not resumes:
                assert not list(sync.batches([]))  # no announcement is under way after a meeting
                before = sync.statistics()["sent_bytes"], collectives()
                accelerator.save_state(tmp_path, safe_serialization=False)
                assert (sync.statistics()["sent_bytes"], collectives()) == before
        require_equal_replicas(model)

    for size, resumes in ((2, False), (2, True), (3, True)):
        run_ranks(size, lambda rank, size=size, resumes=resumes: train(rank, size, resumes), OVER_TCP)


def test_accelerate():
    def body(rank):
        set_variables(rank)
        accelerator, counts = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2), []
        model = gpt()
        model, optimizer, loader = accelerator.prepare(
            model, torch.optim.AdamW(model.parameters()), torch.utils.data.DataLoader(ROWS, 4)
        )
        sync = tutti_torch.synchronize(model, optimizer, METHOD, "int4")
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(batch, labels=batch).loss)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
            counts.append(collectives())
        assert sync.step == 16 and counts[-1] == counts[0]
        sync.finish()
        require_equal_replicas(model)

    run_ranks(2, body)


class Module(lightning.LightningModule):
    validated: typing.ClassVar = []

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1)
        )

    def training_step(self, batch, _):
        return self.layers(batch.float()).square().mean()

    def validation_step(self, *_):
        require_equal_replicas(self)
        self.validated.append(self.layers[0].weight.clone())

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


class ManualModule(Module):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, number):
        optimizer = self.optimizers()
        optimizer.zero_grad()
        self.manual_backward(super().training_step(batch, number))
        self.clip_gradients(optimizer, 0.1, "norm")
        optimizer.step()


def test_lightning_with_manual_optimization():
    def fit(module, method, **arguments):
        lightning.Trainer(
            accelerator="cpu",
            devices=2,
            strategy=lightning.strategies.DDPStrategy(process_group_backend="tutti"),
            max_epochs=1,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            enable_checkpointing=False,
            callbacks=[tutti_torch.lightning_callback(method)],
            **arguments,
        ).fit(module, torch.utils.data.DataLoader(ROWS[:80], 4))
        return values(module)

    def body(rank):
        set_variables(rank)
        for method in (METHOD, "bsp"):
            assert torch.equal(fit(ManualModule(), method), fit(Module(), method, gradient_clip_val=0.1))

    run_ranks(2, body)


def fit_lightning(*callbacks, validates=False, resume=None, logger=False, **settings):
    module, loader = Module(), torch.utils.data.DataLoader(ROWS[:80], 4)
    saves = any(isinstance(each, lightning.callbacks.ModelCheckpoint) for each in callbacks)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=distributed.get_world_size(),
        strategy=lightning.strategies.DDPStrategy(process_group_backend="tutti"),
        max_epochs=3,
        accumulate_grad_batches=2,
        gradient_clip_val=1.0,
        logger=logger,
        log_every_n_steps=5,
        enable_progress_bar=False,
        callbacks=list(callbacks),
        enable_model_summary=False,
        enable_checkpointing=saves,
        num_sanity_val_steps=0,
        limit_val_batches=int(validates),
        **settings,
    )
    trainer.fit(module, loader, loader, ckpt_path=resume)
    return module


def test_lightning(tmp_path):
    def fit(method, *callbacks, **arguments):
        callback = tutti_torch.lightning_callback(method, "int4")
        require_equal_replicas(module := fit_lightning(callback, *callbacks, **arguments))
        assert callback.sync.step == 15
        return values(module)

    def body(rank):
        set_variables(rank)
        # In particular, nothing crosses between the replicas in every step.
        warnings.filterwarnings("error", "synchronize|tutti")
        for number, method in enumerate((METHOD, "bsp")):
            plain, folder = fit(method), tmp_path / str(number)
            checkpoints = lightning.callbacks.ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
            logger = lightning.loggers.CSVLogger(folder, version=0)
            assert torch.equal(fit(method, checkpoints, validates=True, logger=logger), plain)
            assert (
                rank > 0
                or "tutti/sent_bytes,tutti/waiting_seconds"
                in (folder / "lightning_logs/version_0/metrics.csv").read_text()
            )
            # The model of a checkpoint is the one that was validated, and the run goes on from it.
            assert torch.equal(
                torch.load(folder / "epoch=0.ckpt")["state_dict"]["layers.0.weight"], Module.validated[-3]
            )
            assert (fit(method, resume=folder / "epoch=0.ckpt") - plain).norm() < 0.2 * (
                plain - values(Module())
            ).norm()
        distributed.broadcast(expected := values(fit_lightning(validates=True)), 0)
        assert torch.equal(
            values(fit_lightning(tutti_torch.lightning_callback("bsp"), validates=True)), expected
        )

    run_ranks(2, body)


@pytest.mark.long("torch-frameworks")
def test_the_only_checkpoint_of_lightning_survives_a_kill(tmp_path):
    def fit(**settings):
        checkpoints = lightning.callbacks.ModelCheckpoint(
            tmp_path, every_n_train_steps=5, save_last=True, save_top_k=0
        )
        return fit_lightning(tutti_torch.lightning_callback(METHOD), checkpoints, **settings)

    def copy_half(source, target):  # a move to another file system is a copy
        is_second = (tmp_path / "last.ckpt").exists()
        data = pathlib.Path(source).read_bytes()
        os.remove(source)
        pathlib.Path(target).write_bytes(data[: len(data) // 2] if is_second else data)
        if is_second:
            die()

    def killed(rank):
        set_variables(rank)
        shutil.move = copy_half
        with pytest.raises(RuntimeError):
            fit()

    def resumed(rank):
        set_variables(rank)
        require_equal_replicas(fit(resume="last"))

    run_ranks(2, killed, killed=[0])
    assert torch.load(tmp_path / "last.ckpt")["global_step"] == 5
    assert [each.name for each in tmp_path.iterdir() if "ckpt" in each.name] == ["last.ckpt"]
    run_ranks(2, resumed)


def test_lightning_refuses_a_membership(tmp_path):
    def body(_):
        with pytest.raises(ValueError, match=r"cannot be a Membership.* trainer_callback.* synchronize"):
            tutti_torch.lightning_callback("local", across=tutti_torch.Membership(tmp_path))

    run_ranks(1, body, join=lambda *_: None)


@pytest.mark.parametrize("method", ["bsp", "diloco:period=4"])
def test_lightning_saves_at_a_stop_and_resumes_there(tmp_path, method):
    class Stop(lightning.Callback):
        def on_train_batch_start(self, trainer, *_):
            if trainer.global_step == 6 and trainer.global_rank == 1:
                trainer.callbacks[0].sync.request_stop()

    class Watch(lightning.Callback):
        def on_train_start(self, trainer, _):
            self.first_step = trainer.global_step

    def fit(other, **settings):
        callback = tutti_torch.lightning_callback(method)
        checkpoints = lightning.callbacks.ModelCheckpoint(
            tmp_path, "{step}", every_n_train_steps=5, save_last=True
        )
        require_equal_replicas(fit_lightning(callback, other, checkpoints, **settings))
        return callback.sync.step

    def body(rank):
        set_variables(rank)
        warnings.filterwarnings("error", "synchronize|tutti")  # a checkpoint without tutti's state would warn
        step = fit(Stop(), min_steps=15, min_epochs=3)  # a stop must not wait for these limits
        assert 6 < step <= 8
        assert {each.name for each in tmp_path.iterdir()} == {"step=5.ckpt", "last.ckpt", f"last-{step}.ckpt"}
        distributed.barrier()
        assert fit(watch := Watch(), resume="last") == 15
        assert watch.first_step == step

    run_ranks(2, body)


def test_lightning_keeps_the_outer_optimizer_of_replicas_of_several_ranks(tmp_path):
    def body(rank):
        set_variables(rank, 4)
        warnings.filterwarnings("error", "synchronize|tutti")
        across = distributed.device_mesh.init_device_mesh("cpu", (2, 2), mesh_dim_names=("site", "inside"))[
            "site"
        ]
        saved = tmp_path / "epoch=0.ckpt"
        for resume, replicas in ((None, across), (saved, across), (saved, None)):  # the last has no shards
            callback = tutti_torch.lightning_callback("diloco:period=2", across=replicas)
            saves = (
                [] if resume else [lightning.callbacks.ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)]
            )
            require_equal_replicas(fit_lightning(callback, *saves, resume=resume))

    run_ranks(4, body)


def test_lightning_with_weight_averaging_in_any_order():
    class EachEpoch(lightning.callbacks.WeightAveraging):
        def should_update(self, step_idx=None, epoch_idx=None):
            return True

    def body(rank):
        set_variables(rank)
        for order in (1, -1):
            results = [
                fit_lightning(
                    *[tutti_torch.lightning_callback(METHOD, "int4"), EachEpoch()][::order], validates=each
                )
                for each in (False, True)
            ]
            require_equal_replicas(results[0])
            assert torch.equal(*map(values, results))

    run_ranks(2, body)


def test_callbacks_of_lightning_swap_weights_and_roll_back():
    class Loads(lightning.Callback):
        def on_validation_start(self, trainer, module):
            self.trained = copy.deepcopy(module.state_dict())
            module.load_state_dict(Module().state_dict())

        def on_validation_end(self, trainer, module):
            module.load_state_dict(self.trained)

        def on_train_epoch_start(self, trainer, module):
            if trainer.current_epoch == 2:
                module.load_state_dict(Module().state_dict())
                callback.sync.restart()
                trainer.optimizers[0].param_groups[0]["lr"] = 0.0

    def body(rank):
        set_variables(rank)
        module = fit_lightning(callback, Loads(), validates=True)
        assert all(map(torch.equal, module.parameters(), Module().parameters()))

    callback = tutti_torch.lightning_callback("diloco:period=3:delay=2", "int4")
    run_ranks(2, body)


@pytest.mark.long("torch-frameworks")  # each of its processes imports Transformers
def test_the_example_continues_on_hosts_with_separate_folders(tmp_path):
    words = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({str(number): number for number in range(20)}, "0")
    )
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    # Like GPT-2's, this tokenizer cannot pad.
    transformers.PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(tmp_path / "model")
    gpt().save_pretrained(tmp_path / "model")
    (tmp_path / "text").write_text(" ".join(map(str, ROWS.flatten().tolist())))

    def finetune(steps):
        command = [
            sys.executable,
            ROOT / "examples/pytorch/finetune.py",
            "../text",
            "--model=../model",
            "--length=8",
            f"--steps={steps}",
        ]
        variables = {
            "WORLD_SIZE": "2",
            "LOCAL_RANK": "0",
            "LOCAL_WORLD_SIZE": "1",
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(free_port()),
        }
        ranks = [
            subprocess.Popen(command, cwd=host, env={**os.environ, **variables, "RANK": str(rank)})
            for rank, host in enumerate(hosts)
        ]
        try:
            assert [rank.wait(200) for rank in ranks] == [0, 0]
        finally:
            for rank in ranks:
                rank.kill()
        first, second = (values(GPT2.from_pretrained(host / "finetuned")) for host in hosts)
        assert torch.equal(first, second)
        return first

    hosts = [tmp_path / "host0", tmp_path / "host1"]
    for host in hosts:
        host.mkdir()
    assert not torch.equal(finetune(20), longer := finetune(24))
    (hosts[1] / "finetuned/checkpoint-24/trainer_state.json").unlink()  # as if this host had been killed
    assert torch.equal(finetune(24), longer)


def test_trainer_refuses_to_load_the_best_model_of_an_elastic_run(tmp_path):
    def body(_):
        rows = [{"input_ids": row, "labels": row} for row in ROWS]
        settings = transformers.TrainingArguments(
            tmp_path, load_best_model_at_end=True, eval_strategy="steps", use_cpu=True, report_to=[]
        )
        callback = tutti_torch.trainer_callback("bsp", across=tutti_torch.Membership(tmp_path / "store"))
        with pytest.raises(ValueError, match="load_best_model_at_end cannot be used with a membership"):
            Trainer(gpt(), settings, train_dataset=rows, eval_dataset=rows, callbacks=[callback]).train()

    run_ranks(1, body)


@pytest.mark.parametrize("is_recursive", [False, True], ids=["LambdaLR", "ChainedScheduler"])
def test_trainer_follows_an_elastic_run_through_a_death_and_an_arrival(tmp_path, is_recursive):
    is_alone = PROCESSES.Event()

    def train(seed):
        members, rates = tutti_torch.Membership(tmp_path / "store", expected_ranks=2), {}

        class Disturb(transformers.TrainerCallback):
            def on_step_begin(self, args, state, control, optimizer=None, **_):
                rates[state.global_step] = optimizer.param_groups[0]["lr"]
                if state.global_step == 3 and members.generation == 1 and members.rank == 0:
                    os.kill(os.getpid(), signal.SIGKILL)
                if state.global_step == 6 and not is_alone.is_set():
                    is_alone.set()
                    wait_until(members._engine.someone_waits)

        callback = tutti_torch.trainer_callback("bsp", across=members)
        settings = transformers.TrainingArguments(
            tmp_path / str(seed),
            max_steps=14,
            learning_rate=0.014,
            seed=seed,
            save_steps=10,
            use_cpu=True,
            disable_tqdm=True,
            report_to=[],
            logging_strategy="no",
        )
        optimizer = torch.optim.AdamW((model := gpt()).parameters(), lr=0.014)
        scheduler = (
            torch.optim.lr_scheduler.ChainedScheduler(
                [torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, 14)]
            )
            if is_recursive
            else None
        )
        trainer = Trainer(
            model,
            settings,
            train_dataset=[{"input_ids": row, "labels": row} for row in ROWS],
            callbacks=[callback, Disturb()],
            optimizers=(optimizer, scheduler),
        )
        trainer.train()
        assert trainer.state.global_step == callback.sync.step == 14 and min(rates) == (0 if seed < 2 else 8)
        assert rates == pytest.approx({step: 0.001 * (14 - step) for step in rates})
        return values(trainer.model).tolist()

    processes = Processes()
    try:
        for seed in range(3):
            assert seed < 2 or is_alone.wait(3 * PATIENCE)
            processes.start(lambda seed=seed: train(seed))
        survivor, newcomer = processes.results()
    finally:
        processes.kill()
    assert survivor == newcomer


def test_the_epochs_of_a_slow_trainer_end_with_the_schedule(tmp_path):
    def body(rank):
        class Watch(transformers.TrainerCallback):
            def on_step_begin(self, args, state, control, optimizer=None, **_):
                rates[callback.sync.step] = optimizer.param_groups[0]["lr"]

        rates = {}
        members = tutti_torch.Membership(tmp_path / "store", min_ranks=2)
        callback = tutti_torch.trainer_callback("local:period=4:pace=1,0.34", across=members)
        settings = transformers.TrainingArguments(
            tmp_path / str(rank),
            num_train_epochs=3,
            learning_rate=0.012,
            save_strategy="no",
            use_cpu=True,
            disable_tqdm=True,
            report_to=[],
        )
        samples = [{"input_ids": row, "labels": row} for row in ROWS[:32]]
        Trainer(gpt(), settings, train_dataset=samples, callbacks=[callback, Watch()]).train()
        assert rates == pytest.approx({step: 0.001 * (12 - step) for step in rates})
        assert callback.sync.step == 12
        return sorted(rates)

    assert sorted(run_ranks(2, body, join=lambda *_: None)) == [list(range(12)), [2, 5, 8, 11]]


def test_the_scheduler_of_an_elastic_trainer_counts_the_steps_that_a_scaler_skips(tmp_path):
    def body(_):
        class Watch(transformers.TrainerCallback):
            def on_step_begin(self, args, state, control, lr_scheduler=None, **_):
                counts.append(lr_scheduler.last_epoch)

        counts = []
        settings = transformers.TrainingArguments(
            tmp_path / "output",
            max_steps=10,
            use_cpu=True,
            disable_tqdm=True,
            report_to=[],
            save_strategy="no",
        )
        callback = tutti_torch.trainer_callback("bsp", across=tutti_torch.Membership(tmp_path / "store"))
        samples = [{"input_ids": row, "labels": row} for row in ROWS]
        trainer = Trainer(gpt(), settings, train_dataset=samples, callbacks=[callback, Watch()])
        # The Trainer has no GradScaler on a CPU. It leaves out the scheduler's step if Accelerate says this.
        accelerate.Accelerator.optimizer_step_was_skipped = property(
            lambda _: trainer.state.global_step in (2, 3, 6)
        )
        trainer.train()
        assert counts == list(range(10)) and callback.sync.step == 10

    run_ranks(1, body, join=lambda *_: None)


def test_a_site_of_two_ranks_joins_a_run_of_the_trainer(tmp_path):
    is_due, rates = PROCESSES.Event(), {}

    def before_step(members, step, optimizer):
        rates[step] = optimizer.param_groups[0]["lr"]
        if step == 5 and members.size == 1:
            is_due.set()
            wait_until(members._engine.someone_waits)

    def with_trainer(members):
        class Watch(transformers.TrainerCallback):
            def on_step_begin(self, args, state, control, optimizer=None, **_):
                before_step(members, state.global_step, optimizer)

        settings = transformers.TrainingArguments(
            tmp_path / str(os.getpid()),
            max_steps=14,
            learning_rate=0.014,
            save_steps=10,
            use_cpu=True,
            disable_tqdm=True,
            report_to=[],
            logging_strategy="no",
        )
        trainer = Trainer(
            gpt(),
            settings,
            train_dataset=[{"input_ids": row, "labels": row} for row in ROWS],
            callbacks=[tutti_torch.trainer_callback(METHOD, across=members), Watch()],
        )
        trainer.train()
        return trainer.model, trainer.state.global_step

    def train():
        if distributed.is_initialized():
            set_variables(distributed.get_rank())
        model, step = with_trainer(tutti_torch.Membership(tmp_path / "store"))
        assert step == 14 and min(rates) == (6 if distributed.is_initialized() else 0)
        assert rates == pytest.approx({step: 0.001 * (14 - step) for step in rates})
        return values(model).tolist()

    processes = Processes()
    try:
        start_site(processes, tmp_path, 1, train)
        assert is_due.wait(3 * PATIENCE)
        start_site(processes, tmp_path, 2, train)
        first, *others = processes.results()
    finally:
        processes.kill()
    assert others == [first, first]
