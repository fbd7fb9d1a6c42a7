"""Uses finite differences to find gradients that are dropped between ranks.

Comparing against a single process can't reveal this bug if the gather also drops its gradient
there. Plain finite differences can, but they would also flag every ``detach()`` within a rank. So
while we shift the parameters, we *freeze* the *detached* values (values that enter the autograd
graph without requiring grad) at what they were in the first pass, unless they depend on another
rank's parameters::

    probe(features.detach())                frozen: the numerical gradient agrees with autograd
    queries @ all_gather(keys.detach()).T   not frozen: the dropped gradient shows up as a mismatch

A rank may also send its samples to another rank and get them back (e.g. in a mixture of experts).
The returned values must not be frozen either, even if they don't depend on the other rank's
parameters. To detect them, a rank slightly perturbs everything it sends during the passes that
decide what to unfreeze. Any value that made the round trip then differs from the first pass.

The first pass records the detached values. Next, one pass per rank finds the values that depend on
that rank. Finally, three passes shift all parameters together. If the numerical gradient disagrees
with autograd, we bisect to find some of the parameters responsible.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import count, islice
from typing import Any, override
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch import distributed as dist

from .._engine.request import Request
from .._utils.torch_internals import TorchDispatchMode, pytree
from ._exact import InconclusiveError, is_in_place

_STEP = 1e-10  # Small enough to avoid crossing a ReLU's kink, but large enough for float64.
# Multiply _STEP by this when rounding error would swamp it, either because the model uses float32
# data or because the loss computes distances that are close to 0.
_COARSE = 1e5
_DIRECTIONS = 3  # With fewer, random errors would often look like a constant factor.
_TOLERANCE = 0.005
_MAX_NAMES = 3
# The torch.distributed operators that send their first or second argument, respectively.
_SENDS_FIRST = re.compile("c10d::send|_c10d_functional::all_(to_all|gather)")
_SENDS_SECOND = re.compile("c10d::_?(alltoall|allgather)")

type Shifts = dict[str, Tensor]
type Derivatives = tuple[Tensor, Tensor]  # Analytical and numerical, along random directions.


def finite_differences_error(problem: str, hint: str) -> InconclusiveError:
    """Return the error to raise when a step can't be checked with finite differences."""
    return InconclusiveError(
        f"{problem}, so finite differences cannot verify that gathers propagate gradients. {hint}"
        " To skip this part of the check instead, pass stops_gradients=True."
    )


class FreezeDetachedMode(TorchDispatchMode):
    """Freezes a step's detached values at their values from the first pass.

    A detached value is one that enters the autograd graph without requiring grad. We identify
    these values by the order in which the step uses them.
    """

    def __init__(self, trainable: set[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._trainable = trainable
        self._values: dict[object, Tensor] = {}
        self._unfrozen: set[object] = set()

    def begin_pass(self, *, unfreezes: bool) -> None:
        """Start another run of the training step.

        If ``unfreezes`` is true, any detached value that differs from its value in the first pass
        is unfrozen, both for this pass and for all later ones.
        """
        self._unfreezes = unfreezes
        self._numbers = count()

    @override
    def __torch_dispatch__(self, op: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        tensors = [x for x in pytree.tree_leaves(args) if isinstance(x, Tensor)]
        for x in tensors:
            if isinstance(x, nn.Parameter) and x not in self._trainable:
                # Reset non-trainable parameters to their values from the first pass. Otherwise, an
                # EMA teacher would pick up the shifts that we apply to the student's weights.
                x.data.copy_(self._freeze(x.data, may_unfreeze=False))
        if self._unfreezes and _SENDS_FIRST.match(op.name()):
            args = (_perturb(args[0]), *args[1:])
        if self._unfreezes and _SENDS_SECOND.match(op.name()):
            args = (args[0], _perturb(args[1]), *args[2:])
        is_recorded = torch.is_grad_enabled() and any(x.requires_grad for x in tensors)
        # Don't freeze the inputs to backward operators. Statistics saved in forward (e.g. a norm
        # layer's mean) look detached, but the double backward formula does account for them.
        if is_recorded and op.namespace == "aten" and "backward" not in op.name():
            first = int(is_in_place(op))
            args = args[:first] + pytree.tree_map_only((Tensor, float), self._input, args[first:])
        return op(*args, **kwargs)

    def _input(self, x: Tensor | float) -> Tensor | float:
        if isinstance(x, float):  # The float may have come from a tensor's item().
            return self._freeze(torch.tensor(x)).item()
        return x if x.requires_grad or x.layout != torch.strided else self._freeze(x)

    def _freeze(self, x: Tensor, *, may_unfreeze: bool = True) -> Tensor:
        key = (next(self._numbers), x.shape)
        if key not in self._values:
            self._values[key] = x.clone()
        if torch.equal(x, self._values[key]):
            return x
        if self._unfreezes and may_unfreeze:
            self._unfrozen.add(key)
        return x if key in self._unfrozen else self._values[key].clone()


_create_request = Request.__init__


def _create_perturbed_request(request: Request, call: Any, tensors: Any, *others: Any) -> None:
    """Perturb the tensors that an exchange sends, since the dispatch mode doesn't see them."""
    _create_request(request, call, _perturb(tensors), *others)


class FiniteDifferences:
    """Compares a step's gradients with numerical gradients of the mean loss across ranks.

    Args:
        model: This rank's model.
        evaluate: Reruns the step with shifted parameters under the given dispatch mode, and returns
            the loss.
        loss: This rank's loss from the original step.
        gradients: The gradients to check.
        shards: The shard index of each rank-local parameter. Replicas get identical shifts.
        may_round: Whether a small shift might be lost to rounding during the step.
    """

    def __init__(
        self,
        model: nn.Module,
        evaluate: Callable[[Shifts, FreezeDetachedMode], float],
        loss: float,
        gradients: dict[str, Tensor],
        shards: dict[str, int],
        *,
        may_round: bool,
    ) -> None:
        self._model = model
        self._evaluate = evaluate
        self._gradients = gradients
        self._shards = shards
        self._scales = (_COARSE, 1) if any(gather(may_round)) else (1, _COARSE)
        self._freeze_mode = FreezeDetachedMode(set(map(model.get_parameter, gradients)))
        self._loss = self._loss_with({})
        if any(gather(abs(self._loss - loss) > 1e-12 * abs(loss))):
            problem = "the loss changes when the step is repeated"
            raise finite_differences_error(
                problem,
                "Keep any state in plain attributes that the model creates in __init__. gradcheck"
                " restores the tensors and numbers in them before each pass.",
            )
        norms = _merge({name: x.norm().item() for name, x in gradients.items()})
        largest = max(norms.values()) or 1.0
        self._change = _STEP * max(largest, *gather(abs(loss)))
        # Scale the shifts so that each tensor changes the loss by about the same amount. Otherwise,
        # one tensor could mask an error in another.
        self._lengths = {
            name: self._change / (max(norm, largest / 100) if norm else largest / 1000)
            for name, norm in norms.items()
        }

    def unfreeze_cross_rank_values(self) -> bool:
        """Shift one rank's parameters at a time to unfreeze the values that depend on other ranks.

        Returns whether one rank's parameters might affect another rank's loss. A single process
        can't tell which detached values would come from other ranks, so it unfreezes every value
        that depends on the parameters.
        """
        is_coupled = False
        for source in range(dist.get_world_size()):
            is_source = source == dist.get_rank()
            watches = not is_source or dist.get_world_size() == 1
            shifts = self._sample_shifts(
                list(self._lengths) if is_source else [], 0, self._scales[0]
            )
            loss = self._loss_with(shifts, unfreezes=watches)
            is_coupled |= watches and loss != self._loss
            # If shifting this rank's parameters didn't even change its own loss, the loss may be
            # piecewise constant. In that case, assume that the ranks affect each other's losses.
            is_coupled |= is_source and loss == self._loss
        return any(gather(is_coupled))

    def find_wrong_derivatives(self) -> dict[str, Derivatives]:
        """Return the directional derivatives of a few parameters with wrong gradients, if any."""
        names = list(self._lengths)
        for scale in self._scales:
            analytical, numerical = self._measure(names, scale)
            error = self._distance(analytical, numerical)
            if error <= _TOLERANCE:
                return {}
            _, opposite = self._measure(names, -3 * scale)
            is_smooth = self._distance(opposite, numerical) < error / 10
            if is_smooth and (wrong := dict(islice(self._bisect(names, scale), _MAX_NAMES))):
                return wrong
        raise finite_differences_error(
            "the loss is not smooth at this point", "Avoid ties, e.g. from identical samples."
        )

    def _bisect(self, names: list[str], scale: float) -> Iterator[tuple[str, Derivatives]]:
        middle = len(names) // 2
        for half in filter(None, (names[:middle], names[middle:])):
            derivatives = self._measure(half, scale)
            if (
                self._distance(*derivatives) > _TOLERANCE / 4
            ):  # The error may be spread across multiple tensors.
                yield from self._bisect(half, scale) if len(half) > 1 else [(half[0], derivatives)]

    def _distance(self, derivatives: Tensor, others: Tensor) -> float:
        # Use the median, so that one direction that crosses a kink doesn't affect the result.
        return float((derivatives - others).abs().median() / self._change)

    def _measure(self, names: list[str], scale: float) -> Derivatives:
        analytical, numerical = torch.zeros(2, _DIRECTIONS)
        for direction in range(_DIRECTIONS):
            shifts = self._sample_shifts(names, direction, scale)
            products = {
                (name, self._shards.get(name)): self._gradients[name].flatten().vdot(x.flatten())
                for name, x in shifts.items()
            }
            analytical[direction] = sum(_merge(products).values()).real
            changes = gather(self._loss_with(shifts) - self._loss)
            numerical[direction] = sum(changes) / len(changes)
        return analytical / scale, numerical / scale

    def _loss_with(self, shifts: Shifts, *, unfreezes: bool = False) -> float:
        self._freeze_mode.begin_pass(unfreezes=unfreezes)
        perturbed = patch.object(Request, "__init__", _create_perturbed_request)
        with perturbed if unfreezes else nullcontext():
            return self._evaluate(shifts, self._freeze_mode)

    def _sample_shifts(self, names: list[str], direction: int, scale: float) -> Shifts:
        shifts = {}
        for index, (name, length) in enumerate(self._lengths.items()):
            if name in names and name in self._gradients:
                shard = self._shards.get(name, 0)
                torch.default_generator.manual_seed(hash((direction, index, shard)))
                shift = torch.empty_like(self._gradients[name]).uniform_(-2, 2)
                owner = self._model.get_submodule(name.rpartition(".")[0])
                if isinstance(owner, nn.Embedding) and owner.padding_idx is not None:
                    shift[owner.padding_idx] = 0  # PyTorch doesn't compute a gradient for this row.
                shifts[name] = shift.mul_(scale * length)
        return shifts


def gather(value: object) -> list[Any]:
    """Gather a value from every rank."""
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


@torch.no_grad()
def _perturb(x: Any) -> Any:
    if isinstance(x, list | tuple):
        return list(map(_perturb, x))
    if type(x) is not Tensor or not x.is_floating_point():
        return x
    # Whole numbers stay unchanged, since they may be labels or sizes.
    return x + _STEP * x.frac().nan_to_num()


def _merge(local: dict[Any, Any]) -> dict[Any, Any]:
    return {key: value for other in gather(local) for key, value in other.items()}
