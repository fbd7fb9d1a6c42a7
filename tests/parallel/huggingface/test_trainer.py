"""Tests that a Trainer with context parallelism equals one with a process for each replica."""

from __future__ import annotations

import doctest
import inspect
import multiprocessing
import os
import pickle
import random
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import transformers
import transformers.models.llama.modeling_llama
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, Dataset, IterableDataset

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring
from collectives.errors import ArgumentError, ContextError, ExchangeMismatch, TopologyError
from collectives.parallel import (
    HFTrainerAdapter,
    ShardedTensor,
    context_parallel,
    domain_parallel,
    full_tensor,
    hf_trainer,
    remove_parallelism,
    to_local,
)
from collectives.parallel.conversion import find_conversions
from tests.support import accelerator
from tests.support.docs import advises, run_command, script
from tests.support.language_models import relative_error, small_model
from tests.support.triton_interpreter import complete_interpreter

trl = pytest.importorskip("trl")
accelerate = pytest.importorskip("accelerate")
datasets = pytest.importorskip("datasets")
peft = pytest.importorskip("peft")
tokenizers = pytest.importorskip("tokenizers")
# These packages import their classes on first use. Forked ranks inherit them.
TRAINERS = {name: getattr(trl, f"{name}Trainer") for name in ("SFT", "DPO", "KTO", "Reward")}

pytestmark = pytest.mark.filterwarnings(
    "ignore:`return_outputs=True`:FutureWarning",  # TRL's way to call compute_metrics
    "ignore:`label_smoothing_factor` is deprecated:FutureWarning",
    "ignore:This DataLoader will create",  # more workers than cores
    "ignore:Grad strides do not match bucket view strides",  # SegFormer, even with plain DDP
)

Job = Callable[[Path], Any]  # Creates a Trainer, given its output directory.
SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
TIMINGS = ("runtime", "per_second", "preparation_time")


@pytest.fixture(autouse=True)
def no_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove launcher variables inherited from the job that runs the tests."""
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)


# ---- Jobs ----------------------------------------------------------------------------------------


def options(folder: Path, **overrides: Any) -> dict[str, Any]:
    """Neither batches nor accumulation divide the 11 training and 7 evaluation samples."""
    return {
        "output_dir": str(folder),
        "per_device_train_batch_size": 2,
        "per_device_eval_batch_size": 3,
        "gradient_accumulation_steps": 2,
        "num_train_epochs": 2,
        "optim": "sgd",
        "learning_rate": 0.1,
        "logging_steps": 1,
        "eval_strategy": "epoch",
        "save_strategy": "no",
        "include_num_input_tokens_seen": "all",
        "disable_tqdm": True,
        "use_cpu": True,
        "bf16": False,
    } | overrides


def samples(count: int, length: int | None = None) -> list[dict[str, Any]]:
    generator = torch.Generator().manual_seed(count)
    lengths = [length or 8 + 5 * index % 13 for index in range(count)]
    return [{"input_ids": torch.randint(2, 128, (n,), generator=generator)} for n in lengths]


def collate(rows: list[dict[str, Any]]) -> dict[str, Any]:
    tokens = pad_sequence([row["input_ids"] for row in rows], batch_first=True, padding_value=1)
    labels = tokens.masked_fill((tokens == 1) | (tokens % 4 == 0), -100)
    return {"input_ids": tokens, "attention_mask": (tokens != 1).long(), "labels": labels}


class Stream(IterableDataset[Any]):
    def __init__(self, count: int) -> None:
        self.rows = samples(count, length=13)  # Accelerate concatenates the batches of a stream.

    def __iter__(self) -> Iterator[Any]:
        return iter(self.rows)


class Augmented(Dataset[Any]):
    def __init__(self, count: int) -> None:
        self.rows = samples(count)

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> Any:
        shift = random.randrange(8) if torch.utils.data.get_worker_info() else 0
        return {"input_ids": self.rows[index]["input_ids"].roll(shift)}


def metrics(prediction: Any) -> dict[str, float]:
    """Return values that depend on the number and the order of the samples."""
    logits, labels = map(torch.as_tensor, (prediction.predictions, prediction.label_ids))
    weights = torch.arange(len(logits))[:, None] * (labels != -100)
    scores = logits.amax(2) if logits.dim() == 3 else logits
    return {"rows": len(logits), "score": (scores * weights).mean().item()}


def summed_loss(outputs: Any, labels: Any, num_items_in_batch: Any) -> Any:
    logits = outputs.logits[:, :-1].flatten(0, 1)
    return cross_entropy(logits, labels[:, 1:].flatten(), reduction="sum") / num_items_in_batch


def plain(folder: Path, data: Any = samples, trainer: Any = None, **overrides: Any) -> Any:
    return transformers.Trainer(
        small_model(),
        transformers.TrainingArguments(**options(folder, **overrides)),
        collate,
        data(11),
        data(7),
        **{"compute_metrics": metrics} | (trainer or {}),
    )


def classifier(folder: Path) -> Any:
    model = small_model("bert", "ForSequenceClassification", is_decoder=False)
    rows = [row | {"labels": index % 2} for index, row in enumerate(samples(11, length=13))]
    arguments = transformers.TrainingArguments(**options(folder))
    return transformers.Trainer(model, arguments, train_dataset=rows, eval_dataset=rows[:7])


def tokenizer() -> Any:
    vocabulary = {str(index): index for index in range(128)}
    backend = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "2"))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    wrap: Any = transformers.PreTrainedTokenizerFast
    return wrap(tokenizer_object=backend, pad_token="0", eos_token="1")


def texts(name: str, count: int, folder: Path) -> Any:
    rows: list[dict[str, Any]] = []
    for index, sample in enumerate(samples(count)):
        words = [f" {token}" for token in sample["input_ids"].tolist()]
        prompt, good, bad = ("".join(x) + " " for x in (words[:4], words[4:], words[:2:-2]))
        if name == "SFT":
            rows.append({"prompt": prompt, "completion": good})
        elif name == "KTO":
            rows.append({"prompt": prompt, "completion": good, "label": index % 2 == 0})
        else:
            rows.append({"prompt": prompt, "chosen": good, "rejected": bad})
    # TRL passes precomputed values between ranks in the directory of the dataset.
    file = str(folder / f"{count}-{os.getpid()}.arrow")
    return datasets.Dataset.from_list(rows).map(lambda row: row, cache_file_name=file)


def from_trl(name: str, folder: Path, trainer: Any = None, **overrides: Any) -> Any:
    trainer = dict(trainer or {})
    if name == "Reward":
        model = small_model(head="ForSequenceClassification", num_labels=1, pad_token_id=0)
        overrides["include_num_input_tokens_seen"] = "no"
    else:
        model = small_model(pad_token_id=0)
    if name in ("DPO", "KTO") and "peft_config" not in trainer:
        trainer["ref_model"] = small_model(pad_token_id=0, initializer_range=0.09)
    return TRAINERS[name](
        model,
        args=getattr(trl, f"{name}Config")(**options(folder, **overrides)),
        train_dataset=texts(name, 11, folder),
        eval_dataset=texts(name, 7, folder),
        processing_class=tokenizer(),
        **trainer,
    )


def lora(name: str, folder: Path) -> Any:
    config = peft.LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False)
    return from_trl(name, folder, {"peft_config": config})


def on_the_fly(folder: Path) -> Any:
    """Reduce the logits before they are gathered, as one would with a real vocabulary."""

    def preprocess(logits: Any, _labels: Any) -> Any:
        return logits.amax(2)

    return plain(folder, trainer={"preprocess_logits_for_metrics": preprocess})


JOBS: dict[str, Job] = {
    "plain": plain,
    "local_token_counts": partial(plain, average_tokens_across_devices=False),
    "label_smoothing": partial(plain, label_smoothing_factor=0.1),
    "compute_loss_func": partial(plain, trainer={"compute_loss_func": summed_loss}),
    "preprocess_logits": on_the_fly,
    "stream": partial(plain, data=Stream, max_steps=4),
    "group_by_length": partial(plain, train_sampling_strategy="group_by_length"),
    "workers": partial(plain, data=Augmented, dataloader_num_workers=1, eval_strategy="no"),
    "sft": partial(from_trl, "SFT"),
    "dpo": partial(from_trl, "DPO"),
}
MORE_JOBS: dict[str, Job] = {
    "undispatched_stream": partial(
        plain, data=Stream, max_steps=4, accelerator_config={"dispatch_batches": False}
    ),
    "split_batches": partial(
        plain, per_device_eval_batch_size=4, accelerator_config={"split_batches": True}
    ),
    "drop_last": partial(plain, dataloader_drop_last=True),
    "classifier": classifier,
    "gather_objects": partial(plain, eval_use_gather_object=True, prediction_loss_only=True),
    "sft_packing": partial(from_trl, "SFT", packing=True, max_length=32),
    "dpo_precomputed": partial(from_trl, "DPO", precompute_ref_log_probs=True),
    "sft_label_smoothing": partial(from_trl, "SFT", label_smoothing_factor=0.1),
    "sft_metrics": partial(from_trl, "SFT", trainer={"compute_metrics": metrics}),
    "sft_lora": partial(lora, "SFT"),
    "dpo_lora": partial(lora, "DPO"),
    "kto": partial(from_trl, "KTO"),
    "reward": partial(from_trl, "Reward"),
}


# ---- The comparison ------------------------------------------------------------------------------


def reset_accelerate(rank: int, size: int) -> None:
    """Accelerate reads the variables of torchrun once, even if a process group already exists."""
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank if size > 1 else -1))
    os.environ.update(WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size), MASTER_ADDR="localhost")
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    accelerate.state.GradientState._reset_state()


@contextmanager
def launch(store: Path, rank: int, size: int) -> Iterator[None]:
    """Run a block as one rank of a new job. A job of one process has no process group."""
    reset_accelerate(rank, size)
    if size > 1:
        dist.init_process_group("gloo", store.as_uri(), rank=rank, world_size=size)
    yield
    if size > 1:
        dist.barrier()
        dist.destroy_process_group()


def convert(trainer: Any, mesh: Mesh | None = None, replicate: Any = "context") -> list[float]:
    """Convert a Trainer. The returned list receives this rank's share of each call's tokens."""
    exchange: Exchange
    if mesh is None:
        exchange, axis = Exchange(Ring, HFTrainerAdapter(trainer, replicate="ring")), None
    else:
        exchange, axis = Exchange(mesh, HFTrainerAdapter(trainer, replicate=replicate)), "context"
    shares: list[float] = []

    def record(_module: Any, _args: Any, output: Any) -> None:
        hidden = output[0] if isinstance(output, tuple) else output
        assert isinstance(hidden, ShardedTensor)
        shares.append(to_local(hidden.detach()).numel() / hidden.numel())

    for model in filter(None, [trainer.model, getattr(trainer, "ref_model", None)]):
        context_parallel(model, exchange, axis=axis)
        names = ("model.norm", "encoder.layer.1")
        (last,) = (module for name, module in model.named_modules() if name.endswith(names))
        last.register_forward_hook(record)
    return shares


def weights(model: Any) -> torch.Tensor:
    full = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return torch.cat([p.detach().cpu().flatten() for p in full])


def run(trainer: Any, **arguments: Any) -> dict[str, Any]:
    """Train and predict, and return everything that a user can see, except for timings."""
    initial = weights(trainer.model)
    trainer.train(**arguments)
    result = {
        "logs": [
            {name: value for name, value in entry.items() if not name.endswith(TIMINGS)}
            for entry in trainer.state.log_history
        ],
        "batch_size": trainer.get_total_train_batch_size(trainer.args),
        "update": weights(trainer.model) - initial,
    }
    if type(trainer).__name__ == "Trainer":
        result["predictions"] = trainer.predict(trainer.eval_dataset)[:2]
    return result


def assert_same(actual: dict[str, Any], expected: dict[str, Any], tolerance: float = 1e-4) -> None:
    assert relative_error(actual.pop("update"), expected.pop("update")) < tolerance
    for entry, expected_entry in zip(actual.pop("logs"), expected.pop("logs"), strict=True):
        assert entry == pytest.approx(expected_entry, rel=tolerance, abs=tolerance / 10)
    torch.testing.assert_close(actual, expected, rtol=tolerance, atol=tolerance)


def compare(
    job: Job,
    folder: Path,
    rank: int,
    size: int,
    mesh: Mesh | None = None,
    program: Callable[[Any], dict[str, Any]] = run,
    tolerance: float = 1e-4,
    convert: Callable[[Any, Mesh | None], list[float]] = convert,
) -> None:
    """Run a job on as many plain processes as there are replicas, and then on all ranks."""
    datasets.disable_progress_bars()
    replicas = 1 if mesh is None else mesh.shape[mesh.axes.index("data")]
    if rank < replicas:
        with launch(folder / "plain_store", rank, replicas):
            torch.save(program(job(folder / "plain")), folder / f"{rank}.pt")
    with launch(folder / "store", rank, size):
        trainer = job(folder / "sharded")
        shares = convert(trainer, mesh)
        actual = program(trainer)
        replica = trainer.accelerator.process_index
    assert_same(actual, torch.load(folder / f"{replica}.pt", weights_only=False), tolerance)
    assert sum(shares) / len(shares) == pytest.approx(replicas / size, abs=0.07)


def mesh_for(world_size: int) -> Mesh | None:
    return Mesh((2, 2), axes=("data", "context"), periodic=True) if world_size == 4 else None


def ranks(*sizes: int, timeout: float = 120) -> pytest.MarkDecorator:
    return pytest.mark.ranks(*sizes, timeout=timeout, backend=None)


# ---- Training, evaluation and prediction ---------------------------------------------------------


@pytest.mark.sample("ranks=2-plain", "ranks=2-sft")
@pytest.mark.parametrize("job", JOBS)
@ranks(2)
def test_equals_single_process(job: str, rank: int, world_size: int, tmp_path: Path) -> None:
    compare(JOBS[job], tmp_path, rank, world_size)


@pytest.mark.matrix
@pytest.mark.parametrize("job", JOBS | MORE_JOBS)
@ranks(3, 4)
def test_equals_single_process_per_replica(
    job: str, rank: int, world_size: int, tmp_path: Path
) -> None:
    multiprocessing.set_forkserver_preload([__name__])  # Saves each worker seconds of imports.
    compare((JOBS | MORE_JOBS)[job], tmp_path, rank, world_size, mesh_for(world_size))


@pytest.mark.slow
@pytest.mark.parametrize("job", ["plain", pytest.param("stream", marks=pytest.mark.matrix)])
@ranks(4)
def test_replicas_need_not_be_adjacent(job: str, rank: int, tmp_path: Path) -> None:
    compare(JOBS[job], tmp_path, rank, 4, Mesh((2, 2), axes=("context", "data"), periodic=True))


@pytest.mark.matrix
@ranks(2)
def test_bf16(rank: int, tmp_path: Path) -> None:
    compare(partial(from_trl, "SFT", bf16=True), tmp_path, rank, 2, tolerance=0.1)


def check_resuming(name: str, folder: Path, rank: int, size: int) -> None:
    job: Any = JOBS[name]
    job = partial(job, save_strategy="steps", save_steps=1)

    def resume(first: Any) -> dict[str, Any]:
        first.train()
        first.accelerator.wait_for_everyone()
        output = Path(first.args.output_dir)
        checkpoint = str(output / "checkpoint-1")  # This is in the middle of an epoch.
        saved = transformers.AutoModelForCausalLM.from_pretrained(checkpoint)
        second = job(output / "resumed")
        if bool(find_conversions(first.model)):
            convert(second, mesh_for(size))
        result = run(second, resume_from_checkpoint=checkpoint)
        torch.testing.assert_close(weights(second.model), weights(first.model))
        return result | {"saved": weights(saved)}

    compare(job, folder, rank, size, mesh_for(size), resume)


@pytest.mark.slow
@pytest.mark.parametrize("job", ["plain", "stream"])
@ranks(2)
def test_resuming(job: str, rank: int, tmp_path: Path) -> None:
    check_resuming(job, tmp_path, rank, 2)


@pytest.mark.matrix
@pytest.mark.parametrize("job", ["plain", "stream", "sft"])
@ranks(3, 4)
def test_resuming_on_more_ranks(job: str, rank: int, world_size: int, tmp_path: Path) -> None:
    check_resuming(job, tmp_path, rank, world_size)


@pytest.mark.slow
@ranks(4)
def test_the_accelerator_counts_replicas(rank: int, tmp_path: Path) -> None:
    with launch(tmp_path / "store", rank, 4):
        trainer = plain(tmp_path)
        mesh = Mesh((2, 2, 1), axes=("context", "data", "heads"), periodic=True)
        convert(trainer, mesh, replicate=("context", "heads"))
        view, replica = trainer.accelerator, rank % 2
        assert (view.process_index, view.num_processes) == (replica, 2)
        assert (view.is_main_process, view.is_last_process) == (rank == 0, rank == 3)
        x = torch.tensor(replica + 1.0)
        assert view.gather([{"x": x}])[0]["x"].tolist() == [1, 2]
        assert [view.reduce(x, op).item() for op in ("sum", "mean", "max")] == [3, 1.5, 2]
        with view.split_between_processes(list("abc")) as letters:
            assert view.gather_for_metrics(letters) == list("abc")


@pytest.mark.slow
@ranks(2)
def test_evaluating_before_training(rank: int, tmp_path: Path) -> None:
    def program(trainer: Any) -> dict[str, Any]:
        trainer.evaluate()
        return run(trainer)

    compare(partial(plain, max_steps=1), tmp_path, rank, 2, program=program)


@pytest.mark.slow
@ranks(2)
def test_a_model_that_is_not_wrapped_is_rejected(rank: int, tmp_path: Path) -> None:
    with launch(tmp_path / "store", rank, 2):
        trainer = plain(tmp_path)
        convert(trainer)
        trainer.accelerator.prepare_model = lambda model, **_: model
        with pytest.raises(ArgumentError, match="gradients are not averaged"):
            trainer.train()


@pytest.mark.slow
@ranks(2)
def test_one_replica_gathers_nothing(rank: int, tmp_path: Path) -> None:
    with launch(tmp_path / "store", rank, 2):
        trainer = plain(tmp_path)
        convert(trainer)
        for data in (["a", "b"], {"text": "a"}, {"x": torch.tensor(1.0)}):
            assert trainer.accelerator.gather_for_metrics(data) == data


@pytest.mark.slow
@ranks(2)
def test_a_converted_model_can_be_copied_and_given_to_another_trainer(
    rank: int, tmp_path: Path
) -> None:
    with launch(tmp_path / "store", rank, 2):
        first = plain(tmp_path)
        context_parallel(first.model, Exchange(Ring, HFTrainerAdapter(first, replicate="ring")))
        expected = first.evaluate()["eval_loss"]
        for model in (first.model, deepcopy(first.model), pickle.loads(pickle.dumps(first.model))):
            second = transformers.Trainer(model, first.args, collate, eval_dataset=samples(7))
            HFTrainerAdapter(second, replicate="ring")
            assert second.evaluate()["eval_loss"] == expected


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*all_gather_into_tensor. is deprecated")  # in accelerate
@pytest.mark.parametrize("job", ["plain", "dpo", "fsdp2"])
@accelerator.ranks(2, group=False, timeout=240)
def test_on_an_accelerator(job: str, rank: int, tmp_path: Path) -> None:
    complete_interpreter()
    make: Any = JOBS["sft" if job == "fsdp2" else job]
    reset_accelerate(0, 1)
    expected = run(make(tmp_path / str(rank), num_train_epochs=1))
    reset_accelerate(rank, 2)
    fsdp = {"fsdp": True, "fsdp_config": {"version": 2}} if job == "fsdp2" else {}
    trainer = make(tmp_path / "sharded", num_train_epochs=1, use_cpu=False, **fsdp)
    shares = convert(trainer)
    assert_same(run(trainer), expected)
    assert sum(shares) / len(shares) == pytest.approx(0.5, abs=0.07)
    parameter = next(trainer.model.parameters())
    assert parameter.is_cuda
    assert hasattr(parameter, "device_mesh") == (job == "fsdp2")


@pytest.mark.slow
@pytest.mark.emulator  # liger-kernel is only installed in the emulator's environments.
@pytest.mark.filterwarnings("ignore:.*all_gather_into_tensor. is deprecated")  # in accelerate
@pytest.mark.filterwarnings("ignore:`past_key_values` is deprecated:FutureWarning")  # in Liger
@pytest.mark.parametrize("fix", ["use_liger_kernel", "liger_kernel_config"])
@accelerator.ranks(2, group=False, timeout=280)
def test_liger(fix: str, rank: int, tmp_path: Path) -> None:
    """Liger's fused loss raises an error, but its other kernels work."""
    complete_interpreter()
    short: dict[str, Any] = {"max_steps": 1, "eval_strategy": "no"}
    reset_accelerate(0, 1)
    expected = run(plain(tmp_path / str(rank), **short))
    reset_accelerate(rank, 2)
    options = short | {"use_cpu": False, "use_liger_kernel": True}
    fixes = {
        "use_liger_kernel": False,
        "liger_kernel_config": {"fused_linear_cross_entropy": False},
    }
    # Create both models now, because Liger replaces Llama's classes for the entire process.
    fixed = plain(tmp_path / "fixed", **options | {fix: fixes[fix]})
    failing = plain(tmp_path / "failing", **options)
    convert(fixed)
    convert(failing)
    assert_same(run(fixed), expected)
    assert ("LigerRMSNorm" in repr(fixed.model)) == (fix == "liger_kernel_config")
    with pytest.raises(ArgumentError, check=advises("with use_liger_kernel=False")):
        failing.train()


@pytest.mark.slow
@ranks(1)
def test_docstring_example() -> None:
    """This runs in its own process, because accelerate keeps global state."""
    with suppress(ImportError):  # If `make matrix` has installed it, its import prints a warning.
        import_module("deepspeed")
    result = doctest.testmod(hf_trainer, extraglobs={"Exchange": Exchange, "Ring": Ring})
    assert result.attempted
    assert not result.failed


# ---- The rest of the Accelerator -----------------------------------------------------------------


def steps_of_a_scheduler(accelerator: Any) -> Callable[[], int]:
    """Prepare a scheduler. The result steps it once, and returns how far it has advanced."""
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    prepared_optimizer, prepared = accelerator.prepare(optimizer, scheduler)

    def step() -> int:
        prepared_optimizer.step()
        prepared.step()
        return scheduler.last_epoch

    return step


@pytest.mark.slow
@ranks(2, 4)
def test_a_scheduler_steps_once_per_replica(rank: int, world_size: int, tmp_path: Path) -> None:
    with launch(tmp_path / "store", rank, world_size):
        trainer = plain(tmp_path)
        earlier = steps_of_a_scheduler(trainer.accelerator)
        convert(trainer, mesh_for(world_size))
        later = steps_of_a_scheduler(trainer.accelerator)
        assert earlier() == later() == world_size // 2
        assert trainer.accelerator.state.num_processes == world_size
        assert accelerate.PartialState().num_processes == world_size


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*Profiler clears events")
@pytest.mark.filterwarnings("ignore:with_modules is deprecated")  # accelerate, on torch 2.16
@ranks(4)
def test_methods_that_read_the_global_state_count_replicas(rank: int, tmp_path: Path) -> None:
    with launch(tmp_path / "store", rank, 4):
        trainer = plain(tmp_path, accelerator_config={"dispatch_batches": True})
        convert(trainer, mesh_for(4))
        view, replica = trainer.accelerator, rank // 2

        loader = view.prepare(DataLoader(torch.arange(8), batch_size=1))  # type: ignore[arg-type]
        rest = [batch.item() for batch in view.skip_first_batches(loader, 2)]
        assert rest == [2 + replica, 4 + replica, 6 + replica]

        # A real stateful loader needs torchdata.
        loader.use_stateful_dataloader = True
        loader.dl_state_dict = {"_num_yielded": 10}
        view.prepare(loader).adjust_state_dict_for_prefetch()
        assert loader.dl_state_dict == {"_num_yielded": 9}

        padded = view.pad_across_processes(torch.ones(replica + 1))
        assert view.gather(padded).tolist() == [1, 0, 1, 1]
        assert view.on_process(process_index=1)(lambda: "ran")() == ("ran" if rank == 2 else None)

        assert not view.check_trigger()
        if view.is_main_process:
            view.set_trigger()
        assert view.check_trigger()
        assert not view.check_trigger()

        traces = tmp_path / "traces"
        with view.profile(accelerate.ProfileKwargs(["cpu"], output_trace_dir=traces)):
            pass
        assert len(list(traces.iterdir())) == 4


@pytest.mark.slow
@ranks(2)
def test_one_replica_joins_nothing(rank: int, tmp_path: Path) -> None:
    with launch(tmp_path / "store", rank, 2):
        trainer = plain(tmp_path)
        convert(trainer)
        trainer.get_train_dataloader()
        # Accelerate joins only on GPUs.
        trainer.accelerator.state.distributed_type = accelerate.DistributedType.MULTI_GPU
        with trainer.accelerator.join_uneven_inputs([trainer.model], even_batches=False):
            pass


# ---- Other models and loops ----------------------------------------------------------------------


def image_model(task: str) -> Any:
    torch.manual_seed(0)
    library: Any = transformers
    if task == "classification":
        options: Any = {"embedding_size": 4, "hidden_sizes": [4], "depths": [1]}
        config: Any = library.ResNetConfig(layer_type="basic", num_labels=3, **options)
        return library.AutoModelForImageClassification.from_config(config)
    options = {"hidden_sizes": [4, 8], "depths": [1, 1], "num_attention_heads": [1, 2]}
    options |= {"num_encoder_blocks": 2, "sr_ratios": [2, 1], "decoder_hidden_size": 8}
    options |= {"classifier_dropout_prob": 0.0, "drop_path_rate": 0.0, "initializer_range": 0.2}
    config = library.SegformerConfig(num_labels=3, **options)
    return library.AutoModelForSemanticSegmentation.from_config(config)


def image_job(task: str, folder: Path) -> Any:
    generator = torch.Generator().manual_seed(0)
    images = torch.randn(11, 3, 32, 16, generator=generator)
    label_shape = (11,) if task == "classification" else (11, 32, 16)
    labels = torch.randint(3, label_shape, generator=generator)
    rows = [{"pixel_values": x, "labels": y} for x, y in zip(images, labels, strict=True)]

    def image_metrics(prediction: Any) -> dict[str, float]:
        scores = torch.as_tensor(prediction.predictions).flatten(1).amax(1)
        return {"rows": len(scores), "score": (scores * torch.arange(len(scores))).mean().item()}

    overrides = {"include_num_input_tokens_seen": "no", "num_train_epochs": 1}
    arguments = transformers.TrainingArguments(**options(folder, **overrides))
    return transformers.Trainer(
        image_model(task), arguments, None, rows, rows[:7], compute_metrics=image_metrics
    )


def record_shares(module: Any) -> list[float]:
    """Return a list that receives this rank's share of each sharded output of a module."""
    shares: list[float] = []

    def record(_module: Any, _args: Any, output: Any) -> None:
        if isinstance(output, ShardedTensor):
            shares.append(to_local(output.detach()).numel() / output.numel())

    module.register_forward_hook(record)
    return shares


def split_images(trainer: Any, mesh: Mesh | None) -> list[float]:
    axis = "context" if mesh else "ring"
    topology: Any = mesh or Ring
    exchange = Exchange(topology, HFTrainerAdapter(trainer, replicate=axis))
    domain_parallel(trainer.model, exchange, dims={2: axis})
    return record_shares(next(x for x in trainer.model.modules() if isinstance(x, torch.nn.Conv2d)))


@pytest.mark.sample("ranks=2-classification")
@pytest.mark.parametrize("task", ["classification", "segmentation"])
@ranks(2)
def test_domain_parallel(task: str, rank: int, tmp_path: Path) -> None:
    compare(partial(image_job, task), tmp_path, rank, 2, convert=split_images)


@pytest.mark.matrix
@pytest.mark.parametrize("task", ["classification", "segmentation"])
@ranks(4)
def test_domain_parallel_with_replicas(task: str, rank: int, tmp_path: Path) -> None:
    compare(partial(image_job, task), tmp_path, rank, 4, mesh_for(4), convert=split_images)


class Loop:
    """A plain training loop, with the attributes of a Trainer that ``compare`` needs."""

    def __init__(self, _folder: Path) -> None:
        self.accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
        self.model = small_model()

    def convert(self, mesh: Mesh | None) -> list[float]:
        axis = "context" if mesh else "ring"
        topology: Any = mesh or Ring
        adapter = HFTrainerAdapter(self.accelerator, replicate=axis, model=self.model)
        context_parallel(self.model, Exchange(topology, adapter), axis=axis, fused_loss=True)
        return record_shares(self.model.model.norm)

    def run(self) -> dict[str, Any]:
        accelerator, initial = self.accelerator, weights(self.model)
        rows: Any = samples(11)
        generator = torch.Generator().manual_seed(0)
        loader = DataLoader(rows, 2, shuffle=True, collate_fn=collate, generator=generator)
        optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
        loader, model, optimizer, scheduler = accelerator.prepare(
            loader, self.model, optimizer, scheduler
        )
        logs = []
        for batch in loader:
            with accelerator.accumulate(model):
                loss = model(**batch).loss
                accelerator.backward(loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            tokens = accelerator.gather_for_metrics(batch["input_ids"][:, 0])
            mean = accelerator.reduce(loss.detach(), "mean")
            logs.append({"loss": mean.item(), "tokens": tokens.sum().item()})
        update = weights(self.model) - initial
        return {"logs": logs, "update": update, "lr": scheduler.get_last_lr()}


@pytest.mark.sample("ranks=2")
@ranks(2, 4)
def test_a_plain_loop(rank: int, world_size: int, tmp_path: Path) -> None:
    mesh = mesh_for(world_size)
    compare(Loop, tmp_path, rank, world_size, mesh, Loop.run, convert=Loop.convert)


def sentence_job(folder: Path, **loss_options: Any) -> Any:
    library = pytest.importorskip("sentence_transformers")
    losses = import_module("sentence_transformers.sentence_transformer.losses")
    source = folder / f"bert-{os.getpid()}"
    bert = small_model("bert", "", is_decoder=False, pad_token_id=0)
    bert.config.save_pretrained(source)  # The model's own method would write only on rank 0.
    torch.save(bert.state_dict(), source / "pytorch_model.bin")
    tokenizer().save_pretrained(source)
    model = library.SentenceTransformer(str(source), device="cpu", local_files_only=True)
    # A checkpoint runs the model on rank 0 alone. On several ranks, the library sets drop_last.
    overrides: dict[str, Any] = {"save_strategy": "epoch", "dataloader_drop_last": True}
    overrides["include_num_input_tokens_seen"] = "no"
    return library.SentenceTransformerTrainer(
        model,
        library.SentenceTransformerTrainingArguments(**options(folder, **overrides)),
        texts("DPO", 12, source),
        texts("DPO", 7, source),
        losses.MultipleNegativesRankingLoss(model, **loss_options),
    )


def split_sentences(trainer: Any, mesh: Mesh | None) -> list[float]:
    axis = "context" if mesh else "ring"
    topology: Any = mesh or Ring
    exchange = Exchange(topology, HFTrainerAdapter(trainer, replicate=axis))
    bert = context_parallel(trainer.model[0].auto_model, exchange, axis=axis)
    return record_shares(bert.encoder.layer[1])


@pytest.mark.matrix
@pytest.mark.third_party
@pytest.mark.filterwarnings("ignore:`broadcast_buffers` is deprecated")  # The library passes it.
@ranks(2, 4)
def test_sentence_transformers(rank: int, world_size: int, tmp_path: Path) -> None:
    mesh = mesh_for(world_size)
    compare(sentence_job, tmp_path, rank, world_size, mesh, convert=split_sentences)


@pytest.mark.matrix
@pytest.mark.third_party
@ranks(2)
def test_a_loss_that_gathers_from_all_ranks_is_rejected(rank: int, tmp_path: Path) -> None:
    with launch(tmp_path / "store", rank, 2):
        trainer = sentence_job(tmp_path, gather_across_devices=True)
        with pytest.raises(ArgumentError, match="Pass gather_across_devices=False"):
            HFTrainerAdapter(trainer, replicate="ring")


# ---- The model after training --------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("fused_loss", [False, True], ids=["logits", "fused"])
@ranks(2)
def test_the_model_runs_after_end_training(fused_loss: bool, rank: int, tmp_path: Path) -> None:
    reset_accelerate(rank, 2)
    dist.init_process_group("gloo", (tmp_path / "store").as_uri(), rank=rank, world_size=2)
    trainer = plain(tmp_path, max_steps=1, eval_strategy="no")
    exchange = Exchange(Ring, HFTrainerAdapter(trainer, replicate="ring"))
    model = context_parallel(trainer.model, exchange, fused_loss=fused_loss)
    trainer.train()
    trainer.accelerator.end_training()

    reference = small_model()
    reference.load_state_dict(model.state_dict())
    batch = collate(samples(2 + rank))  # The ranks are independent now.
    expected = reference(**batch)[:2]
    torch.testing.assert_close(model(**batch).loss, expected[0])
    with torch.no_grad():  # In training, a fused loss has no logits in one process either.
        torch.testing.assert_close(model.eval()(**batch)[:2], expected)
    assert trainer.accelerator.num_processes == 1
    assert remove_parallelism(trainer.model) is model
    assert not find_conversions(model)
    assert trainer.accelerator.num_processes == 1
    torch.testing.assert_close(model(**batch)[:2], expected)


@pytest.mark.slow
@pytest.mark.parametrize("order", ["converted first", "prepared first"])
@pytest.mark.parametrize("kind", ["context", "fused", "domain"])
@ranks(2)
def test_unwrapping_mixed_precision(kind: str, order: str, rank: int, tmp_path: Path) -> None:
    if kind == "domain":
        reference = image_model("classification").eval()
        tensor = torch.linspace(-1, 1, 3 * 32 * 16).view(1, 3, 32, 16).mul(99).sin()
        labels = torch.tensor([1])
    else:
        reference = small_model()
        tensor = labels = collate(samples(2, length=12))["input_ids"]
    expected = reference(tensor, labels=labels).loss

    def call(model: Any) -> tuple[torch.Tensor, bool]:
        """Return the loss, and whether the call was split in all the ways that were asked for."""
        layers = torch.nn.Conv2d | torch.nn.Embedding
        first_layer = next(x for x in model.modules() if isinstance(x, layers))
        inputs = []
        with first_layer.register_forward_pre_hook(lambda _, args: inputs.append(args[0])):
            output = model(tensor, labels=labels)
        is_split = isinstance(inputs[-1], ShardedTensor)
        if kind == "fused":
            assert ("MissingLogits" in repr(output.logits)) == is_split
        return full_tensor(output.loss), is_split

    def check(model: Any, *, is_split: bool, is_bf16: bool = False) -> None:
        loss, was_split = call(model)
        assert was_split == is_split
        torch.testing.assert_close(loss, expected, rtol=0.02, atol=0)
        assert torch.isclose(loss, expected, rtol=1e-6, atol=0) != is_bf16
        parameters = inspect.signature(model.forward).parameters
        assert list(parameters) == list(inspect.signature(reference.forward).parameters)

    def check_copy(model: Any, copy: Any, *, is_bf16: bool = False) -> None:
        check(copy, is_split=True, is_bf16=is_bf16)
        call(copy)[0].backward()
        assert all(parameter.grad is None for parameter in model.parameters())

    with launch(tmp_path / "store", rank, 2):
        accelerator = accelerate.Accelerator(cpu=True, mixed_precision="bf16")
        exchange = Exchange(Ring, HFTrainerAdapter(accelerator))
        unwrap = partial(accelerator.unwrap_model, keep_fp32_wrapper=False)

        def create() -> Any:
            model = deepcopy(reference)
            if order == "prepared first":
                accelerator.prepare_model(model, evaluation_mode=True)
            if kind == "domain":
                domain_parallel(model, exchange, dims={2: "ring"})
            else:
                context_parallel(model, exchange, fused_loss=kind == "fused")
            if order == "converted first":
                accelerator.prepare_model(model, evaluation_mode=True)
            return model

        model = create()
        check(model, is_split=True, is_bf16=True)
        check_copy(model, deepcopy(model), is_bf16=True)
        # As for any model, pickle drops accelerate's wrapper.
        check_copy(model, pickle.loads(pickle.dumps(model)))

        check(unwrap(model), is_split=True)
        check_copy(model, deepcopy(model))
        check_copy(model, pickle.loads(pickle.dumps(model)))
        check(remove_parallelism(model), is_split=False)
        assert not [name for name in vars(model) if "parallel" in name or "getstate" in name]
        check(pickle.loads(pickle.dumps(model)), is_split=False)

        model = remove_parallelism(create())
        check(model, is_split=False, is_bf16=True)
        check(unwrap(model), is_split=False)
        check(pickle.loads(pickle.dumps(model)), is_split=False)


# ---- A pretrained model --------------------------------------------------------------------------


def pretrained(name: str, folder: Path) -> Any:
    facts = {"France": "Paris", "Japan": "Tokyo", "Peru": "Lima", "Kenya": "Nairobi"}
    rows = []
    for country, city in facts.items():
        prompt = [{"role": "user", "content": f"What is the capital of {country}?"}]
        good = [{"role": "assistant", "content": f"The capital of {country} is {city}."}]
        bad = [{"role": "assistant", "content": "I would rather not say."}]
        answers = {"completion": good} if name == "SFT" else {"chosen": good, "rejected": bad}
        rows.append({"prompt": prompt, **answers})
    overrides = {"per_device_train_batch_size": 1, "max_steps": 3, "learning_rate": 1e-2}
    config = getattr(trl, f"{name}Config")(**options(folder, eval_strategy="no", **overrides))
    return TRAINERS[name](SMOLLM2, args=config, train_dataset=datasets.Dataset.from_list(rows))


@pytest.mark.matrix
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", ["SFT", "DPO"])
@ranks(2, timeout=800)
def test_smollm2(name: str, rank: int, tmp_path: Path) -> None:
    compare(partial(pretrained, name), tmp_path, rank, 2)


@pytest.mark.matrix
@pytest.mark.parametrize("launcher", ["torchrun --standalone", "accelerate"])
def test_script_of_the_documentation(launcher: str, tmp_path: Path) -> None:
    code = script("docs/parallel/hf_trainer.md", "finetune.py")
    # The ranks write each argument of print separately, so two lines could interleave.
    report = "print(f'replicas {trainer.accelerator.num_processes} of {config.world_size}')"
    (tmp_path / "finetune.py").write_text(f"{code}{report}")
    if launcher == "accelerate":
        # On CPUs, accelerate starts several processes only through MPI. This flag selects torchrun.
        options = "launch --multi_gpu --main_process_port 0 --num_processes 2"
    else:
        options = "--nproc-per-node 2"
    output = run_command(f"cd {shlex.quote(str(tmp_path))} && {launcher} {options} finetune.py")
    assert output.count("replicas 1 of 2") == 2


@pytest.mark.matrix
def test_loop_of_the_documentation(tmp_path: Path) -> None:
    code = script("docs/parallel/hf_trainer.md", "loop.py")
    report = "print(f'replicas {accelerator.num_processes} batches {len(loader)}')"
    (tmp_path / "loop.py").write_text(f"{code}{report}")
    command = "torchrun --standalone --nproc-per-node 2 loop.py"
    output = run_command(f"cd {shlex.quote(str(tmp_path))} && {command}")
    assert output.count("replicas 1 batches 4") == 2


# ---- Errors --------------------------------------------------------------------------------------


@ranks(2)
def test_a_forgotten_line_raises(rank: int, tmp_path: Path) -> None:
    with launch(tmp_path / "store", rank, 2):
        trainer = plain(tmp_path)
        HFTrainerAdapter(trainer, replicate="ring")
        for stage in (trainer.train, trainer.evaluate):
            with pytest.raises(ArgumentError, match=r"Call context_parallel\(trainer.model"):
                stage()

        trainer = plain(tmp_path)
        context_parallel(trainer.model, Exchange(Ring, HFTrainerAdapter(trainer)))
        for stage in (trainer.train, trainer.evaluate):
            with pytest.raises(ExchangeMismatch, check=advises("use HFTrainerAdapter")):
                stage()


@pytest.mark.slow
@ranks(2)
def test_model_init_must_convert_the_model(rank: int, tmp_path: Path) -> None:
    with launch(tmp_path / "store", rank, 2):
        arguments = transformers.TrainingArguments(**options(tmp_path, max_steps=1))
        data = samples(4)
        trainer: Any = transformers.Trainer(
            None, arguments, collate, data, data, model_init=lambda _trial: small_model()
        )
        exchange = Exchange(Ring, HFTrainerAdapter(trainer, replicate="ring"))
        context_parallel(trainer.model, exchange)
        with pytest.raises(ArgumentError, match="convert the model in model_init"):
            trainer.train()
        trainer.model_init = lambda: context_parallel(small_model(), exchange)
        assert trainer.train().global_step == 1


@pytest.mark.slow
@ranks(2)
def test_what_cannot_be_exact_raises(
    rank: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def assert_rejected(trainer: Any, message: str) -> None:
        with pytest.raises(ArgumentError, match=rf"{message}.* \(rank {rank} of 2\)"):
            HFTrainerAdapter(trainer, replicate="ring")

    with launch(tmp_path / "store", rank, 2):
        assert_rejected(
            plain(tmp_path, train_sampling_strategy="batch_rebalance"), "batch_rebalance"
        )
        grpo = trl.GRPOTrainer(
            small_model(),
            lambda completions, **_: [0.0] * len(completions),
            trl.GRPOConfig(**options(tmp_path, eval_strategy="no", num_generations=2)),
            texts("SFT", 4, tmp_path),
            processing_class=tokenizer(),
        )
        assert_rejected(grpo, "GRPOTrainer generates")

        trainer = plain(tmp_path)
        state = trainer.accelerator.state
        # Accelerate sets these up only on GPUs.
        for owner, name, value, message in [
            (state, "distributed_type", accelerate.DistributedType.DEEPSPEED, "got DEEPSPEED"),
            (state, "parallelism_config", accelerate.ParallelismConfig(cp_size=2), "parallelism"),
            (trainer.args, "_n_gpu", 2, "DataParallel"),
        ]:
            with monkeypatch.context() as patch:
                patch.setattr(owner, name, value)
                assert_rejected(trainer, message)
        adapter = HFTrainerAdapter(trainer, replicate="context")
        assert_rejected(trainer, "already replicates")
        context_parallel(trainer.model, Exchange(Ring, adapter))
        with pytest.raises(TopologyError, match=r"HFTrainerAdapter: axis must be one of \('ring'"):
            trainer.train()

        trainer = plain(tmp_path)
        HFTrainerAdapter(trainer, replicate="ring")
        context_parallel(trainer.model, Exchange(Ring, RawDDPAdapter(alone=True)))
        with pytest.raises(ArgumentError, match="Exchange over all ranks"):
            trainer.train()


@pytest.mark.slow
@ranks(2)
def test_independent_processes_raise(rank: int, tmp_path: Path) -> None:
    """This is what a Trainer does under torchrun if it has neither a GPU nor ``use_cpu``."""
    reset_accelerate(0, 1)
    trainer = plain(tmp_path)
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", MASTER_PORT="1")
    with pytest.raises(ContextError, match="use_cpu=True"):
        HFTrainerAdapter(trainer, replicate="ring")


@pytest.mark.slow
@ranks(4)
def test_the_axes_of_the_model_and_of_the_adapter_must_agree(rank: int, tmp_path: Path) -> None:
    with launch(tmp_path / "store", rank, 4):
        for replicate in ("data", ("data", "context")):
            trainer = plain(tmp_path)
            convert(trainer, mesh_for(4), replicate=replicate)
            with pytest.raises(ArgumentError, match=r"split along.*Pass replicate=\('context',\)"):
                trainer.train()
        trainer = plain(tmp_path)
        convert(trainer, mesh_for(4), replicate=("context",))
        assert trainer.accelerator.num_processes == 2


@pytest.mark.slow
@ranks(2)
def test_a_forgotten_line_in_a_plain_loop_raises(rank: int, tmp_path: Path) -> None:
    with launch(tmp_path / "store", rank, 2):
        loop = Loop(tmp_path)
        context_parallel(loop.model, Exchange(Ring, HFTrainerAdapter(loop.accelerator)))
        with pytest.raises(ExchangeMismatch, check=advises("Accelerate, use HFTrainerAdapter")):
            loop.run()

        loop = Loop(tmp_path)
        with pytest.raises(ArgumentError, match="expects a module as model="):
            HFTrainerAdapter(loop.accelerator, replicate="ring")
        HFTrainerAdapter(loop.accelerator, replicate="ring", model=loop.model)
        with pytest.raises(ArgumentError, match=r"before accelerator.prepare\(\)"):
            loop.run()

        with pytest.raises(ArgumentError, match="model= is only supported with an Accelerator"):
            HFTrainerAdapter(plain(tmp_path), replicate="ring", model=loop.model)


@pytest.mark.slow
@ranks(1)
def test_a_missing_name_is_rejected_before_anything_is_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reset_accelerate(0, 1)
    trainer = plain(tmp_path)
    before = dict(vars(trainer))
    for owner, name, library in [
        (accelerate.Accelerator, "prepare_scheduler", "accelerate"),
        (trainer.accelerator, "_schedulers", "accelerate"),
        (transformers.Trainer, "floating_point_ops", "transformers"),
        (trainer, "gather_function", "transformers"),
    ]:
        with monkeypatch.context() as patch:
            patch.delattr(owner, name)
            with pytest.raises(ArgumentError, match=rf"HFTrainerAdapter: {library} .* no .*{name}"):
                HFTrainerAdapter(trainer, replicate="ring")
    assert type(trainer.accelerator) is accelerate.Accelerator
    assert vars(trainer) == before


def test_another_object_raises() -> None:
    with pytest.raises(ArgumentError, match="expected a transformers Trainer"):
        HFTrainerAdapter(transformers.Trainer)  # type: ignore[arg-type]
