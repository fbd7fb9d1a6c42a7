"""Runs the porting guide's old and new lines, as written on the page, and compares the results.

``tests/adapters/test_gather_ports.py`` covers the table for Lightning and Fabric.
"""

from __future__ import annotations

import ast
import re
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
import torch.distributed.nn.functional
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh
from torch.profiler import ProfilerActivity, profile
from torch.testing import assert_close
from torch.utils.checkpoint import (
    CheckpointPolicy,
    checkpoint,
    create_selective_checkpoint_contexts,
)

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, functional
from collectives.nn import global_mean
from examples.demo import neighbour_exchange_bidir
from tests.support.docs import ROOT, run_command, script, table
from tests.support.lightning_runners import make_runtime

PAGE = "docs/howto/porting.md"
SOURCES = [
    "From Lightning and Fabric",
    "From any gather, if your batches can now be uneven",
    "From PyTorch's collectives",
    "From send and recv",
    "From Megatron and open_clip",
]
UNEVEN = [4, 1, 2]
TESTED: list[tuple[str, str]] = []

dist_nn: Any = torch.distributed.nn.functional
Function = Callable[[Tensor], Tensor]

pytestmark = [
    pytest.mark.filterwarnings("ignore:::lightning"),
    pytest.mark.filterwarnings("ignore:torch.distributed.nn.functional:FutureWarning"),
]


def ports(heading: str) -> list[tuple[str, str]]:
    """Return the old and new line of each row, i.e. the first code in its first two cells."""
    return [(old.split("`")[1], new.split("`")[1]) for old, new, *_ in table(PAGE, heading)]


DIFFERENCES = [row for heading in SOURCES for row in ports(heading)]


def difference(start: str) -> pytest.MarkDecorator:
    """Pass a test the old and new line of the difference whose old line begins with ``start``."""
    (row,) = [(old, new) for old, new in DIFFERENCES if old.startswith(start)]
    TESTED.append(row)
    return pytest.mark.parametrize(("old", "new"), [row], ids=["row"])


def run(line: str, result: str = "_", **variables: Any) -> Any:
    """Run a line from the page, and return its value, or the variable(s) named by ``result``."""
    is_expression = isinstance(ast.parse(line).body[0], ast.Expr)
    names = {"dist": dist, "functional": functional, "rank": dist.get_rank(), "_": None}
    names |= variables
    exec(f"_ = {line}" if is_expression else line, names)
    return eval(result, names)


def samples(seed: int, count: int = 2) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(count, 3, dtype=torch.float64, generator=generator)


def differ(first: Tensor, second: Tensor) -> bool:
    return first.shape != second.shape or not torch.allclose(first, second)


def make_ring() -> Exchange:
    return Exchange(Ring, RawDDPAdapter())


# ---- the opening diff ----------------------------------------------------------------------------


def model_from_diff(sign: str) -> Any:
    """Build the model from the diff's context lines and those that start with ``sign``."""
    text = (ROOT / PAGE).read_text("utf-8")
    (diff,) = re.findall(r"^```diff\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    lines = [line[2:] for line in diff.splitlines() if line[:1] in ("", " ", sign)]
    namespace: dict[str, Any] = {"__name__": "diff"}
    exec("\n".join(lines), namespace)
    torch.manual_seed(0)
    return namespace["Model"]().double()


def loss_and_gradients(sign: str, batch: Tensor) -> list[Tensor]:
    model = model_from_diff(sign)
    losses = []
    model.on_before_backward = lambda loss: losses.append(loss.detach())
    make_runtime("Trainer", max_steps=1).fit(model, iter([batch]))
    return [*losses, *(parameter.grad for parameter in model.parameters())]


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=60)
def test_both_sides_of_the_diff_equal_a_single_process(rank: int) -> None:
    reference = model_from_diff("-")
    reference.all_gather = lambda x, **_: x[None]
    batch = torch.randn(2, 6, 8, dtype=torch.float64)
    loss = reference.training_step(batch)
    expected = [loss, *torch.autograd.grad(loss, list(reference.parameters()))]

    assert_close(loss_and_gradients("-", batch.chunk(3, dim=1)[rank]), expected)
    assert_close(loss_and_gradients("+", batch.chunk(3, dim=1)[rank]), expected)
    assert_close(loss_and_gradients("+", batch.split([4, 0, 2], dim=1)[rank]), expected)


# ---- the script that checks a port ---------------------------------------------------------------

TRAINING_SCRIPT = """
import os
import sys
import compare
import torch
import torch.distributed as dist
from collectives import functional

def gather_and_splice(x):
    parts = [torch.empty_like(x) for _ in range(3)]
    dist.all_gather(parts, x)
    parts[dist.get_rank()] = x
    return torch.cat(parts)

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 4), torch.nn.Dropout())
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.Adam(model.parameters())
for batch in torch.randn(2, 3, 2, 8):
    optimizer.zero_grad()
    features = {gather}(model(batch[dist.get_rank()]))
    loss = (features @ features.T).logsumexp(1).mean()
    ({loss}).backward()
    optimizer.step()
dist.barrier()
# Skip the interpreter's shutdown, which can abort in gloo's worker thread (pytorch#190489).
sys.stdout.flush()
os._exit(0)
"""


@pytest.mark.slow
def test_script_accepts_a_correct_port_and_rejects_a_leftover_factor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def train(gather: str, loss: str, variables: str = "") -> str:
        Path("train.py").write_text(TRAINING_SCRIPT.format(gather=gather, loss=loss))
        launcher = "torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 3"
        return run_command(f"{variables} {launcher} train.py")

    monkeypatch.chdir(tmp_path)
    Path("compare.py").write_text(script(PAGE, "compare.py"))
    train("gather_and_splice", "loss * 3", "RECORD=1")
    assert train("functional.all_gather", "loss").count("matches") == 3 * 2
    with pytest.raises(AssertionError, match="Tensor-likes are not close"):
        train("functional.all_gather", "loss * 3")


# ---- the differences we can't detect -------------------------------------------------------------
# Each test compares the new line with the old one, and shows that the naive port goes wrong.


def lightning_module() -> Any:
    """Return a stand-in for ``self`` that has Fabric's gather, which is the same as a Trainer's."""
    fabric = make_runtime("Fabric")
    fabric.launch()
    return SimpleNamespace(all_gather=fabric.all_gather, ring=make_ring())


@difference("self.all_gather(x, ")
@pytest.mark.ranks(3, timeout=60)
def test_stacking(old: str, new: str, rank: int) -> None:
    evaluate = partial(run, self=lightning_module(), x=samples(rank))
    for leftover in (".mean(0)", ".flatten(0, 1)"):
        expected = evaluate(old + leftover)
        assert_close(evaluate(new + leftover), expected)
        assert differ(evaluate(new.replace("[None]", "") + leftover), expected)


@difference("self.all_gather(x)")
@pytest.mark.ranks(3, timeout=60)
def test_gather_without_gradients(old: str, new: str, rank: int) -> None:
    module = lightning_module()

    def gradient(line: str) -> Any:
        x = samples(rank).requires_grad_()
        module.ring.join((x * run(line, self=module, x=x)).sum()).backward()
        return x.grad

    assert_close(gradient(new), gradient(old))
    assert differ(gradient(new.replace(".detach()", "")), gradient(old))


@difference("rank * len(x)")
@pytest.mark.ranks(3, timeout=60)
def test_offset(old: str, new: str, rank: int) -> None:
    ring = make_ring()
    assert run(new, ring=ring, x=samples(rank)) == run(old, x=samples(rank))

    x = samples(rank, UNEVEN[rank])
    gathered = ring.all_gather(x)
    assert_close(gathered[run(new, ring=ring, x=x) :][: len(x)], x)
    assert differ(gathered[run(old, x=x) :][: len(x)], x) == (rank > 0)


@difference("losses.mean()")
@pytest.mark.ranks(3, timeout=60)
def test_local_mean(old: str, new: str, rank: int) -> None:
    ring = make_ring()

    def ddp_gradient(line: str, sizes: list[int]) -> Any:
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1).double())
        losses = model(samples(0, sum(sizes)).split(sizes)[rank])[:, 0]
        ring.join(run(line, losses=losses, ring=ring, global_mean=global_mean)).backward()
        return model.module.weight.grad[0]

    assert_close(ddp_gradient(new, [2, 2, 2]), ddp_gradient(old, [2, 2, 2]))
    single_process = samples(0, sum(UNEVEN)).mean(0)
    assert_close(ddp_gradient(new, UNEVEN), single_process)
    assert differ(ddp_gradient(old, UNEVEN), single_process)


@difference("fabric.all_reduce")
@pytest.mark.ranks(3, timeout=60)
def test_fabric_average(old: str, new: str, rank: int) -> None:
    fabric = make_runtime("Fabric")
    fabric.launch()
    ring = make_ring()
    expected = run(old, fabric=fabric, x=samples(rank))
    assert_close(run(new, ring=ring, x=samples(rank)), expected)
    assert_close(ring.all_reduce(samples(rank)), 3 * expected)


@difference("(loss * world_size)")
@pytest.mark.ranks(3, timeout=60)
def test_loss_scale(old: str, new: str, rank: int) -> None:
    ring = make_ring()

    def gather_and_splice(x: Tensor) -> Tensor:
        parts = [torch.empty_like(x) for _ in range(3)]
        dist.all_gather(parts, x.detach())
        parts[rank] = x
        return torch.cat(parts)

    def gradient(line: str, gather: Function) -> Any:
        x = samples(rank).requires_grad_()
        run(line, ring=ring, loss=gather(x).logsumexp(0).sum(), world_size=3)
        return x.grad

    expected = gradient(old, gather_and_splice)
    assert_close(gradient(new, ring.all_gather), expected)
    assert_close(gradient(old, ring.all_gather), 3 * expected)

    def temperature_gradient(line: str, gather: Function) -> Any:
        temperature = torch.ones((), requires_grad=True)
        loss = (temperature * gather(samples(rank))).logsumexp(0).sum()
        run(line, ring=ring, loss=loss, world_size=3)
        return temperature.grad

    assert_close(
        3 * temperature_gradient(new, ring.all_gather), temperature_gradient(old, gather_and_splice)
    )


@difference("dist.broadcast")
@pytest.mark.ranks(3, timeout=60)
def test_group_rank(old: str, new: str, rank: int) -> None:
    group = dist.new_group([1, 2])
    if rank > 0:
        ring = Exchange(Ring, RawDDPAdapter(group))
        for line in (old, new):
            assert_close(run(line, "x", x=samples(rank), src=1, group=group, ring=ring), samples(1))
        assert_close(ring.broadcast(samples(rank), 1), samples(2))


@difference("dist.all_reduce(x, group")
@pytest.mark.ranks(4, timeout=60)
def test_mesh_axis(old: str, new: str, rank: int) -> None:
    axes = ("data", "model")
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=axes)
    grid = Exchange(Mesh((2, 2), axes=axes), RawDDPAdapter())
    expected = run(old, "x", mesh=mesh, x=samples(rank))
    assert_close(run(new, "x", grid=grid, x=samples(rank)), expected)
    assert_close(grid.all_reduce(samples(rank)), sum(map(samples, range(4))))


@difference("dist.isend")
@pytest.mark.ranks(3, timeout=60)
def test_mesh_does_not_wrap_around(old: str, new: str, rank: int) -> None:
    x = samples(rank)
    sending = run(old, x=x, size=3)
    expected = torch.empty_like(x)
    dist.recv(expected, (rank - 1) % 3)
    sending.wait()

    evaluate = partial(run, Exchange=Exchange, mesh=init_device_mesh("cpu", (3,)), x=x)
    assert_close(evaluate(new), expected)
    assert differ(evaluate(new.replace(", periodic=True", "")), expected) == (rank == 0)


@difference("if rank > 0: dist.recv")
@pytest.mark.ranks(3, timeout=60)
def test_ring_wraps_around(old: str, new: str, rank: int) -> None:
    y = samples(rank)
    sends = [dist.isend(y, rank + 1)] if rank < 2 else []
    expected = run(old, "x", x=torch.zeros_like(y))
    for sending in filter(None, sends):
        sending.wait()

    names = {"Exchange": Exchange, "Ring": Ring, "size": 3, "adapter": RawDDPAdapter(), "y": y}
    assert_close(run(new, "x", **names), expected)
    assert differ(run(new.replace("periodic=False", ""), "x", **names), expected) == (rank == 0)


@difference("dist.all_gather(parts")
@pytest.mark.ranks(3, timeout=60)
def test_spliced_gather(old: str, new: str, rank: int) -> None:
    def gradient(line: str) -> Any:
        x = samples(rank).requires_grad_()
        parts = run(line, "parts", x=x, parts=[torch.empty_like(x) for _ in range(3)])
        torch.autograd.backward(torch.cat(parts).logsumexp(0).sum())
        return x.grad

    assert_close(gradient(new), gradient(old))
    assert_close(gradient(new.replace(", same_loss=True", "")), 3 * gradient(old))


@difference("for x in tensors")
@pytest.mark.ranks(3, timeout=60)
def test_loop_variable(old: str, new: str, rank: int) -> None:
    def tensors_after(line: str) -> Any:
        return run(line, "tensors", ring=make_ring(), tensors=[samples(rank), -samples(rank)])

    assert_close(tensors_after(new), tensors_after(old))
    assert differ(tensors_after(new.replace("x.copy_", "x = "))[0], tensors_after(old)[0])


@difference("dist.all_reduce(loss)")
@pytest.mark.filterwarnings("ignore:c10d..allreduce_. an autograd kernel")
@pytest.mark.ranks(3, timeout=60)
def test_reduced_loss(old: str, new: str, rank: int) -> None:
    def gradient(line: str) -> Any:
        x = samples(rank).requires_grad_()
        run(line, "loss", loss=x.square().sum()).backward()
        return x.grad

    assert_close(gradient(new), gradient(old))
    assert_close(gradient(new.replace(", same_loss=True", "")), 3 * gradient(old))


@difference("reduce_from_tensor")
@pytest.mark.ranks(2, timeout=60)
def test_megatron_pair(old: str, new: str, rank: int) -> None:
    def gradient(line: str) -> Any:
        x = samples(0).requires_grad_()
        y = MEGATRON["copy_to_tensor_model_parallel_region"](x) * samples(rank + 1)
        run(line, y=y, **MEGATRON).square().sum().backward()
        return x.grad

    assert_close(gradient(new), gradient(old))
    assert_close(gradient(new.replace(", same_loss=True", "")), 2 * gradient(old))


@difference("dist.scatter")
@pytest.mark.ranks(3, timeout=60)
def test_uneven_scatter(old: str, new: str, rank: int) -> None:
    ring = make_ring()
    x = samples(rank, UNEVEN[rank])
    y = ring.gather(x, 0)
    placeholder = torch.empty(sum(UNEVEN))  # PyTorch ignores the input on the other ranks.
    assert_close(run(old, "out", out=[None], y=placeholder if rank else y, sizes=UNEVEN), [x])
    assert_close(run(new, "out", ring=ring, y=y, sizes=UNEVEN), x)
    assert differ(ring.scatter(y, 0), x) == (rank < 2)


def gradient_of_sender(line: str, rank: int, *, returns_gradient: bool = False) -> Any:
    """Send a value from rank 0 to rank 1, where both ranks have the loss ``(y - 5) ** 2``."""
    ring = make_ring()
    y = torch.tensor(1.0 - rank, requires_grad=rank == 0)
    if rank == 0:
        run(line, ring=ring, y=y, dst=1)
    elif line.startswith("dist."):
        dist.recv(y, 0)
        y.requires_grad_()
    else:
        y = ring.permute(y, [(0, 1)])
    ring.join((y - 5).square() + torch.zeros((), requires_grad=True)).backward()

    if returns_gradient and rank == 1:
        assert y.grad is not None
        dist.send(y.grad, 0)
    elif returns_gradient:
        gradient = torch.empty(())
        dist.recv(gradient, 1)
        torch.autograd.backward(y, gradient)
    return y.grad if rank == 0 else None


@difference("dist.send(y.detach()")
@pytest.mark.ranks(2, timeout=60)
def test_send_with_gradient(old: str, new: str, rank: int) -> None:
    expected = gradient_of_sender(old, rank, returns_gradient=True)
    assert_close(gradient_of_sender(new, rank), expected)
    detached = gradient_of_sender(new.replace("(y,", "(y.detach(),"), rank)
    assert rank == 1 or detached == expected / 2  # Only the sender's own loss is left.


@difference("dist.send(y, ")
@pytest.mark.ranks(2, timeout=60)
def test_send_without_gradient(old: str, new: str, rank: int) -> None:
    expected = gradient_of_sender(old, rank)
    assert_close(gradient_of_sender(new, rank), expected)
    attached = gradient_of_sender(new.replace(".detach()", ""), rank)
    assert rank == 1 or attached == 2 * expected


@difference("from_right, from_left")
@pytest.mark.ranks(2, 3, timeout=60)
def test_open_clip_order(old: str, new: str, rank: int) -> None:
    ring = make_ring()
    evaluate = partial(run, result="from_left, from_right", a=samples(rank), b=-samples(rank))
    expected = evaluate(
        old,
        # The demo's copy of open_clip's function has the same forward pass.
        neighbour_exchange_bidir_with_grad=neighbour_exchange_bidir,
        left=(rank - 1) % ring.size,
        right=(rank + 1) % ring.size,
    )
    old_order = new.replace("from_left, from_right", "from_right, from_left")
    same, swapped = (old_order, new) if ring.size == 2 else (new, old_order)
    assert_close(evaluate(same, ring=ring), expected)
    assert_close(evaluate(swapped, ring=ring)[::-1], expected)


def test_every_difference_has_a_test() -> None:
    assert sorted(TESTED) == sorted(DIFFERENCES)


# ---- Megatron ------------------------------------------------------------------------------------


class Mapping(torch.autograd.Function):
    """One of Megatron's mappings, which pair a forward collective with a backward one."""

    @staticmethod
    def forward(ctx: Any, forward: Function, backward: Function, x: Tensor) -> Tensor:
        ctx.backward_function = backward
        return forward(x)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[None, None, Tensor]:
        return None, None, ctx.backward_function(*gradients)


def summed(x: Tensor) -> Tensor:
    total = x.clone(memory_format=torch.contiguous_format)
    dist.all_reduce(total)
    return total


def gathered(x: Tensor, dim: int = -1) -> Tensor:
    parts = [x.new_empty(x.shape) for _ in range(dist.get_world_size())]
    dist.all_gather(parts, x.contiguous())
    return torch.cat(parts, dim)


def sliced(x: Tensor, dim: int = -1) -> Tensor:
    return x.chunk(dist.get_world_size(), dim)[dist.get_rank()].clone()


MEGATRON: dict[str, Any] = {
    "copy_to_tensor_model_parallel_region": partial(Mapping.apply, torch.clone, summed),
    "reduce_from_tensor_model_parallel_region": partial(Mapping.apply, summed, torch.clone),
    "scatter_to_tensor_model_parallel_region": partial(Mapping.apply, sliced, gathered),
    "gather_from_tensor_model_parallel_region": partial(Mapping.apply, gathered, sliced),
    "gather_from_sequence_parallel_region": partial(
        Mapping.apply, partial(gathered, dim=0), lambda x: sliced(summed(x), dim=0)
    ),
}


@pytest.mark.ranks(3)
def test_table_for_megatron(rank: int) -> None:
    def value_and_gradient(line: str) -> tuple[Tensor, Tensor | None]:
        x = samples(rank).requires_grad_()
        result = run(line, x=x, **MEGATRON)
        (result * (rank + 1)).sin().sum().backward()
        return result, x.grad

    rows = ports("Megatron")
    assert len(rows) == len(MEGATRON)
    for old, new in rows:
        assert_close(value_and_gradient(new), value_and_gradient(old))


# ---- torch.distributed ---------------------------------------------------------------------------


def check_in_place_calls(x: Tensor, rank: int) -> None:
    sent, received = [[1, 3], [2, 2]][rank], [[1, 2], [3, 2]][rank]
    output_rows = {"all_gather_into_tensor": 8, "all_to_all_single": sum(received)}
    rows = ports("torch.distributed")
    assert len(rows) == 9
    for old, new in rows:
        operation = old.removeprefix("dist.").partition("(")[0]
        is_idle_in_gather = operation == "gather" and rank == 0
        variables = {
            "out": x.new_empty(output_rows.get(operation, 2), 3),
            "parts": [] if is_idle_in_gather else [torch.empty_like(x) for _ in range(2)],
            "chunks": list(x.chunk(2)) if rank == 1 else None,
            "sent": sent,
            "received": received,
            "src": 1,
            "dst": 1,
        }
        result = new.partition(" = ")[0]
        expected = run(old, result, x=x.clone(), **variables)
        assert_close(run(new, result, x=x, **variables), expected)


def check_differentiable_calls(x: Tensor, rank: int) -> None:
    def differentiate(function: Function) -> tuple[Tensor, Tensor | None]:
        leaf = x.clone().requires_grad_()
        result = function(leaf)
        torch.autograd.backward((result * (rank + 1)).sin().sum())
        return result, leaf.grad

    sent, received = [[1, 3], [2, 2]][rank], [[1, 2], [3, 2]][rank]
    pairs: list[tuple[Function, Function]] = [
        (dist_nn.all_reduce, functional.all_reduce),
        (lambda x: torch.stack(dist_nn.all_gather(x)), lambda x: functional.all_gather(x[None])),
        (
            lambda x: dist_nn.reduce_scatter(x.new_empty(2, 3), list(x.chunk(2))),
            functional.reduce_scatter,
        ),
        (
            lambda x: dist_nn.all_to_all_single(x.new_empty(sum(received), 3), x, received, sent),
            lambda x: functional.all_to_all(x, sizes=sent, cat_sizes=received),
        ),
    ]
    for theirs, ours in pairs:
        assert_close(differentiate(ours), differentiate(theirs))

    result, gradient = differentiate(lambda x: functional.broadcast(x, 1))
    expected, expected_gradient = differentiate(lambda x: dist_nn.broadcast(x, 1))
    assert_close(result, expected)
    assert_close(gradient, expected_gradient if rank == 1 else None)  # torch has zeros for None.


def check_renaming_reduces_nothing(x: Tensor) -> None:
    before = x.clone()
    _ = functional.all_reduce(x)
    _ = functional.all_reduce(x, async_op=True).wait()
    assert torch.equal(x, before)


def check_selective_checkpoint_repeats_the_traffic(x: Tensor) -> None:
    def save_collectives(_: object, operator: Any, *_args: object, **_kwargs: object) -> Any:
        if operator.namespace in ("_c10d_functional", "collectives"):
            return CheckpointPolicy.MUST_SAVE
        return CheckpointPolicy.PREFER_RECOMPUTE

    def count(reduce: Function, event: str, *, checkpointed: bool) -> int:
        """Return how often an event occurs in the backward pass."""

        def layer(x: Tensor) -> Tensor:
            return (x * reduce(x.detach())).sin()

        leaf = x.clone().requires_grad_()
        contexts = partial(create_selective_checkpoint_contexts, save_collectives)
        if checkpointed:
            y = checkpoint(layer, leaf, use_reentrant=False, context_fn=contexts)
        else:
            y = layer(leaf)
        with profile(activities=[ProfilerActivity.CPU]) as profiler:
            y.sum().backward()
        return sum(found.name.startswith(event) for found in profiler.events())

    def theirs(x: Tensor) -> Tensor:
        group: Any = dist.group.WORLD
        result: Tensor = funcol.all_reduce(x, "sum", group)
        return result

    assert count(theirs, "c10d::allreduce", checkpointed=True) == 0
    assert count(functional.all_reduce, "collectives::all_reduce", checkpointed=False) == 0
    assert count(functional.all_reduce, "collectives::all_reduce", checkpointed=True) == 1


@pytest.mark.ranks(2, timeout=100)
def test_guide_for_torch_distributed(rank: int) -> None:
    x = torch.randn(4, 3, generator=torch.Generator().manual_seed(rank))
    check_renaming_reduces_nothing(x)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Recent releases of torch deprecate some of its calls.
        check_in_place_calls(x, rank)
        check_differentiable_calls(x, rank)
        check_selective_checkpoint_repeats_the_traffic(x)


@pytest.mark.ranks(2)
def test_send_and_recv(rank: int) -> None:
    send_or_recv = table(PAGE, "send, recv and P2POp")[rank]
    for line in send_or_recv:
        x = run(line.strip("`"), "x", ring=make_ring(), x=samples(rank), src=0, dst=1)
        assert_close(x, samples(0))
