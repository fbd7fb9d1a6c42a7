"""Compares operations called with ``async_op`` against their blocking versions, on any device."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.checkpoint import checkpoint

from collectives import Adapter, Exchange, Mesh, Pending, Ring, functional

SHIFTS = ("shift", "exchange", "permute")
COLLECTIVES = ("all_gather", "reduce_scatter", "all_reduce", "all_to_all")
NAMES = (*SHIFTS, *COLLECTIVES)
# At this width, one float64 row is too big for an envelope, and two rows are enough to trigger the
# ring algorithm.
LARGE = 33_000


def call(owner: Any, name: str, size: int, x: Any, **options: Any) -> Any:
    """Call an Exchange or ``functional`` operation, skipping shape discovery by default."""
    if name == "exchange":
        return owner.exchange(to_left=x, to_right=tree_map(torch.neg, x), **options)
    if name == "permute":
        options.setdefault("pairs", [(i, (i - 1) % size) for i in range(size)])
    if name in ("all_gather", "all_to_all"):
        options.setdefault("shapes", "same")
    return getattr(owner, name)(x, **options)


def finish(result: Any) -> list[Tensor]:
    return tree_leaves(result.wait() if isinstance(result, Pending) else result)


def join(owner: Any, loss: Tensor) -> Tensor:
    return owner.join(loss) if isinstance(owner, Exchange) else loss


def sample(seed: int, *shape: int, device: torch.device | str = "cpu") -> Tensor:
    """Return small integers, so that sums are exact in any order and min and max have ties."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(-3, 4, shape, generator=generator).double().to(device)


class Case(NamedTuple):
    """An operation, the shape of this rank's input, and the options to call it with."""

    name: str
    shape: tuple[int, ...]
    options: dict[str, Any]


def make_cases(rank: int, size: int, width: int) -> Iterator[Case]:
    even = (size if width == LARGE else 2 * size, width)
    for name in NAMES:
        yield Case(name, even, {})
    yield Case("all_reduce", even, {"op": "max"})
    yield Case("all_gather", (2 * rank, width), {"shapes": "discover"})
    yield Case("reduce_scatter", (size + 1, width), {"op": "mean"})
    if width == LARGE:
        return
    sizes = [(rank + i) % 3 for i in range(size)]
    yield Case("shift", (rank + 1, width), {"offset": -2, "shapes": "discover"})
    yield Case("all_gather", (width, rank + 1), {"dim": 1, "sizes": range(1, size + 1)})
    yield Case("all_reduce", (), {"op": "mean"})
    yield Case("reduce_scatter", (width, size + 1), {"dim": 1, "op": "max"})
    yield Case("all_to_all", (sum(sizes), width), {"sizes": sizes, "shapes": "discover"})
    yield Case("all_to_all", even, {"cat_dim": 1})


def observe(
    owner: Any, rank: int, run: Callable[..., Any], tree: Any, *, async_op: bool, order: int = 1
) -> dict[str, Any]:
    """Run a call and return its results and its derivatives up to the given order."""
    tree = tree_map(lambda x: x.detach().clone().requires_grad_(x.requires_grad), tree)
    result = run(tree, async_op=async_op)
    assert isinstance(result, Pending) == async_op
    if async_op:
        result = result.wait()
    results = tree_leaves(result)
    seen: dict[str, Any] = {"result": result, "requires_grad": [y.requires_grad for y in results]}
    inputs = [x for x in tree_leaves(tree) if x.requires_grad]
    unrelated = torch.zeros((), device=results[0].device, requires_grad=True)
    grad: Any = partial(torch.autograd.grad, allow_unused=True)
    if isinstance(owner, Exchange):
        grad = partial(owner.grad, same_loss=False)
    terms = results
    for i in range(1, order + 1):
        loss = sum(((rank + j + 1) * y * y).sum() for j, y in enumerate(terms)) + unrelated
        seen[f"derivative {i}"] = gradients = grad(
            loss, [*inputs, unrelated], create_graph=i < order
        )
        terms = [g for g in gradients if g is not None]
    return seen


def compare(owner: Any, rank: int, run: Callable[..., Any], tree: Any, order: int = 1) -> None:
    expected = observe(owner, rank, run, tree, async_op=False, order=order)
    found = observe(owner, rank, run, tree, async_op=True, order=order)
    assert_close(found, expected, msg=lambda text: f"{run}: {text}")


def check_tensors(owner: Any, rank: int, size: int, device: torch.device) -> None:
    for width, order in ((3, 2), (LARGE, 1)):
        for name, shape, options in make_cases(rank, size, width):
            x = sample(rank, *shape, device=device).requires_grad_()
            compare(owner, rank, partial(call, owner, name, size, **options), x, order)


def check_pytrees(ring: Exchange) -> None:
    rank, size = ring.rank, ring.size
    x = sample(rank, size, 4, device=ring.device)
    for name in NAMES:
        run = partial(call, ring, name, size)
        tree = {
            "trained": [x.clone().requires_grad_(), x.T.contiguous().T.float().requires_grad_()],
            "half": x.bfloat16(),
            "labels": x.long(),
            "empty": x[:, :0],
            "on the host": x.cpu().clone().requires_grad_(),
        }
        compare(ring, rank, run, tree)
        compare(ring, rank, run, x)
        compare(ring, rank, run, x.clone().requires_grad_(rank == 0))
        with torch.no_grad():
            compare(ring, rank, run, x.clone().requires_grad_(), order=0)

        # If no rank uses a result, its input's gradient should be None rather than zero.
        gradients = []
        for async_op in (False, True):
            used, unused = (x.clone().requires_grad_() for _ in range(2))
            ring.join(finish(run((used, unused), async_op=async_op))[0].sum()).backward()
            gradients.append([used.grad, unused.grad])
        assert_close(gradients[1], gradients[0], msg=name)


def check_mesh(mesh: Exchange) -> None:
    x = sample(mesh.rank, 2 * mesh.size, 3, device=mesh.device).requires_grad_()
    for axis in (0, 1):
        for name in NAMES:
            if name != "permute":
                compare(mesh, mesh.rank, partial(call, mesh, name, mesh.size, axis=axis), x)


def check_calls_in_flight(owner: Any, rank: int, size: int, device: torch.device) -> None:
    """Keep multiple same-sized messages in flight at once, to catch any that get mixed up."""

    def run(width: int, *, async_op: bool) -> list[object]:
        inputs = [
            sample(rank * 100 + i, size, width, device=device).requires_grad_()
            for i in range(len(NAMES))
        ]
        started, results = [], []
        for i, (name, x) in enumerate(zip(NAMES, inputs, strict=True)):
            started.append(call(owner, name, size, x, async_op=async_op))
            if i % 2:
                results += finish(call(owner, NAMES[i - 1], size, 2 * x))
        for i in (3, 6, 0, 5, 1, 4, 2):
            results += finish(started[i])
        loss = torch.stack([((rank + i) * y * y).sum() for i, y in enumerate(results)]).sum()
        join(owner, loss).backward()
        return [results, [x.grad for x in inputs]]

    for width in (3, LARGE):
        assert_close(run(width, async_op=True), run(width, async_op=False))


def check_exchange(adapter: Adapter, *, verify: bool = True) -> None:
    ring = Exchange(Ring, adapter, verify=verify)
    check_tensors(ring, ring.rank, ring.size, ring.device)
    check_calls_in_flight(ring, ring.rank, ring.size, ring.device)
    check_pytrees(ring)
    shape = (2, 2) if ring.size == 4 else (1, ring.size)
    check_mesh(Exchange(Mesh(shape, periodic=(True, False)), adapter, verify=verify))


def check_functional(rank: int, size: int, device: torch.device) -> None:
    check_tensors(functional, rank, size, device)
    check_calls_in_flight(functional, rank, size, device)


# ---- Training ------------------------------------------------------------------------------------


class Block(nn.Module):
    """Runs a layer while all the asynchronous operations are in flight."""

    def __init__(self, owner: Any, size: int, *, async_op: bool) -> None:
        super().__init__()
        self.before, self.between = nn.Linear(4, 4), nn.Linear(4, 4)
        self._run = partial(call, owner, size=size, async_op=async_op)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.before(x).tanh()
        started = [self._run(name, x=hidden) for name in NAMES]
        total: Tensor = self.between(x)
        for result in started:
            for y in finish(result):
                total = total + y.sin().mean(0)
        return total


class Model(nn.Module):
    def __init__(self, owner: Any, size: int, reentrant: bool | None, *, async_op: bool) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList(Block(owner, size, async_op=async_op) for _ in range(2))
        self._reentrant = reentrant

    def forward(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            if self._reentrant is None:
                x = block(x)
            else:
                x = checkpoint(block, x, use_reentrant=self._reentrant)
        return x


def check_training(ring: Exchange) -> None:
    """Compare two steps' gradients under each wrapper and each kind of activation checkpoint."""
    mesh = init_device_mesh(ring.device.type, (ring.size,))

    def train(owner: Any, wrapper: str, reentrant: bool | None, *, async_op: bool) -> list[Any]:
        net = Model(owner, ring.size, reentrant, async_op=async_op).to(ring.device, torch.float64)
        model: nn.Module = net
        if wrapper == "DDP":
            model = DistributedDataParallel(net)
        else:
            for module in (*net.blocks, net):
                fully_shard(module, mesh=mesh)
        x = sample(ring.rank, ring.size, 4, device=ring.device).requires_grad_()
        for step in range(2):
            join(owner, model(x + step).square().sum()).backward()
        gradients = [x.grad, *(p.grad for p in net.parameters())]
        assert all(g is not None for g in gradients)
        return [g.to_local() if isinstance(g, DTensor) else g for g in gradients]

    for owner in (ring, functional):
        for wrapper in ("DDP", "FSDP2"):
            expected = train(owner, wrapper, None, async_op=False)
            for reentrant in (None, False, True):
                found = train(owner, wrapper, reentrant, async_op=True)
                assert_close(found, expected, msg=f"{owner}, {wrapper}, {reentrant=}")
