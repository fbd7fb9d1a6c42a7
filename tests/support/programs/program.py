"""Data classes describing a program. ``str`` is human-readable, and ``repr`` is valid Python.

Each variable names one matrix per rank and is only assigned once.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from textwrap import indent
from typing import Literal, NamedTuple

import torch
from torch import Tensor

from .local import LEAVES, PARAMETERS, ROWS, Expression, converted, make_leaf, resized
from .operations import Gather, Operation, Permute, Shift

Names = tuple[str, ...]
Ranks = tuple[int, ...]


class Limit(Enum):
    """Things that the documentation forbids, but that a program may deliberately do."""

    UNUSED = "only some ranks use a result that no join covers"
    CHECKPOINT = "only some ranks make a call in a checkpoint"
    NO_GRAD = "only some ranks are under no_grad"
    WAITS = "the ranks wait in different orders"
    PENDING = "a Pending crosses the edge of a reentrant checkpoint"
    CONSTANT_INPUTS = "all inputs of a reentrant checkpoint are constants"
    TORCH_GRAD = "torch.autograd.grad runs on graphs that differ"

    def __repr__(self) -> str:
        return str(self)


def _by_rank(items: Sequence[object]) -> str:
    ranks = defaultdict(list)
    for rank, item in enumerate(items):
        ranks[str(item)].append(rank)
    if len(ranks) == 1:
        return str(items[0])
    return ", ".join(f"{text} on {some}" for text, some in ranks.items())


def _block(title: str, lines: Iterable[object]) -> str:
    return f"{title}:\n" + indent("\n".join(map(str, lines)), "    ")


@dataclass
class Compute:
    """A statement in which each rank evaluates its own expression."""

    target: str
    expressions: tuple[Expression, ...]

    def __str__(self) -> str:
        return f"{self.target} = {_by_rank(self.expressions)}"


class InputForm(NamedTuple):
    """How a call's variables are turned into its input tensors.

    Args:
        detached: For each input, the ranks that detach it.
        layouts: For each rank, the layout of its inputs (see ``local.LAYOUTS``).
        is_bulky: Whether a pytree includes an integer tensor too large to fit in an envelope.
    """

    detached: tuple[Ranks, ...]
    dtype: torch.dtype
    layouts: Names
    is_bulky: bool

    def notes(self) -> Iterator[str]:
        for index, ranks in enumerate(self.detached):
            if ranks:
                yield f"input {index} is detached on {list(ranks)}"
        if self.dtype != torch.float64:
            yield f"as {self.dtype}"
        if set(self.layouts) != {"plain"}:
            yield f"the layout is {_by_rank(self.layouts)}"
        if self.is_bulky:
            yield "with a large tensor"


@dataclass
class Call:
    """A statement in which all ranks call an operation.

    ``inputs`` and ``targets`` are parallel lists of variable names. Everything that the call
    returns for ``inputs[i]`` is merged into one matrix and assigned to ``targets[i]``.

    Args:
        kept: For each rank, which results are merged into the targets (see ``local.KEPT``).
        no_grad: The ranks that make the call under ``torch.no_grad()``.
        async_op: The ranks that pass ``async_op=True``.
        waits_later: Whether the targets are only assigned by a later :class:`Wait`.
        changes_results: Whether all ranks modify the results in place before using them.
    """

    targets: Names
    api: str
    operation: Operation
    inputs: Names
    form: InputForm
    kept: Names
    no_grad: Ranks
    async_op: Ranks
    waits_later: bool
    changes_results: bool

    def tensors(self, variables: Mapping[str, Tensor], rank: int) -> list[Tensor]:
        """Return a rank's inputs with the right shape and dtype. The layout is applied later."""
        tensors = []
        for name, detached in zip(self.inputs, self.form.detached, strict=True):
            x = variables[name].detach() if rank in detached else variables[name]
            tensors.append(converted(resized(x, self.operation.input_shape(rank)), self.form.dtype))
        return tensors

    def __str__(self) -> str:
        options = dict(vars(self.operation))
        notes = [f"on {options.pop('grid')}"]
        if (ndim := options.pop("ndim")) != 2:
            notes.append("as vectors" if ndim == 1 else "as images")
        notes += self.form.notes()
        if options.get("fill") == 0:
            del options["fill"]
        if set(options["rows"]) == {ROWS}:
            del options["rows"]
        if set(self.kept) != {"all"}:
            notes.append(f"keeps {_by_rank(self.kept)}")
        if self.no_grad:
            notes.append(f"no_grad on {list(self.no_grad)}")
        if self.async_op and not self.waits_later:
            notes.append(f"async_op with an immediate wait on {list(self.async_op)}")
        if self.changes_results:
            notes.append("the results are changed in place")
        arguments = [*self.inputs, *(f"{name}={value!r}" for name, value in options.items())]
        call = f"{self.api}.{type(self.operation).__name__}({', '.join(arguments)})"
        start = "start " if self.waits_later else ""
        return f"{start}{', '.join(self.targets)} = {call}  # {'; '.join(notes)}"


@dataclass
class Wait:
    """A statement in which each rank waits for some asynchronous calls.

    ``orders[rank]`` lists the calls in the order that the rank waits for them. A call is identified
    by the name of the first variable that it assigns.
    """

    orders: tuple[Names, ...]

    def __str__(self) -> str:
        return f"wait for {_by_rank([' then '.join(order) or 'nothing' for order in self.orders])}"


@dataclass
class Checkpoint:
    """A block that all ranks run, with ``ranks`` running it under activation checkpointing."""

    body: list[Statement]
    reentrant: bool
    ranks: Ranks

    def __str__(self) -> str:
        kind = "reentrant checkpoint" if self.reentrant else "checkpoint"
        return _block(f"{kind} on {list(self.ranks)}", self.body)


@dataclass
class Join:
    target: str
    source: str

    def __str__(self) -> str:
        return f"{self.target} = exchange.join({self.source})"


@dataclass
class Grad:
    """A statement like ``target = grad(loss(output), inputs)``. It retains the graph."""

    target: str
    api: str
    output: str
    inputs: Names
    create_graph: bool

    def __str__(self) -> str:
        option = "create_graph" if self.create_graph else "retain_graph"
        arguments = f"loss({self.output}), [{', '.join(self.inputs)}], {option}=True"
        return f"{self.target} = {self.api}.grad({arguments})"


Statement = Compute | Call | Wait | Checkpoint | Join | Grad


def flattened(statements: Iterable[Statement]) -> Iterator[Statement]:
    for statement in statements:
        yield statement
        if isinstance(statement, Checkpoint):
            yield from flattened(statement.body)


Ending = Literal["backward", "exchange.grad", "backward after the next step", "no backward"]
GRAD_INPUTS = ("a", "x")  # Inputs for the "exchange.grad" ending. Other leaves are pruned.


@dataclass
class Step:
    """A forward pass, plus what to do with the loss computed from ``output``.

    Args:
        accumulates: Whether the leaves keep their gradients, so that the next pass adds to them.
    """

    body: list[Statement]
    output: str
    joins: bool
    ending: Ending
    logs_loss: bool
    is_marked: bool
    accumulates: bool

    def __str__(self) -> str:
        loss = f"exchange.join(loss({self.output}))" if self.joins else f"loss({self.output})"
        lines = [*self.body, f"{self.ending}: {loss}"]
        if self.accumulates:
            lines.append("the gradients are kept")
        if self.logs_loss:
            lines.append("exchange.all_reduce of that loss, without detach()")
        if self.is_marked:
            lines.append("exchange.mark_step()")
        return _block("step", lines)


@dataclass
class Program:
    """A sequence of training steps.

    Args:
        frozen: Maps a leaf to the ranks where it doesn't require grad.
        algorithm: The algorithm that CPU collectives use.
        schedule: The seed for the order in which simulated ranks take turns.
        breaks: The limit that the program is allowed to violate.
        rereads: Whether the ranks keep all results and gradients and check them again at the end.
        slow_rank: The rank that lags behind in asynchronous calls. Only applies to real ranks.
    """

    size: int
    frozen: dict[str, Ranks]
    steps: list[Step]
    algorithm: str
    schedule: int
    uses_ddp: bool
    breaks: Limit | None
    rereads: bool
    slow_rank: int | None

    @property
    def statements(self) -> list[Statement]:
        return [statement for step in self.steps for statement in flattened(step.body)]

    def expects_backward(self, step: Step) -> bool:
        """Return whether every rank can call ``backward()``, even if its loss doesn't require grad.

        A frozen pipeline stage is an example of a rank with this kind of loss.
        """
        if self.size == 1 or not step.joins or any(isinstance(x, Join) for x in step.body):
            return False
        calls = [x for x in step.body if isinstance(x, Call) and x.api == "exchange"]
        recorded = [call.operation for call in calls if not call.no_grad and not call.waits_later]
        return any(isinstance(operation, Shift | Permute | Gather) for operation in recorded)

    def make_leaves(self, rank: int, device: torch.device) -> dict[str, Tensor]:
        leaves = {}
        for name in LEAVES:
            seed = 0 if self.uses_ddp and name in PARAMETERS else rank
            requires_grad = rank not in self.frozen.get(name, ())
            leaves[name] = make_leaf(name, seed, device, requires_grad=requires_grad)
        return leaves

    def __str__(self) -> str:
        notes = [f"{self.size} ranks", f"{self.algorithm} collectives"]
        notes += [f"{leaf} is frozen on {list(ranks)}" for leaf, ranks in self.frozen.items()]
        if self.uses_ddp:
            notes.append("under DDP")
        if self.rereads:
            notes.append("all results and gradients are read again at the end")
        if self.slow_rank is not None:
            notes.append(f"rank {self.slow_rank} is slow")
        if self.breaks:
            notes.append(f"perhaps {self.breaks.value}")
        return "\n".join([f"# {'; '.join(notes)}", *map(str, self.steps)])


class Flags(NamedTuple):
    """The ``requires_grad`` flags of one of a call's inputs and each of its results."""

    of_input: bool
    of_results: list[bool]


@dataclass
class Trace:
    """The values recorded while running a program on one rank.

    A call's results and ``requires_grad`` flags are keyed by the variable that it assigns.

    Args:
        overwritten: The results and gradients whose values had changed when they were read again.
    """

    results: dict[str, list[Tensor]] = field(default_factory=dict)
    flags: dict[str, Flags] = field(default_factory=dict)
    gradients: dict[str, Tensor | None] = field(default_factory=dict)
    overwritten: list[str] = field(default_factory=list)

    def add_results(self, target: str, x: Tensor, results: Sequence[Tensor]) -> None:
        if target not in self.results:  # Skip this when an activation checkpoint recomputes.
            self.results[target] = [y.detach().to("cpu", copy=True) for y in results]
            self.flags[target] = Flags(x.requires_grad, [y.requires_grad for y in results])

    def add_gradient(self, name: str, where: str, gradient: Tensor | None) -> None:
        copy = None if gradient is None else gradient.detach().to("cpu", copy=True)
        self.gradients[f"the gradient of {name} in {where}"] = copy
