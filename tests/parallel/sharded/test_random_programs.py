"""Random programs of views, writes and gradients give the results of one process.

A program is Python source, so that a failure can be pasted into a test. Each statement defines a
tensor or writes to one. All tensors stay alive and are compared, which also checks the aliasing.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

from collectives import Adapter, Exchange, Mesh
from collectives.parallel import full_tensor, shard
from collectives.testing import simulate
from tests.support.sweeps import difference, snapshot, weights_for

STATEMENTS = 12
MAX_ELEMENTS = 2000
MESHES = [(2,), (3,), (2, 2), (2, 2)]


def noise(seed: int, *shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def namespace(split: Callable[..., Tensor]) -> dict[str, Any]:
    return {"torch": torch, "noise": noise, "split": split, "full_tensor": full_tensor}


def keep_full(x: Tensor, _dims: dict[int, int], _zigzag: bool) -> Tensor:
    return x.clone()


class Writer:
    """Writes a program, and runs it on plain tensors to learn the shapes and what torch rejects."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.mesh = self.rng.choice(MESHES)
        self.lines: list[str] = []
        self.scope = namespace(keep_full)
        self.names: list[str] = []
        sizes = [1, 2, 3, 4, 4, 5, 6, 6, 7, 8, 12]
        shape = self.rng.choices(sizes, k=self.rng.randint(len(self.mesh), 4))
        while math.prod(shape) > MAX_ELEMENTS // 4:
            shape[shape.index(max(shape))] //= 2
        for leaf in "ab":
            self.add(f"{leaf} = {self.noise(shape)}.requires_grad_()")
        self.define(self.split("a", len(shape), len(self.mesh)))
        self.define(self.rng.choice(["b.clone()", self.split("b", len(shape)), "x0 * b"]))
        while len(self.lines) < STATEMENTS + 4:
            self.extend()

    def add(self, line: str) -> bool:
        """Append the statement if it is valid. Otherwise, undo its effects."""
        try:
            exec(line, self.scope)
            for name in self.names:  # In-place writes invalidate some views, e.g. from split.
                self.scope[name].sin()
        except RuntimeError, IndexError, ValueError:
            self.scope = namespace(keep_full)
            exec("\n".join(self.lines), self.scope)
            return False
        self.lines.append(line)
        return True

    def define(self, expression: str) -> None:
        name = f"x{len(self.names)}"
        if self.add(f"{name} = {expression}"):
            if self.scope[name].numel() <= MAX_ELEMENTS:
                self.names.append(name)
            else:
                self.lines.pop()

    def extend(self) -> None:
        name = self.rng.choice(self.names + self.names[-2:] * 2)
        x = self.scope[name]
        if x.dim() == 0 or x.numel() == 0:
            self.define(self.rng.choice([f"{name}[None]", f"x0 * {name}.sum()"]))
            return
        kind = self.rng.choices(["view", "write", "compute"], [4, 3, 3])[0]
        if kind == "view":
            self.define(self.rng.choice(self.views(name, x)))
        elif kind == "compute":
            self.define(self.rng.choice(self.computations(name, x)))
        elif not overlaps_itself(x):
            self.add(self.rng.choice(self.writes(name, x)))

    # ---- arguments ----

    def noise(self, shape: Sequence[int]) -> str:
        return f"noise({self.rng.randrange(1000)}, *{list(shape)})"

    def split(self, name: str, ndim: int, count: int | None = None) -> str:
        count = count or self.rng.randint(1, min(ndim, len(self.mesh)))
        dims, axes = (self.rng.sample(range(n), count) for n in (ndim, len(self.mesh)))
        return f"split({name}, {dict(zip(dims, axes, strict=True))}, {self.rng.random() < 0.4})"

    def dim(self, x: Tensor) -> int:
        return self.rng.randrange(-x.dim(), x.dim())

    def slice(self, size: int) -> str:
        start, stop = sorted(self.rng.sample(range(size + 1), 2))
        step = self.rng.choice([1, 1, 2, 3])
        return self.rng.choice([":", "1:", ":-1", f"{start}::{step}", f"{start}:{stop}:{step}"])

    def index(self, x: Tensor) -> str:
        """Return slices and integers for the leading dimensions."""
        sizes = x.shape[: self.rng.randint(1, x.dim())]
        return ", ".join(
            self.slice(n) if self.rng.random() < 0.75 else str(self.rng.randrange(-n, n))
            for n in sizes
        )

    def rows(self, size: int) -> list[int]:
        return self.rng.sample(range(size), self.rng.randint(1, size))

    def factors(self, size: int) -> list[int]:
        first = self.rng.choice([n for n in range(1, size + 1) if size % n == 0])
        rest = size // first
        return [first, *(self.factors(rest) if self.rng.random() < 0.4 else [rest])]

    def operand(self, shape: Sequence[int]) -> str:
        """Return a new tensor, sharded or not, that broadcasts to the shape."""
        matches = [n for n in self.names if broadcasts(self.scope[n].shape, shape)]
        if matches and self.rng.random() < 0.7:
            return f"{self.rng.choice(matches)}.cos()"
        if shape and self.rng.random() < 0.5:
            return self.split(self.noise(shape), len(shape))
        return self.noise([self.rng.choice([n, n, 1]) for n in shape][self.rng.randint(0, 1) :])

    def mask(self, shape: Sequence[int]) -> str:
        # No value is near this threshold by construction, so rounding does not change the mask.
        return f"({self.operand(shape)} > 0.4321)"

    # ---- statements ----

    def views(self, name: str, x: Tensor) -> list[str]:
        rng, dim = self.rng, self.dim(x)
        size, order = x.size(dim), rng.sample(range(x.dim()), x.dim())
        first, last = sorted(rng.choices(range(x.dim()), k=2))
        expanded = [2] * rng.randint(0, 1) + [3 if n == 1 else -1 for n in x.shape]
        return [
            *(f"{name}[{self.index(x)}]" for _ in range(4)),
            f"{name}[..., {self.slice(x.size(-1))}]",
            f"{name}.narrow({dim}, {rng.randrange(size)}, {rng.randint(0, 2)})",
            f"{name}.select({dim}, {rng.randrange(-size, size)})",
            f"{name}.permute({order})",
            f"{name}.transpose({dim}, {self.dim(x)})",
            f"{name}.reshape({self.factors(x.numel())})",
            f"{name}.view({self.factors(x.numel())})",
            f"{name}.flatten({first}, {last})",
            f"{name}.flatten()",
            f"{name}.unflatten({dim}, {self.factors(size)})",
            f"{name}.unsqueeze({dim})",
            f"{name}.squeeze()",
            f"{name}.expand({expanded})",
            f"{name}.split({rng.randint(1, size)}, {dim})[{rng.choice([0, 1, -1])}]",
            f"{name}.chunk({rng.randint(2, 3)}, {dim})[{rng.choice([0, 1, -1])}]",
            f"{name}.unbind({dim})[{rng.randrange(size)}]",
            f"{name}.diagonal({rng.randint(-1, 1)}, {dim}, {self.dim(x)})",
            f"{name}.unfold({dim}, {rng.randint(1, size)}, {rng.randint(1, 3)})",
            f"{name}.contiguous()",
            f"{name}.detach()",
        ]

    def writes(self, name: str, x: Tensor) -> list[str]:
        dim, index = self.rng.randrange(x.dim()), self.index(x)
        part, rows = eval(f"x[{index}]", {"x": x}).shape, self.rows(x.size(dim))
        leading = ":, " * dim
        return [
            f"{name}.mul_(1.5)",
            f"{name}.add_({self.operand(x.shape)})",
            f"{name}.mul_({self.operand(x.shape)})",
            f"{name}.copy_({self.operand(x.shape)})",
            f"{name}.detach().sub_(0.25)",
            f"{name}.clamp_(min=-0.321)",
            f"{name}.masked_fill_({self.mask(x.shape)}, 0.75)",
            f"{name}[{index}] = {self.operand(part)}",
            f"{name}[{index}] += {self.operand(part)}",
            f"{name}[{index}] = -0.5",
            f"{name}[{index}].zero_()",
            f"{name}[{name} > 0.4321] = 0.125",
            f"{name}[{self.noise(x.shape[: dim + 1])} > 0] *= 2",
            f"{name}[{leading}{rows}] = 2.0",
            f"{name}[{leading}{rows}] += 1",
            f"{name}[{leading}1:] = {name}[{leading}:-1].clone()",
            f"{name}.cumsum_({dim})",
        ]

    def computations(self, name: str, x: Tensor) -> list[str]:
        rng, dim = self.rng, self.dim(x)
        size, leading = x.size(dim), ":, " * (dim % x.dim())
        dims = rng.sample(range(x.dim()), rng.randint(1, x.dim()))
        reduce = f"{dims}, keepdim={rng.random() < 0.5}"
        other = f"{self.operand(x.shape)}.expand({list(x.shape)})"
        parts = rng.sample([name, other, f"{name}[{leading}{self.slice(size)}]"], rng.randint(2, 3))
        distinct = f"({name} + {self.noise(x.shape)})"  # Rounding must not break ties.
        return [
            f"{name}.sin()",
            f"{name}.clone()",
            f"{name} * {self.operand(x.shape)}",
            f"{self.operand(x.shape)} - {name}",
            f"{name}[{leading}1:] - {name}[{leading}:-1]",
            f"torch.where({self.mask(x.shape)}, {name}, {self.operand(x.shape)})",
            f"{name}.masked_fill({self.mask(x.shape)}, 0.5)",
            f"torch.cat([{', '.join(parts)}], {dim})",
            f"torch.cat([{', '.join(parts)}], {dim})",
            f"torch.stack([{name}, {other}], {rng.randint(0, x.dim())})",
            f"{name}.roll({rng.randint(-size, size)}, {dim})",
            f"{name}.flip({dims})",
            f"{name}.repeat({rng.choices([1, 2], k=x.dim())})",
            f"torch.nn.functional.pad({name}, {rng.choices(range(-1, 3), k=2)})",
            f"{name}[{name} > 0.4321]",
            f"{name}[{leading}{rng.choices(range(-size, size), k=3)}]",
            f"{name}.index_select({dim}, torch.tensor({self.rows(size)}))",
            f"{name}.gather({dim}, {distinct}.argsort({dim}))",
            f"{name}.sum({reduce})",
            f"{name}.mean({reduce})",
            f"{name}.var({reduce}, correction=0)",
            f"{name}.logsumexp({reduce})",
            f"{distinct}.amax({reduce})",
            f"{distinct}.min({dim}).values",
            f"torch.linalg.vector_norm({distinct}, 2, {reduce})",
            f"{name}.softmax({dim})",
            f"{name}.cumsum({dim})",
            f"{name} @ {self.noise([x.size(-1), 3])}",
            f"full_tensor({name}).clone()",
            self.split(f"{name}.sin()", x.dim()),
        ]


def broadcasts(shape: Sequence[int], target: Sequence[int]) -> bool:
    pairs = zip(reversed(shape), reversed(target), strict=False)
    return len(shape) <= len(target) and all(n in (1, size) for n, size in pairs)


def overlaps_itself(x: Tensor) -> bool:
    """Return whether several elements share their memory, which makes a write undefined."""
    memory = torch.arange(x.untyped_storage().nbytes() // x.element_size())
    return len(memory.as_strided(x.shape, x.stride()).unique()) < x.numel()


def run(writer: Writer, order: int, split: Callable[..., Tensor]) -> dict[str, list[Any]]:
    """Return all tensors of the program, and the derivatives of a loss that uses them all."""
    scope = namespace(split)
    exec("\n".join(writer.lines), scope)
    tensors = {name: scope[name] for name in writer.names}
    seen = {name: [*snapshot(x), x.requires_grad] for name, x in tensors.items()}
    leaves = scope["a"], scope["b"]
    terms = [*leaves, *tensors.values()]
    for n in range(1, order + 1):
        loss = torch.stack([(x * weights_for(x)).sum() for x in terms]).sum().sin()
        terms = list(torch.autograd.grad(loss, leaves, create_graph=n < order))
        seen[f"derivative {n}"] = snapshot(terms)
    return seen


def programs(seeds: range) -> Iterator[tuple[int, Writer, int, dict[str, list[Any]]]]:
    """Yield programs whose gradients exist, with their results in one process."""
    for seed in seeds:
        for attempt in range(100):
            writer, order = Writer(100 * seed + attempt), 1 + seed % 2
            try:
                expected = run(writer, order, keep_full)
            except RuntimeError:  # A write has changed a tensor that backward needs.
                continue
            yield seed, writer, order, expected
            break
        else:
            pytest.fail(f"found no valid program for seed {seed}")


def on_one_rank(adapter: Adapter, writer: Writer, order: int) -> dict[str, list[Any]]:
    exchange = Exchange(Mesh(writer.mesh), adapter)

    def split(x: Tensor, dims: dict[int, int], zigzag: bool) -> Tensor:
        return shard(full_tensor(x), exchange, dims, zigzag=zigzag, check=False)

    return run(writer, order, split)


@pytest.mark.slow
@pytest.mark.parametrize(
    "start", [0, *(pytest.param(n, marks=pytest.mark.matrix) for n in range(25, 1000, 25))]
)
def test_random_programs(start: int) -> None:
    for seed, writer, order, expected in programs(range(start, start + 25)):
        source = "\n".join([f"# Seed {seed}, on a mesh of shape {writer.mesh}", *writer.lines])
        try:
            ranks = simulate(math.prod(writer.mesh), on_one_rank, writer, order)
        except Exception as error:
            raise AssertionError(f"this program raised:\n{source}") from error
        for seen in ranks:
            problem = difference(seen, expected)
            assert problem is None, f"{problem}\n{source}"
