"""What a converted model knows about its ranks, and the checks that precede each call."""

from __future__ import annotations

import warnings
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Literal, get_args

import numpy as np
import torch
from torch import Tensor, nn

from ...engine.plan import find_group
from ...errors import ArgumentError
from ...topology.group import Group
from ...utils.compiler import disable_compile
from ...utils.reporting import rank_error
from ...utils.torch_internals import disable_subclass_functions
from ..data import (
    check_fsdp_mesh,
    check_same_sample,
    different_weights,
    is_replicated,
    sample_weights,
    share_random_state,
)
from ..sharded import ShardedTensor
from ..sharded.layout import Layout, Split
from ..sharded.local import relayout
from .trl_head import intercept_trl_head

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ...engine.plan import Axis
    from ...exchange import Exchange

Method = Literal["auto", "ring", "ulysses"]

_SAMPLE_SIZE = 4096  # Ranks compare this many elements of each floating-point tensor.


class Context:
    """The ranks that share the sequences of a model, and the checks that precede each call.

    Attributes:
        layers: The ``LayerForward`` of each layer of a transformers model.
        sublayers: Those of the modules directly inside these layers.
        probed_structure: The classes of the modules when the layers were last tested.
        outputs: The outputs from inside the layers that the latest call has asked for.
    """

    def __init__(
        self, model: Any, exchange: Exchange, axis: Axis | tuple[Axis, Axis], method: Method
    ) -> None:
        self.model, self.exchange, self.axis, self.method = model, exchange, axis, method
        self.axes = tuple(axis) if isinstance(axis, tuple | list) else (axis,)
        if method not in get_args(Method):
            raise ArgumentError(
                f"context_parallel: method must be 'auto', 'ring' or 'ulysses', got {method!r}"
            )
        if len(self.axes) != 1 and (len(self.axes) != 2 or method != "auto"):
            raise ArgumentError(
                f"context_parallel: expected one axis, or two with method='auto', got {axis!r} with"
                f" {method=}; pass axis=(ring_axis, ulysses_axis) to combine both methods"
            )
        self.is_paused = self.was_called = False
        self.probed_structure: list[str] = []
        self.layers: list[Any] = []
        self.sublayers: list[Any] = []
        self.outputs: set[str] = set()
        self._arguments: list[Any] = []

    @property
    def text_model(self) -> Any:
        """The part of a transformers model that contains the layers which process the tokens."""
        backbone = self.model.base_model
        inner = backbone.get_decoder()
        return inner if hasattr(inner, "main_input_name") else backbone

    @property
    def is_decoder(self) -> bool:
        """Whether a transformers model can keep a cache."""
        is_causal = (getattr(m, "is_causal", None) for m in self.model.modules())
        return bool(self.model.can_generate() or any(is_causal))

    def unsharded(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function in which the model does not communicate, such as ``generate``."""
        previous, self.is_paused = self.is_paused, True
        try:
            return function(*args, **kwargs)
        finally:
            self.is_paused = previous

    @property
    def ring_group(self) -> Group:
        """The ranks along the first axis."""
        axis = self._axis_indices()[0]
        return find_group(self.exchange.topology, self.exchange.rank, axis, "context_parallel")

    @property
    def group(self) -> Group:
        """The ranks that share a sequence with this one."""
        return self.ring_group.along(self._axis_indices())

    def _axis_indices(self) -> list[int]:
        topology = self.exchange.topology
        indices = [topology.axis_index(axis, "context_parallel") for axis in self.axes]
        if len(set(indices)) < len(indices):
            raise rank_error(
                self.exchange,
                "context_parallel",
                f"axis={self.axis} names one axis twice",
                "pass two different axes",
            )
        return indices

    def split(self, seq_len: int) -> Split | None:
        """Return the owners of the tokens, or None if they are too few to give each rank one."""
        split = _split_tokens(self.group, self.ring_group, seq_len)
        return split if len(split.counts) > 1 and 0 not in split.counts else None

    def layout(self, seq_len: int, dim: int) -> Layout:
        """Return the layout of a tensor that has the tokens in a negative dimension."""
        split = self.split(seq_len)
        return Layout(self.exchange, {} if split is None else {dim: split})

    def shard(self, x: Tensor, dim: int = 1) -> Tensor:
        """Shard the dimension of a tensor that holds the tokens."""
        layout = self.layout(x.size(dim), range(-x.dim(), 0)[dim])
        if isinstance(x, ShardedTensor) or not layout.splits:
            return x
        with disable_subclass_functions():
            return relayout(x, layout).clone()

    def shard_output_of(self, embedding: nn.Module) -> None:
        """Make the part of the model that follows ``embedding`` run on sharded tensors."""
        embedding.register_forward_pre_hook(self._before_embedding, with_kwargs=True)
        embedding.register_forward_hook(self._after_embedding)
        self.model.register_forward_pre_hook(self._before_model, with_kwargs=True)
        self.model.register_forward_hook(self._warn_if_unused)

    @disable_compile
    def _before_model(self, _module: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        # Masks and labels are compared together with the tokens, in one synchronization.
        self._arguments = [] if self.is_paused else [*args, *kwargs.values()]

    @disable_compile
    def _warn_if_unused(self, *_: object) -> None:
        if not self.was_called and not self.is_paused:
            warnings.warn(
                "context_parallel: the model did not call its embedding, so every rank computed the"
                " full sequence; pass a module that it does call as embedding=",
                stacklevel=2,
            )

    @disable_compile
    def _before_embedding(self, module: nn.Module, args: Any, kwargs: dict[str, Any]) -> Any:
        if self.is_paused:
            return None
        arguments, self._arguments = [*args, *kwargs.values(), *self._arguments], []
        self.begin_call([x for x in arguments if isinstance(x, Tensor)])
        if isinstance(module, nn.Embedding) and args and args[0].dim() == 2:
            args = (self.shard(args[0]), *args[1:])  # Then not even the output has the full size.
        return args, kwargs

    @disable_compile
    def _after_embedding(self, module: nn.Module, _args: object, output: object) -> object:
        if self.is_paused:
            return output
        if not isinstance(output, Tensor) or output.dim() < 3:
            given = tuple(output.shape) if isinstance(output, Tensor) else type(output).__name__
            raise rank_error(
                self.exchange,
                "context_parallel",
                f"expected {type(module).__name__} to return a tensor of shape (batch_size,"
                f" seq_len, features), got {given}",
                "pass a module that does as embedding=",
            )
        # A convolution returns its features first, and then the positions that become tokens.
        return self.shard(output, 2 if isinstance(module, nn.Conv1d | nn.Conv2d | nn.Conv3d) else 1)

    def begin_call(self, batch: Sequence[Tensor]) -> None:
        """Check that the ranks agree on batch and weights, and share their random state."""
        exchange = self.exchange
        axes = self.axis
        intercept_trl_head()  # TRL may have been imported since the conversion.
        if not self.was_called:
            check_fsdp_mesh(self.model, exchange, self._axis_indices(), "context_parallel")
            self.was_called = True
        parts = [_fingerprint(x) for x in (*batch, sample_weights(self.model))]
        # One concatenated copy costs only one synchronization.
        flat = torch.cat([x.flatten().to(parts[0].device) for x in parts]).cpu()
        copies = flat.split([x.numel() for x in parts])
        *values, weights = (x.view(like.shape) for x, like in zip(copies, parts, strict=True))
        if not is_replicated([*values, weights], exchange, axes, "context_parallel"):
            check_same_sample(values, exchange, axes, "context_parallel")
            raise different_weights(exchange, "context_parallel")
        share_random_state(exchange, axes, exchange.device)


@lru_cache(maxsize=1024)
def _split_tokens(group: Group, ring_group: Group, seq_len: int) -> Split:
    """Deal the tokens around the ring in zigzag order, and divide each run along the other axis."""
    ring = Split.even(ring_group, seq_len, zigzag=True)
    if group == ring_group:
        return ring
    pieces = len(group.ranks) // len(ring_group.ranks)
    lengths = np.diff(ring.lengths[:, None] * np.arange(pieces + 1) // pieces)
    coordinates = np.broadcast_arrays(ring.owners[:, None], np.arange(pieces))
    ordered = coordinates if ring_group.axes[0] == group.axes[0] else coordinates[::-1]
    return Split(group, np.ravel_multi_index(ordered, group.shape).ravel(), lengths.ravel())


def _fingerprint(x: Tensor) -> Tensor:
    """Return integers that are equal on the ranks that hold the same tensor."""
    if isinstance(x, ShardedTensor):
        return torch.empty(0, dtype=torch.int64, device=x.device)
    if x.is_floating_point():
        # An odd step does not keep hitting the same column.
        x = x.detach().flatten()[:: x.numel() // _SAMPLE_SIZE | 1].float()
        return x.contiguous().view(torch.int32).long()
    return x.long()
