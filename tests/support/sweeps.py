"""Checks sharded tensors against plain ones, using the samples in PyTorch's test databases.

A sweep tests the operations in one database, such as OpInfo. Importing a database or this harness
is slow and changes global state, so each sweep runs in a separate process, on simulated ranks.
"""

from __future__ import annotations

import copy
import math
import random
import traceback
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal
from unittest import mock

import pytest
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten

from collectives import Adapter, Exchange, Mesh
from collectives.errors import GatherWarning
from collectives.parallel import full_tensor, set_gather_debug_mode, shard
from collectives.testing import simulate
from collectives.testing._world import World

Observations = dict[str, Any]
# Ways to start the backward pass. Each one gives the operation a different kind of output gradient.
Backward = Literal["gathered loss", "sharded loss", "plain gradient", "second order"]
BACKWARDS: Sequence[Backward] = ("gathered loss", "sharded loss", "plain gradient", "second order")

in_own_process = pytest.mark.ranks(1, backend=None, timeout=1200)


@dataclass(frozen=True)
class Call:
    """A function or module, and the unsharded arguments to call it with."""

    label: str
    function: Callable[..., Any]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    differentiable: bool = True
    initialized: bool = True  # False if the result's values are undefined.

    def tensors(self) -> list[Tensor]:
        return [x for x in tree_leaves((self.args, self.kwargs)) if isinstance(x, Tensor)]


@dataclass(frozen=True)
class Sharding:
    """How to shard a call's tensors, and how to run its backward pass."""

    mesh: tuple[int, ...]
    zigzag: bool
    dims: Mapping[int, Mapping[int, int]]  # Tensor index -> dimension -> mesh axis.
    backward: Backward
    channels_last: bool = False  # Whether dimension 1 of the first tensor is innermost in memory.


def shardings(call: Call, rng: random.Random) -> Iterator[Sharding]:
    """Shard the first tensor along each dimension in turn, then a random subset of the tensors."""
    ndims = [x.dim() * (x.layout == torch.strided) for x in call.tensors()]
    mesh: tuple[int, ...]
    for dim in range(ndims[0] if ndims else 0):
        layouts = [((2,), False), ((3,), True), ((2, 2), False) if ndims[0] > 1 else ((3,), False)]
        mesh, zigzag = rng.choice(layouts)
        others = rng.sample([d for d in range(ndims[0]) if d != dim], len(mesh) - 1)
        dims = {d: axis for axis, d in enumerate([dim, *others])}
        yield Sharding(mesh, zigzag, {0: dims}, rng.choice(BACKWARDS), rng.random() < 0.3)
    if any(ndims[1:]):
        mesh, zigzag = rng.choice([((2,), False), ((2,), True), ((3,), False), ((2, 2), False)])
        common = -rng.randint(1, max(ndims))  # Operands often have the same layout.
        chosen = {}
        for index, ndim in enumerate(ndims):
            if ndim and rng.random() < (0.8 if index else 0.6):
                dim = common % ndim if rng.random() < 0.7 else rng.randrange(ndim)
                chosen[index] = {dim: rng.randrange(len(mesh))}
        if chosen:
            yield Sharding(mesh, zigzag, chosen, rng.choice(BACKWARDS))


def some[T](items: Sequence[T], count: int, rng: random.Random) -> list[T]:
    return rng.sample(items, min(count, len(items)))


def weights_for(y: Tensor) -> Tensor:
    """Return an output gradient with all-distinct elements, without using the RNG."""
    return torch.arange(1.0, y.numel() + 1, dtype=torch.float64).sin().view(y.shape)


def snapshot(tree: Any) -> list[Any]:
    """Return unsharded copies of a pytree's leaves."""
    return [
        full_tensor(x.detach()).clone() if isinstance(x, Tensor) else x for x in tree_leaves(tree)
    ]


def _metadata(x: Any) -> str:
    if not isinstance(x, Tensor):
        return type(x).__name__
    return f"{x.dtype}{list(x.shape)}, requires_grad={x.requires_grad}"


def _differentiate(outputs: list[Tensor], inputs: list[Tensor], how: Backward) -> None:
    """Accumulate the gradients of a weighted sum of the outputs."""
    if how == "plain gradient":
        torch.autograd.backward(outputs, [weights_for(y).to(y.dtype) for y in outputs])
        return
    outputs = [full_tensor(y) for y in outputs] if how == "gathered loss" else outputs
    loss = torch.stack([(y * weights_for(y)).sum().real for y in outputs]).sum()
    if how == "second order":
        gradients = torch.autograd.grad(loss**2, inputs, create_graph=True, allow_unused=True)
        used = [g for g in gradients if getattr(g, "requires_grad", False)]  # Some are None.
        loss = sum(((g * weights_for(g)).sum().real for g in used), loss)
    loss.backward()


def _observe(call: Call, sharding: Sharding, exchange: Exchange | None) -> Observations:
    """Run the call, unsharded if ``exchange`` is None, and return all of its observable effects."""
    leaves, structure = tree_flatten((list(call.args), dict(call.kwargs)))
    positions = [i for i, x in enumerate(leaves) if isinstance(x, Tensor)]
    sources = [x.detach().clone() for x in call.tensors()]
    if sharding.channels_last and sources[0].dim() > 1:
        sources[0] = sources[0].movedim(1, -1).contiguous().movedim(-1, 1)
    for index, (source, original) in enumerate(zip(sources, call.tensors(), strict=True)):
        source.requires_grad_(original.requires_grad and call.differentiable)
        if exchange is not None and index in sharding.dims:
            dims = dict(sharding.dims[index])
            x = shard(source, exchange, dims, zigzag=sharding.zigzag, check=False)
        else:
            x = source.clone()  # In-place operations aren't allowed on a leaf.
        leaves[positions[index]] = x
    args, kwargs = tree_unflatten(leaves, structure)
    inputs = [leaves[i] for i in positions]
    module = copy.deepcopy(call.function) if isinstance(call.function, nn.Module) else None

    torch.default_generator.manual_seed(0)  # torch.manual_seed takes milliseconds.
    outputs = tree_leaves((call.function if module is None else module)(*args, **kwargs))
    seen: Observations = {"metadata": [_metadata(y) for y in outputs]}
    if not call.initialized:
        return seen
    seen["outputs"], seen["inputs afterwards"] = snapshot(outputs), snapshot(inputs)
    seen["buffers"] = snapshot([] if module is None else list(module.buffers()))

    parameters: list[Tensor] = [] if module is None else list(module.parameters())
    if roots := [y for y in outputs if isinstance(y, Tensor) and y.requires_grad]:
        wanted = [x for x in sources + parameters if x.requires_grad]
        _differentiate(roots, wanted, sharding.backward)
    seen["gradients"] = snapshot([x.grad for x in sources])
    seen["parameter gradients"] = snapshot([x.grad for x in parameters])

    # Writing to an input must change the outputs that are views of it, and no others.
    for index in sharding.dims:
        inputs[index].detach().fill_(1)
    seen["outputs after a write"] = snapshot(outputs)
    return seen


def _average_parameter_gradients(ranks: list[Observations]) -> None:
    """Average the parameter gradients across ranks, as DDP would."""
    by_parameter = zip(*(seen.get("parameter gradients", []) for seen in ranks), strict=True)
    means = [None if all(g is None for g in gs) else sum(gs) / len(gs) for gs in by_parameter]
    for seen in ranks:
        if "parameter gradients" in seen:
            seen["parameter gradients"] = means


def difference(actual: Observations, expected: Observations) -> str | None:
    """Describe the first observation that differs from the single-process result, if any."""
    dtypes = {x.dtype for x in tree_leaves(expected) if isinstance(x, Tensor)}
    tolerance = 1e-4 if dtypes & {torch.float32, torch.complex64} else 1e-8
    for name, values in expected.items():
        if len(actual[name]) != len(values):
            return f"{name}: expected {len(values)} values, got {len(actual[name])}"
        for index, (got, want) in enumerate(zip(actual[name], values, strict=True)):
            if not isinstance(want, Tensor | float | complex):
                if isinstance(got, Tensor) or got != want:
                    return f"{name}[{index}]: expected {want}, got {got}"
                continue
            try:
                torch.testing.assert_close(
                    got, want, rtol=tolerance, atol=tolerance, equal_nan=True
                )
            except (AssertionError, TypeError) as error:
                return f"{name}[{index}]: {' '.join(str(error).split())}"
    return None


_pause = World._pause


def _pause_with_own_generator(world: World, rank: int) -> None:
    """Give each simulated rank its own default RNG state, as if it were a separate process."""
    state = torch.get_rng_state()
    _pause(world, rank)
    torch.set_rng_state(state)


@dataclass
class Results:
    """A sweep's cases, grouped by outcome and then by operation."""

    exact: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    raises: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    wrong: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    gathers: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))

    def add(self, name: str, call: Call, sharding: Sharding) -> None:
        """Run one case and record its outcome. Skip it if plain PyTorch doesn't support it."""
        try:
            expected = _observe(call, sharding, None)
        except Exception:  # noqa: BLE001 - For example, a derivative is not implemented.
            if sharding.backward == "second order":
                self.add(name, call, replace(sharding, backward="sharded loss"))
            elif call.differentiable:
                self.add(name, replace(call, differentiable=False), sharding)
            return

        def program(adapter: Adapter) -> Observations:
            return _observe(call, sharding, Exchange(Mesh(sharding.mesh), adapter))

        label = f"{call.label} on {[list(x.shape) for x in call.tensors()]} with {sharding}"
        set_gather_debug_mode("warn", min_bytes=0)
        with (
            mock.patch.object(World, "_pause", _pause_with_own_generator),
            warnings.catch_warnings(record=True) as caught,
        ):
            warnings.simplefilter("always", GatherWarning)
            try:
                ranks = simulate(math.prod(sharding.mesh), program)
            except Exception:  # noqa: BLE001 - The test decides which operations may raise.
                self.raises[name].append(f"{label}\n{traceback.format_exc(limit=-4)}")
                return
        _average_parameter_gradients(ranks)
        if problem := next(filter(None, (difference(seen, expected) for seen in ranks)), None):
            self.wrong[name].append(f"{label}\n{problem}")
            return
        self.exact[name].append(label)
        if any(warning.category is GatherWarning for warning in caught):
            self.gathers[name].append(label)

    def exact_operations(self) -> set[str]:
        return self.exact.keys() - self.raises.keys() - self.wrong.keys()

    def summary(self) -> str:
        exact, gathers = (sum(map(len, cases.values())) for cases in (self.exact, self.gathers))
        always = sum(len(self.gathers.get(name, ())) == len(c) for name, c in self.exact.items())
        return (
            f"{len(self.exact_operations())} operations are exact, {len(self.raises)} raise and"
            f" {len(self.wrong)} are silently wrong. {gathers} of {exact} exact cases gather."
            f" {len(self.exact) - len(self.gathers)} operations never gather, {always} always do."
        )

    def check(self, may_raise: Iterable[str]) -> None:
        """Fail if any operation gave a wrong result or raised an unexpected error."""
        print(self.summary())
        unexpected = {name: self.raises[name] for name in self.raises.keys() - set(may_raise)}
        failures = [
            f"{name} {outcome} in {len(cases)} cases, e.g. {cases[0]}"
            for outcome, operations in [("is wrong", self.wrong), ("raises", unexpected)]
            for name, cases in sorted(operations.items())
        ]
        if failures:
            pytest.fail("\n\n".join(failures), pytrace=False)


def sweep(
    operations: Iterable[tuple[str, Sequence[Call]]], *, calls: int, cases: int | None = None
) -> Results:
    """Test each operation on sharded tensors.

    For each one, pick up to ``calls`` of its sample calls and list ways to shard their inputs. Then
    run up to ``cases`` of the resulting (call, sharding) pairs.
    """
    results = Results()
    for name, candidates in operations:
        rng = random.Random(name)  # Keep each operation's cases independent of the others.
        usable = [c for c in candidates if any(x.dim() for x in c.tensors())]
        pairs = [(c, s) for c in some(usable, calls, rng) for s in shardings(c, rng)]
        for call, sharding in some(pairs, cases or len(pairs), rng):
            results.add(name, call, sharding)
    return results
