"""Finds gradients that stop between ranks, by finite differences.

One process cannot show such a fault if the gather drops its gradient there too. But plain finite
differences would also report each ``detach()`` within a rank. So while the parameters shift, the
values that autograd takes for constants are *held* at their first values, unless they depend on
another rank's parameters::

    probe(features.detach())                        held: the slope agrees with autograd
    queries @ all_gather(keys.detach()).T           not held: the slope shows what autograd misses

A rank's own rows may also come back to it, as from experts, without depending on another rank's
parameters. Such rows must not be held either. To reveal them, a rank slightly changes all that it
sends while it looks for the constants that depend on other ranks.

One pass records the constants. One pass per rank then finds the constants that depend on that rank,
and three passes shift all parameters at once. If a slope is wrong, bisection finds some of the
parameters at fault.
"""

from __future__ import annotations

import re
from contextlib import nullcontext
from itertools import count, islice
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch import distributed as dist

from .._engine.request import Request
from .._utils.torch_internals import TorchDispatchMode, pytree
from ._exact import InconclusiveError, is_in_place

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_STEP = 1e-10  # This is small enough to miss the kinks of a ReLU, and large enough for float64.
_COARSE = 1e5  # This many steps outweigh float32, and the rounding of a distance near 0.
_DIRECTIONS = 3  # With fewer, a single factor would often fit by chance.
_TOLERANCE = 0.005
_MOST_NAMES = 3
# These operators of torch.distributed move the values of their first or their second argument.
_SENDS_FIRST = re.compile("c10d::send|_c10d_functional::all_(to_all|gather)")
_SENDS_SECOND = re.compile("c10d::_?(alltoall|allgather)")

Shifts = dict[str, Tensor]
Slopes = tuple[Tensor, Tensor]  # Along random directions: by the gradient, and by differences.


def without_slopes(problem: str, hint: str) -> InconclusiveError:
    """Return the error for a step to which finite differences do not apply."""
    return InconclusiveError(
        f"whether gathers send gradients back, because {problem}; {hint}, or skip that question"
        " with stops_gradients=True"
    )


class ConstantsMode(TorchDispatchMode):
    """Holds the constants of a step at their values in its first pass.

    A constant is a value that enters the autograd graph without requiring grad. Constants are
    identified by the order in which the step uses them.
    """

    def __init__(self, trained: set[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._trained = trained
        self._values: dict[object, Tensor] = {}
        self._released: set[object] = set()

    def begin_pass(self, *, releases: bool) -> None:
        """With ``releases``, a constant that changes in this pass is never held again."""
        self._releases = releases
        self._numbers = count()

    def __torch_dispatch__(self, op: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        tensors = [x for x in pytree.tree_leaves(args) if isinstance(x, Tensor)]
        for x in tensors:
            if isinstance(x, nn.Parameter) and x not in self._trained:
                # A teacher must not follow its student.
                x.data.copy_(self._hold(x.data, may_release=False))
        if self._releases and _SENDS_FIRST.match(op.name()):
            args = (_disturb(args[0]), *args[1:])
        if self._releases and _SENDS_SECOND.match(op.name()):
            args = (args[0], _disturb(args[1]), *args[2:])
        is_recorded = torch.is_grad_enabled() and any(x.requires_grad for x in tensors)
        # A second derivative accounts for the statistics that a backward operator is given.
        if is_recorded and op.namespace == "aten" and "backward" not in op.name():
            first = int(is_in_place(op))
            args = args[:first] + pytree.tree_map_only((Tensor, float), self._input, args[first:])
        return op(*args, **kwargs)

    def _input(self, x: Tensor | float) -> Tensor | float:
        if isinstance(x, float):  # A float may be the item() of a tensor.
            return self._hold(torch.tensor(x)).item()
        return x if x.requires_grad or x.layout != torch.strided else self._hold(x)

    def _hold(self, x: Tensor, *, may_release: bool = True) -> Tensor:
        key = (next(self._numbers), x.shape)
        if key not in self._values:
            self._values[key] = x.clone()
        if torch.equal(x, self._values[key]):
            return x
        if self._releases and may_release:
            self._released.add(key)
        return x if key in self._released else self._values[key].clone()


_create_request = Request.__init__


def _create_disturbed_request(request: Request, call: Any, tensors: Any, *others: Any) -> None:
    """Disturb an exchange, whose transports bypass the operators of torch.distributed."""
    _create_request(request, call, _disturb(tensors), *others)


class FiniteDifferences:
    """Compares the gradients of a step with the slopes of the ranks' mean loss.

    Args:
        model: The model of this rank.
        evaluate: Repeats the step with shifted parameters and under a mode, and returns the loss.
        loss: This rank's loss in the step itself.
        gradients: The gradients to check.
        parts: Which part each rank-local parameter is. The copies of a part move alike.
        may_round: Whether the step may round a small shift away.
    """

    def __init__(
        self,
        model: nn.Module,
        evaluate: Callable[[Shifts, ConstantsMode], float],
        loss: float,
        gradients: dict[str, Tensor],
        parts: dict[str, int],
        *,
        may_round: bool,
    ) -> None:
        self._model = model
        self._evaluate = evaluate
        self._gradients = gradients
        self._parts = parts
        self._scales = (_COARSE, 1) if any(gather(may_round)) else (1, _COARSE)
        self._constants = ConstantsMode(set(map(model.get_parameter, gradients)))
        self._loss = self._loss_with({})
        if any(gather(abs(self._loss - loss) > 1e-12 * abs(loss))):
            problem = "the loss changes when the step is repeated"
            raise without_slopes(problem, "keep its state in buffers, which are restored")
        norms = _merge({name: x.norm().item() for name, x in gradients.items()})
        largest = max(norms.values()) or 1.0
        self._change = _STEP * max(largest, *gather(abs(loss)))
        # Each tensor changes the loss by about as much, so that none hides behind another.
        self._lengths = {
            name: self._change / (max(norm, largest / 100) if norm else largest / 1000)
            for name, norm in norms.items()
        }

    def release_foreign_constants(self) -> bool:
        """Shift one rank at a time, and return whether another rank's loss may change with it.

        One process cannot tell which constants would come from other ranks, so it holds no constant
        that depends on the parameters.
        """
        is_coupled = False
        for source in range(dist.get_world_size()):
            is_source = source == dist.get_rank()
            watches = not is_source or dist.get_world_size() == 1
            shifts = self._draw_shifts(list(self._lengths) if is_source else [], 0, self._scales[0])
            loss = self._loss_with(shifts, releases=watches)
            is_coupled |= watches and loss != self._loss
            is_coupled |= is_source and loss == self._loss  # A step function hides the answer.
        return any(gather(is_coupled))

    def find_wrong_slopes(self) -> dict[str, Slopes]:
        """Return the slopes of a few parameters whose gradients are wrong, if there are any."""
        names = list(self._lengths)
        for scale in self._scales:
            claimed, measured = self._measure(names, scale)
            error = self._distance(claimed, measured)
            if error <= _TOLERANCE:
                return {}
            _, opposite = self._measure(names, -3 * scale)
            is_smooth = self._distance(opposite, measured) < error / 10
            if is_smooth and (wrong := dict(islice(self._bisect(names, scale), _MOST_NAMES))):
                return wrong
        raise without_slopes("the loss is not smooth here", "avoid ties, as of equal rows")

    def _bisect(self, names: list[str], scale: float) -> Iterator[tuple[str, Slopes]]:
        middle = len(names) // 2
        for half in filter(None, (names[:middle], names[middle:])):
            slopes = self._measure(half, scale)
            if self._distance(*slopes) > _TOLERANCE / 4:  # Several tensors may share the error.
                yield from self._bisect(half, scale) if len(half) > 1 else [(half[0], slopes)]

    def _distance(self, slopes: Tensor, others: Tensor) -> float:
        # The median ignores a direction that crosses a kink.
        return float((slopes - others).abs().median() / self._change)

    def _measure(self, names: list[str], scale: float) -> Slopes:
        claimed, measured = torch.zeros(2, _DIRECTIONS)
        for direction in range(_DIRECTIONS):
            shifts = self._draw_shifts(names, direction, scale)
            claims = {
                (name, self._parts.get(name)): self._gradients[name].flatten().vdot(x.flatten())
                for name, x in shifts.items()
            }
            claimed[direction] = sum(_merge(claims).values()).real
            changes = gather(self._loss_with(shifts) - self._loss)
            measured[direction] = sum(changes) / len(changes)
        return claimed / scale, measured / scale

    def _loss_with(self, shifts: Shifts, *, releases: bool = False) -> float:
        self._constants.begin_pass(releases=releases)
        disturbed = patch.object(Request, "__init__", _create_disturbed_request)
        with disturbed if releases else nullcontext():
            return self._evaluate(shifts, self._constants)

    def _draw_shifts(self, names: list[str], direction: int, scale: float) -> Shifts:
        shifts = {}
        for index, (name, length) in enumerate(self._lengths.items()):
            if name in names and name in self._gradients:
                part = self._parts.get(name, 0)
                torch.default_generator.manual_seed(hash((direction, index, part)))
                shift = torch.empty_like(self._gradients[name]).uniform_(-2, 2)
                owner = self._model.get_submodule(name.rpartition(".")[0])
                if isinstance(owner, nn.Embedding) and owner.padding_idx is not None:
                    shift[owner.padding_idx] = 0  # torch drops the gradient of this row.
                shifts[name] = shift.mul_(scale * length)
        return shifts


def gather(value: object) -> list[Any]:
    """Return the value of each rank."""
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


@torch.no_grad()
def _disturb(x: Any) -> Any:
    if isinstance(x, list | tuple):
        return list(map(_disturb, x))
    if type(x) is not Tensor or not x.is_floating_point():
        return x
    return x + _STEP * x.frac().nan_to_num()  # Whole numbers may be labels or sizes.


def _merge(own: dict[Any, Any]) -> dict[Any, Any]:
    return {key: value for other in gather(own) for key, value in other.items()}
