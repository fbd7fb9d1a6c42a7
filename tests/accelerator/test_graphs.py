"""The replays of a CUDA graph give the results of one process, or else the capture raises."""

from __future__ import annotations

import copy
import gc
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn
from torch.cuda import CUDAGraph
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, Schedule
from collectives.errors import ArgumentError
from collectives.nn import gradient_cache, ring_attention
from collectives.parallel import context_parallel, domain_parallel, full_tensor, local_map, shard
from tests.support import accelerator
from tests.support.convnets import ResNet, UNet, flat_gradients
from tests.support.language_models import NanoGPT
from tests.support.operations import OPERATIONS, example, reference
from tests.support.variants import Forward, layers_and_variants

pytestmark = pytest.mark.filterwarnings("ignore:The CUDA Graph is empty")


def use_side_stream() -> None:
    """Leave the default stream, which cannot be captured, for the rest of the test."""
    torch.cuda.synchronize()
    torch.cuda.set_stream(torch.cuda.Stream())


@contextmanager
def capturing() -> Iterator[CUDAGraph]:
    graph = CUDAGraph()
    with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
        yield graph


def capture[T](step: Callable[[], T], warmup_steps: int = 1) -> tuple[CUDAGraph, T]:
    """Return the graph of a step, and the tensors to which each replay writes its results."""
    for _ in range(warmup_steps):
        step()
    with capturing() as graph:
        results = step()
    return graph, results


def assert_rejected(step: Callable[[], object], reason: str) -> None:
    with pytest.raises(ArgumentError, match=f"CUDA graph is being captured.*{reason}"), capturing():
        _ = step()


def forward_and_backward(ring: Exchange, forward: Forward, values: Tensor) -> tuple[Tensor, Tensor]:
    """Return the output and the gradient, for the loss of ``tests.support.operations``."""
    x = values.detach().requires_grad_()
    y = forward(x)
    weights = torch.linspace(1, 2, y.numel(), dtype=y.dtype, device=y.device)
    loss = (weights.view(y.shape) * y).sum()
    ring.join(loss).backward()
    if x.grad is None:
        return y.detach(), torch.zeros_like(x)
    return y.detach(), x.grad


# ---- Replays of operations, layers and losses ----------------------------------------------------


@pytest.mark.sample("ranks=3")
@accelerator.ranks(1, 2, 3, 5)
def test_replays_of_operations_match_single_process(rank: int, world_size: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter(), verify=False)
    use_side_stream()
    for name, operation in OPERATIONS.items():
        x = torch.ones_like(example(rank, world_size), device=ring.device)
        step = partial(forward_and_backward, ring, partial(operation.call, ring), x)
        graph, results = capture(step)
        inputs, outputs, gradients = reference(operation, world_size)
        x.copy_(inputs[rank].detach())
        graph.replay()
        assert_close(results, (outputs[rank], gradients[rank]), check_device=False, msg=name)


@pytest.mark.slow
@accelerator.ranks(2)
def test_replays_of_layers_match_eager_steps(rank: int, world_size: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter(), verify=False)
    use_side_stream()
    for name, forward in layers_and_variants(ring).items():
        x = torch.ones_like(example(rank, world_size), device=ring.device)
        step = partial(forward_and_backward, ring, forward, x)
        graph, results = capture(step)
        for factor in (1, -2):
            x.copy_(factor * example(rank, world_size))
            graph.replay()
            assert_close(results, step(), msg=name)


@accelerator.ranks(3)
def test_one_graph_for_each_step_of_a_schedule(rank: int, world_size: int) -> None:
    schedule = Schedule.one_peer_exponential(world_size)
    exchange = Exchange(schedule, RawDDPAdapter(), verify=False)
    use_side_stream()
    x = torch.ones(1, dtype=torch.float64, device=exchange.device)
    exchange.gossip_([x], step=0)
    assert_rejected(lambda: exchange.gossip_([x], step=0), "instead of following the Schedule")

    graphs = []
    for step in range(schedule.period):
        fixed = Exchange(schedule[step], RawDDPAdapter(), verify=False)
        graph, _ = capture(partial(fixed.gossip_, [x]))
        graphs.append(graph)
    x.fill_(rank)
    for graph in graphs:
        graph.replay()
    assert x.item() == pytest.approx(schedule.mixing_matrix()[rank] @ range(world_size))


@pytest.mark.matrix
@pytest.mark.filterwarnings("ignore:::torch")
@accelerator.ranks(2, timeout=280)
def test_inductor_keeps_verified_exchanges_out_of_its_graphs(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Matrix products need no Triton kernel, so they also run under the emulator."""
    if accelerator.IS_EMULATED:  # Triton cannot load its driver, of which Inductor wants a hash.
        monkeypatch.setattr("torch.utils._triton.triton_hash_with_backend", lambda: "emulator")
    monkeypatch.setattr("torch._inductor.config.compile_threads", 1)
    ring = Exchange(Ring, RawDDPAdapter())

    @torch.compile(mode="reduce-overhead", fullgraph=True)
    def forward(x: Tensor) -> Tensor:
        return ring.shift(x @ x) @ x

    steps = 4  # The first warms up, and the second captures.
    spy = patch.object(CUDAGraph, "replay", autospec=True, side_effect=CUDAGraph.replay)
    with torch.no_grad(), spy as replay:
        for step in range(steps):
            inputs = [example(step + source, 1)[:3] for source in range(2)]
            expected = inputs[1 - rank] @ inputs[1 - rank] @ inputs[rank]
            assert_close(forward(inputs[rank].to(ring.device)).cpu(), expected)
    assert replay.called
    assert ring.stats()["exchanges"] == steps


# ---- What a replay would skip --------------------------------------------------------------------


@pytest.mark.slow
@accelerator.ranks(1, 2)
def test_verified_exchanges_are_rejected(rank: int, world_size: int) -> None:
    """A rejected call doesn't post anything, so it's safe to make it on just one rank."""
    ring = Exchange(Ring, RawDDPAdapter())
    use_side_stream()
    x = example(rank, world_size).to(ring.device)
    forwards: dict[str, Forward] = {
        name: partial(operation.call, ring) for name, operation in OPERATIONS.items()
    }
    if world_size == 1:
        forwards = {"shift": forwards["shift"]}  # Many others have nothing to exchange.
    else:
        forwards |= layers_and_variants(ring)
    for forward in forwards.values():
        step = partial(forward_and_backward, ring, forward, x)
        if rank == 0:
            assert_rejected(step, "verify=False")
        step()


@accelerator.ranks(2)
def test_verified_backward_is_rejected() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    use_side_stream()
    x = torch.ones(2, device=ring.device, requires_grad=True)
    loss = ring.join(ring.shift(x).sum())
    with pytest.raises(ArgumentError, match=r"backward of shift.*verify=False"), capturing():
        loss.backward()


@accelerator.ranks(2)
def test_data_on_the_host_is_rejected(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter(), verify=False)
    use_side_stream()
    x = torch.full((2,), float(rank), device=ring.device)
    trees = {"CPU tensors": [x, torch.ones(2)], "Python values": {"x": x, "step": 3}}
    operations: list[Callable[[object], object]] = [
        ring.shift,
        lambda tree: ring.shift(tree, async_op=True).wait(),
        ring.all_gather,
        lambda tree: ring.broadcast(tree, 0),
    ]
    for reason, tree in trees.items():
        for operation in operations:
            operation(tree)
            assert_rejected(partial(operation, tree), reason)
    assert ring.shift(x).tolist() == [1 - rank] * 2

    y = x.view(1, 1, 2, 1)
    documents = torch.zeros(1, 2, dtype=torch.int64, device=ring.device)
    assert_rejected(lambda: ring_attention(y, y, y, ring, document_ids=documents), "document_ids")


@pytest.mark.filterwarnings("ignore:.*NCCL is faster")
@accelerator.ranks(2, group=False)
def test_staging_through_gloo_is_rejected() -> None:
    accelerator.init_process_group("gloo", eager=False)
    ring = Exchange(Ring, RawDDPAdapter(device=accelerator.device()), verify=False)
    use_side_stream()
    step = partial(ring.shift, torch.ones(2, device=ring.device))
    step()
    assert_rejected(step, "through the host")


@accelerator.ranks(2)
def test_new_calls_are_rejected(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter(), verify=False)
    use_side_stream()
    x = torch.full((2,), float(rank), device=ring.device)
    for operation in (ring.shift, ring.all_gather, ring.all_reduce):
        assert_rejected(partial(operation, x), "this call hasn't run before")
        expected = operation(x)
        graph, result = capture(partial(operation, x), warmup_steps=0)
        graph.replay()
        assert_close(result, expected)


@accelerator.ranks(2)
def test_wait_for_an_earlier_start_is_rejected(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter(), verify=False)
    use_side_stream()
    x = torch.full((2,), float(rank), device=ring.device)
    assert_rejected(ring.shift(x, async_op=True).wait, "started before the capture")
    assert ring.shift(x).tolist() == [1 - rank] * 2


@accelerator.ranks(1)
def test_gradient_cache_is_rejected() -> None:
    use_side_stream()
    x = torch.ones(4, 2, device=accelerator.device())
    assert_rejected(lambda: gradient_cache(nn.Dropout(), x, chunk_size=2), "random state")


# ---- Converted models ----------------------------------------------------------------------------


def training_step(model: nn.Module, images: Tensor) -> tuple[Tensor, Tensor]:
    model.zero_grad()
    output = model(images)
    labels = images[:, 0].gt(0).long()
    if output.dim() == 2:  # The model classifies images, and not pixels.
        labels = labels[:, 0, 0]
    functional.cross_entropy(output, labels).backward()
    return full_tensor(output.detach()), flat_gradients(model)


@pytest.mark.slow
@pytest.mark.parametrize(("create", "mesh"), [(ResNet, (4,)), (partial(UNet, 2), (2, 2))])
@accelerator.ranks(4, timeout=240)
def test_replays_train_a_cnn_like_a_single_process(
    create: Callable[[], nn.Module], mesh: tuple[int, ...]
) -> None:
    exchange = Exchange(Mesh(mesh), RawDDPAdapter(), verify=False)
    use_side_stream()
    torch.manual_seed(0)
    original = create().double()
    model = copy.deepcopy(original).to(exchange.device)
    domain_parallel(model, exchange, dims={2 + axis: axis for axis in range(len(mesh))})
    images = torch.randn(2, 3, 26, 22, dtype=torch.float64, device=exchange.device)
    training_step(model, images)
    with capturing() as graph:
        output, gradients = training_step(model, images)

    model.load_state_dict(original.state_dict())
    for _ in range(2):
        batch = torch.randn(images.shape, dtype=torch.float64)
        images.copy_(batch)
        graph.replay()
        mean_gradients = exchange.all_reduce(gradients, "mean")
        expected = training_step(original, batch)
        assert_close((output, mean_gradients), expected, check_device=False)
    assert_close(model.state_dict(), original.state_dict(), check_device=False)


@pytest.mark.slow
@accelerator.ranks(2)
def test_steps_leave_no_tensor_to_the_garbage_collector(rank: int, world_size: int) -> None:
    """The collector may run in a thread that is not capturing, where torch must not free it."""
    ring = Exchange(Ring, RawDDPAdapter(), verify=False)
    x = example(rank, world_size).to(ring.device)
    forwards = layers_and_variants(ring)
    for name, operation in OPERATIONS.items():
        forwards[name] = partial(operation.call, ring)
    model = domain_parallel(UNet(2).to(ring.device), ring, dims={2: "ring"})
    images = torch.ones(2, 3, 16, 8, device=ring.device)

    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    for forward in forwards.values():
        forward_and_backward(ring, forward, x)
    training_step(model, images)
    gc.collect()
    assert [y.shape for y in gc.garbage if type(y) is Tensor and y.is_cuda] == []


@pytest.mark.slow
@accelerator.ranks(2, timeout=240)
def test_replays_include_ddp_and_the_optimizer() -> None:
    exchange = Exchange(Ring, RawDDPAdapter(), verify=False)
    use_side_stream()
    torch.manual_seed(0)
    original = nn.Sequential(nn.Conv2d(3, 2, 3, padding=1), nn.GELU(), nn.Conv2d(2, 2, 1)).double()
    model = copy.deepcopy(original).to(exchange.device)
    ddp = DistributedDataParallel(domain_parallel(model, exchange, dims={2: "ring"}))
    images = torch.randn(2, 3, 12, 8, dtype=torch.float64, device=exchange.device)

    def train(module: nn.Module, batch: Tensor) -> None:
        training_step(module, batch)
        torch.optim.SGD(module.parameters(), lr=0.5).step()

    # DDP needs 11 steps before a capture, because it times the first ones.
    graph, _ = capture(partial(train, ddp, images), warmup_steps=11)
    model.load_state_dict(original.state_dict())
    for _ in range(2):
        batch = torch.randn(images.shape, dtype=torch.float64)
        images.copy_(batch)
        graph.replay()
        train(original, batch)
    assert_close(model.state_dict(), original.state_dict(), check_device=False)


class Noisy(nn.Module):
    """Draws random numbers in each way: by channel, by sample, by element, and on the host."""

    def __init__(self, dropout: Forward) -> None:
        super().__init__()
        self.dropout = dropout

    def forward(self, x: Tensor) -> Tensor:
        x = functional.dropout2d(x, 0.25)
        x = x * torch.rand(len(x), 1, 1, 1, device=x.device)
        x = x + torch.randn_like(x)
        return self.dropout(x) * random.random()


def dropout_by_bernoulli(x: Tensor) -> Tensor:
    """Draw the mask as a capture does. The fused kernel of one process draws other numbers."""
    return 2 * x * torch.empty_like(x, dtype=torch.bool).bernoulli_(0.5)


@accelerator.ranks(3)
def test_replays_generate_the_random_numbers_of_the_first_rank(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(), verify=False)
    use_side_stream()
    model = domain_parallel(Noisy(functional.dropout), exchange, dims={2: "ring"})
    images = torch.ones(2, 8, 7, 4, device=exchange.device)

    def step() -> Tensor:
        for _ in range(rank + 1):
            torch.rand(1, device=exchange.device)
        output: Tensor = model(images)
        return full_tensor(output)

    step()
    random.seed(rank)
    graph, output = capture(step, warmup_steps=0)
    torch.cuda.manual_seed(rank)
    replayed = []
    for _ in range(2):
        graph.replay()
        replayed.append(output.clone())

    torch.cuda.manual_seed(0)
    for found in replayed:
        random.seed(0)  # A graph keeps what was drawn on the host.
        torch.rand(1, device=exchange.device)
        assert_close(found, Noisy(dropout_by_bernoulli)(images))


@accelerator.ranks(2)
def test_local_functions_must_not_generate_random_numbers() -> None:
    exchange = Exchange(Ring, RawDDPAdapter(), verify=False)
    use_side_stream()
    x = torch.ones(1, 2, 6, 8, dtype=torch.float64, device=exchange.device)

    def attend(dropout_p: float) -> Tensor:
        rows = shard(x, exchange, {2: "ring"}, check=False)
        y = functional.scaled_dot_product_attention(rows, rows, rows, dropout_p=dropout_p)
        return full_tensor(y)

    def apply(function: Forward) -> Tensor:
        rows = shard(x, exchange, {2: "ring"}, check=False)
        y: Tensor = local_map(function, in_dims=2, out_dims=2)(rows)
        return full_tensor(y)

    graph, results = capture(lambda: (attend(0), apply(torch.sin)))
    x.normal_(generator=torch.Generator(exchange.device).manual_seed(0))
    graph.replay()
    assert_close(results, (functional.scaled_dot_product_attention(x, x, x), x.sin()))
    assert_rejected(partial(attend, 0.5), "the same random numbers")
    assert_rejected(partial(apply, functional.dropout), "the same random numbers")
    assert_rejected(lambda: shard(x, exchange, {2: "ring"}), "check=False")


@accelerator.ranks(2)
def test_conversions_that_cannot_be_captured() -> None:
    verified = Exchange(Ring, RawDDPAdapter())
    unverified = Exchange(Ring, RawDDPAdapter(), verify=False)
    use_side_stream()
    x = torch.ones(1, 1, 8, device=verified.device)
    pooling = domain_parallel(nn.MaxPool1d(3), verified, dims={2: "ring"})
    assert_rejected(partial(pooling, x), "verify=False")
    pooling = domain_parallel(nn.MaxPool1d(3), unverified, dims={2: "ring"})
    assert_rejected(partial(pooling, x.cpu()), "the input is on the CPU")

    decoder = NanoGPT().to(unverified.device)
    context_parallel(decoder, unverified, embedding=decoder.wte)
    tokens = torch.ones(1, 8, dtype=torch.int64, device=unverified.device)
    assert_rejected(partial(decoder, tokens), "must read its batch on the host")
