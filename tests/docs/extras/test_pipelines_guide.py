"""The pipeline guide and its example match a single process, or fail as the guide describes."""

from __future__ import annotations

import re
import runpy
from collections import deque
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.testing import assert_close
from torch.utils.data import TensorDataset

from adapters.lightning import RankLocalStrategy
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, rank_local
from collectives.errors import ExchangeMismatch, ExchangeTimeout
from collectives.testing import simulate
from examples import pipeline as example
from tests.support import accelerator
from tests.support.docs import ROOT, load_function, run_page
from tests.support.lightning_runners import make_runtime

PAGE = "docs/howto/pipelines.md"


@pytest.fixture
def scripts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Save the guide's script, and return its folder."""
    monkeypatch.chdir(tmp_path)
    run_page(PAGE, commands=False)
    return tmp_path


def train_in_single_process(model: nn.Module, batches: list[Tensor]) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for inputs in batches:
        optimizer.zero_grad()
        cross_entropy(model(inputs), inputs.argmax(1)).backward()
        optimizer.step()


@pytest.mark.sample("ranks=3")
@pytest.mark.ranks(1, 2, 3, 4, 8, timeout=100)
def test_pipeline_equals_single_process(scripts: Path) -> None:
    script = runpy.run_path(str(scripts / "pipeline.py"), run_name="__main__")
    full = script["make_model"]()
    train_in_single_process(full, [torch.randn(14, 8) for _ in range(3)])
    expected = script["own_stage"](full, Exchange(Ring, RawDDPAdapter()))
    assert_close(script["stage"].state_dict(), expected.state_dict())


@pytest.mark.sample("ranks=3")
@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.ranks(1, 2, 3, timeout=100)
def test_trainer_equals_single_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def trainer_on_these_ranks(**options: Any) -> Any:
        del options["devices"]
        options.setdefault("use_distributed_sampler", True)  # This is Lightning's default.
        return make_runtime("Trainer", **options)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(lightning, "Trainer", trainer_on_these_ranks)
    full = example.make_model()  # This also seeds the inputs.
    inputs = torch.randn(42, 8)
    outputs = example.train_pipeline(inputs, "cpu")
    train_in_single_process(full, list(inputs.split(14)))
    assert_close(torch.cat(outputs), full(inputs))
    assert_close(torch.load("pipeline.ckpt")["state_dict"], full.state_dict(prefix="layers."))
    torch.distributed.destroy_process_group()
    assert_close(example.Pipeline.load_from_checkpoint("pipeline.ckpt")(inputs), full(inputs))


@pytest.mark.parametrize("sizes", [(1,), (1, 1, 1), (5, 5), (14, 16)], ids=str)
def test_loss_of_a_short_batch(scripts: Path, sizes: tuple[int, ...]) -> None:
    script = runpy.run_path(str(scripts / "pipeline.py"))
    full = script["make_model"]()
    batches = [torch.randn(size, 8) for size in sizes]

    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Ring, adapter)
        x = batches[exchange.rank]
        stage = script["own_stage"](full, exchange)
        losses = script["pipeline_loss"], example.pipeline_loss
        return [loss(stage, exchange, x, x.argmax(1)) for loss in losses]

    expected = cross_entropy(full(batches[0]), batches[0].argmax(1))
    assert_close(simulate(len(sizes), program)[-1], [expected] * 2)


def check_two_pipelines(device: str, *, by_hand: bool) -> None:
    pipelines: Any = example.Pipelines

    class ByHand(pipelines):  # type: ignore[misc]
        def training_step(self, batch: list[Tensor]) -> None:
            x, labels = batch
            self.optimizers().zero_grad()
            example.step_by_hand(self.layers, self.exchange, x, labels, self.manual_backward)
            self.optimizers().step()

    full = example.make_model()
    inputs = torch.randn(30, 8)  # The last batch of each pipeline has one sample.
    model = (ByHand if by_hand else pipelines)(TensorDataset(inputs, inputs.argmax(1)))
    model.automatic_optimization = not by_hand
    trainer = make_runtime(
        "Trainer",
        accelerator=device,
        strategy=RankLocalStrategy(),
        max_epochs=1,
        use_distributed_sampler=True,
    )
    trainer.fit(model)
    trainer.save_checkpoint("two_pipelines.ckpt")
    train_in_single_process(full, list(inputs.split(14)))
    saved = torch.load("two_pipelines.ckpt", map_location="cpu")["state_dict"]
    assert_close(saved, full.state_dict(prefix="layers."))
    own_layers = full[4:] if trainer.global_rank % 2 else full[:4]
    assert_close(model.layers.state_dict(), own_layers.state_dict())


@pytest.mark.sample(1)
@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.parametrize("sender", ["autograd", "hand"])
@pytest.mark.ranks(4, timeout=100)
def test_two_pipelines_equal_single_process(
    sender: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    check_two_pipelines("cpu", by_hand=sender == "hand")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.parametrize("sender", ["autograd", "hand"])
@accelerator.ranks(4)
def test_two_pipelines_on_an_accelerator(
    sender: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    check_two_pipelines("cuda", by_hand=sender == "hand")


@pytest.mark.parametrize(("pipelines", "stages"), [(1, 1), (2, 1), (1, 2), (2, 3)])
def test_scale_of_gradients_that_are_sent_by_hand(pipelines: int, stages: int) -> None:
    full = nn.Sequential(*(nn.Linear(8, 8) for _ in range(stages)))
    inputs = torch.randn(6, 8)
    mesh = Mesh((pipelines, stages), axes=("data", "stage"))

    def program(adapter: Adapter) -> list[Tensor | None]:
        exchange = Exchange(mesh, adapter)
        pipeline, stage = mesh.coords(exchange.rank)
        layer = deepcopy(full[stage])
        rank_local(layer, exchange, "weight", "bias", samples="same", axis="stage")
        x = inputs.chunk(pipelines)[pipeline]
        example.step_by_hand(layer, exchange, x, x.argmax(1), backward=torch.autograd.backward)
        return [parameter.grad for parameter in layer.parameters()]

    gradients = simulate(mesh.size, program)
    cross_entropy(full(inputs), inputs.argmax(1)).backward()
    expected = [[parameter.grad for parameter in layer.parameters()] for layer in full]
    assert_close(gradients, expected * pipelines)


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_discovery_waits_even_with_a_group_for_each_direction(rank: int) -> None:
    groups = [torch.distributed.new_group() for _ in range(2)]
    to_rank = [Exchange(Ring, RawDDPAdapter(group), timeout=3) for group in groups]
    for exchange in to_rank:
        exchange.shift(torch.ones(1))  # The first call of a group would wait in any case.
    with pytest.raises(ExchangeTimeout, match="discover"):
        _ = to_rank[rank].permute(None, [(1 - rank, rank)], shapes="discover", async_op=True)
    torch.distributed.barrier()  # A rank that exits early would change the error of its peer.


@pytest.mark.ranks(2)
def test_one_call_discovers_the_shapes_of_both_directions(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    for sizes in [(1, 3), (2, 0)]:
        tensors = [torch.full((size,), float(size), requires_grad=True) for size in sizes]
        pairs = [(0, 1), (1, 0)]
        received = exchange.permute(tensors[rank], pairs, shapes="discover", async_op=True).wait()
        assert_close(received, tensors[1 - rank])
        exchange.join(received.square().sum()).backward()
        assert_close(tensors[rank].grad, 2 * tensors[rank])


def swap_fails(exchange: Exchange, x: Tensor) -> Tensor:
    """Start a send on both ranks before receiving."""
    rank = exchange.rank
    sending = exchange.permute(x, [(rank, 1 - rank)], async_op=True)
    received = exchange.permute(torch.empty_like(x), [(1 - rank, rank)])
    sending.wait()
    return received


def ask(exchange: Exchange, x: Tensor, *, waits_first: bool = True) -> Tensor:
    """Send a question from rank 0 to rank 1, and an answer back."""
    if exchange.rank == 1:
        question = exchange.permute(torch.empty_like(x), [(0, 1)])
        return exchange.permute(x * question, [(1, 0)])
    sending = exchange.permute(x, [(0, 1)], async_op=True)
    if waits_first:
        sending.wait()
    answer = exchange.permute(torch.empty_like(x), [(1, 0)])
    if not waits_first:
        sending.wait()
    return answer


def gradient_through(function: Callable[[Exchange, Tensor], Tensor]) -> Tensor | None:
    exchange = Exchange(Ring, RawDDPAdapter())
    x = torch.tensor(2.0 + exchange.rank, requires_grad=True)
    result = function(exchange, x)
    exchange.join((1 + exchange.rank) * result).backward()
    return x.grad


@pytest.mark.ranks(2)
def test_both_ranks_send_first(rank: int) -> None:
    assert gradient_through(load_function(PAGE, "swap")) == [2, 1][rank]
    message = "the options differ"
    assert message in (ROOT / PAGE).read_text("utf-8")
    calls = "rank 0 calls permute(pairs=0->1), but rank 1 calls permute(pairs=1->0)."
    with pytest.raises(ExchangeMismatch, match="^" + re.escape(f"{message}: {calls}")):
        gradient_through(swap_fails)


@pytest.mark.ranks(2)
def test_waiting_on_a_send_after_receiving_the_reply(rank: int) -> None:
    assert gradient_through(ask) == [3, 2][rank]
    message = "rank 0 and rank 1 are in the backward passes of different calls"
    assert message in (ROOT / PAGE).read_text("utf-8")
    with pytest.raises(ExchangeMismatch, match=f"^{message}"):
        gradient_through(partial(ask, waits_first=False))


def send_labels_to_the_last_stage(*, receives_first: bool) -> Any:
    exchange = Exchange(Ring, RawDDPAdapter())
    x = torch.tensor(7 + exchange.rank)
    if exchange.rank == 0:
        sending = exchange.permute(x, [(0, 2)], async_op=True)
        exchange.permute(x, [(0, 1)])
        return sending.wait()
    if exchange.rank == 1:
        return exchange.permute(2 * exchange.permute(x, [(0, 1)]), [(1, 2)])
    sources = (0, 1) if receives_first else (1, 0)
    return [exchange.permute(x, [(source, 2)]) for source in sources]


@pytest.mark.slow
@pytest.mark.ranks(3)
def test_labels_that_are_sent_first_must_be_received_first(rank: int) -> None:
    assert send_labels_to_the_last_stage(receives_first=True) == [0, 0, [7, 14]][rank]
    message = "ranks 0, 1 and 2 are waiting for each other"
    assert message in (ROOT / PAGE).read_text("utf-8")
    with pytest.raises(ExchangeMismatch, match=message):
        send_labels_to_the_last_stage(receives_first=False)


def backward_per_microbatch(adapter: Adapter, warmup: int) -> Tensor | None:
    """Run two stages, of which the first stays ``warmup`` forward passes ahead."""
    exchange = Exchange(Ring, adapter)
    weight = torch.tensor(2.0 + exchange.rank, requires_grad=True)
    losses: deque[Tensor] = deque()
    for x in (1.0, 10.0):
        received = exchange.permute(x * weight, [(0, 1)])
        losses.append(exchange.join(received * weight))
        if exchange.rank == 1 or len(losses) > warmup:
            losses.popleft().backward()
    return weight.grad


def test_autograd_runs_one_microbatch_at_a_time_but_not_1f1b() -> None:
    assert simulate(2, backward_per_microbatch, 0) == [33, 22]
    message = "skipped a backward exchange"
    assert message in (ROOT / PAGE).read_text("utf-8")
    with pytest.raises(ExchangeMismatch, match=message):
        simulate(2, backward_per_microbatch, 1)
