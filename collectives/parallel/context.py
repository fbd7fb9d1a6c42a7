"""Implements context parallelism, which shards a model's sequences across ranks."""

from __future__ import annotations

import warnings
from typing import TYPE_CHECKING, Any, TypeVar, get_args

from torch import Tensor, nn

from ..errors import ArgumentError
from ._core import disable_compile, rank_error
from .axes import as_axes
from .consistency import comparable_inputs
from .conversion import Attachment, find_conversions
from .huggingface.fused_loss import check_fusable, fuse_loss
from .huggingface.model import convert_model
from .huggingface.recognize import find_embedding, unwrap_peft
from .huggingface.state import Method, TextConversion
from .huggingface.trl_head import intercept_trl_head
from .overrides import Override
from .sequence import SequenceConversion

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .. import Exchange
    from .axes import Axis

M = TypeVar("M", bound=nn.Module)

# The largest shard of a grid of patches may be this much larger than along the best dimension.
_TOLERATED_IMBALANCE = 1.1


def context_parallel(
    model: M,
    exchange: Exchange,
    *,
    axis: Axis | tuple[Axis, Axis] = None,
    method: Method = "auto",
    embedding: nn.Module | None = None,
    fused_loss: bool = False,
) -> M:
    """Make a transformer shard each sequence across ranks, in place.

    All ranks along ``axis`` call the model with the same full batch (see
    :func:`distributed_sampler`), and each computes one shard of the tokens.
    Outputs with one row per token, such as ``logits`` and ``hidden_states``, are
    :class:`ShardedTensor` objects with the full shape. Whatever the ranks compute from them,
    including the model's own ``loss``, is what one process computes from the same batch. So are
    the parameters' gradients, once DDP or FSDP2 has averaged them over all ranks.

    ``generate`` is not sharded. Parameters, ``state_dict`` keys and the configuration do not
    change. Each call gives the ranks the same random state, and synchronizes the device with the
    host before the first layer. The first call of a transformers model also tests its layers on a
    few tokens, to find out how each can be sharded.

    Without a process group, the model runs unsharded. A deep copy or a pickle of the model is
    converted too. One of a submodule, such as a layer or the backbone, holds only that submodule
    and runs unsharded.

    Args:
        model: A decoder, encoder or vision-language model of transformers with any head, a PEFT
            model that wraps one, or any other module if ``embedding`` is given.
        exchange: An Exchange over the ranks that train the model. It is first used in forward.
        axis: The mesh axis along which sequences are sharded. It may be omitted if the topology
            has only one axis. With a pair of axes, keys and values travel around a ring along the
            first, and the heads are divided along the second.
        method: How a text model of transformers computes attention. "ring" passes keys and values
            around the ranks. "ulysses" gives each rank all tokens of some heads, and runs the
            model's own attention function. "auto" uses the ring wherever it can reproduce that
            function: for SDPA without dropout, under a mask of padding, documents or a window.
        embedding: The submodule that embeds the tokens as ``(batch_size, seq_len, features)``. Its
            output is sharded, and the rest of the model runs on sharded tensors. Attention stays
            sharded if it uses ``scaled_dot_product_attention``.
        fused_loss: Whether a call with ``labels`` computes the loss in chunks of tokens, if that
            requires grad or the model is in training mode. The loss and its gradients are the same.
            Its ``logits`` then have a shape but no values, and using them raises an error. A
            model that needs the logits for more than a cross-entropy is refused in forward.

    Returns:
        ``model``.

    Raises:
        ArgumentError: The arguments do not fit the model. In forward, ``method="ring"`` cannot
            reproduce the model's attention.
        ExchangeMismatch: In forward, the ranks along ``axis`` hold different batches or weights.

    Example:
        >>> from transformers import LlamaConfig, LlamaForCausalLM
        >>> from collectives.parallel import to_local
        >>> config = LlamaConfig(vocab_size=16, hidden_size=64, num_hidden_layers=1)
        >>> def program(adapter):
        ...     torch.manual_seed(0)
        ...     model = context_parallel(LlamaForCausalLM(config), Exchange(Ring, adapter))
        ...     with torch.no_grad():
        ...         logits = model(input_ids=torch.arange(12)[None]).logits
        ...     return logits.size(1), to_local(logits).size(1)
        >>> simulate(2, program)  # Each rank stores 6 of the 12 tokens.
        [(12, 6), (12, 6)]
    """
    base = unwrap_peft(model)
    axes = as_axes(axis)
    # A refused model must stay as it was, so all arguments are checked first.
    _check_not_converted(base)
    _check_method(method, axes)
    if fused_loss:
        check_fusable(base)
    if embedding is None:
        embedding = find_embedding(base)
    if embedding is not None:
        _check_embedding(model, embedding, method, axes)

    conversion: SequenceConversion
    if embedding is None:
        conversion = TextConversion(base, exchange, axes, method)
    else:
        conversion = SequenceConversion(base, exchange, axes)
    if fused_loss:
        fuse_loss(conversion)
    if isinstance(conversion, TextConversion):
        convert_model(conversion)
    else:
        assert embedding is not None
        _EmbeddingHooks(conversion).register(embedding)
    if hasattr(base, "generate"):
        conversion.add_override(_UnshardedMethod(conversion, "generate"))
    conversion.attach()
    return model


def _check_not_converted(model: nn.Module) -> None:
    for conversion in find_conversions(model):
        if isinstance(conversion, SequenceConversion) and conversion.model is model:
            raise ArgumentError(
                "context_parallel: the model is already converted; convert it once, or call"
                " remove_parallelism(model) first"
            )


def _check_method(method: Method, axes: Sequence[Axis]) -> None:
    if method not in get_args(Method):
        raise ArgumentError(
            f"context_parallel: method must be 'auto', 'ring' or 'ulysses', got {method!r}"
        )
    combines_methods = len(axes) == 2 and method == "auto"
    if len(axes) != 1 and not combines_methods:
        raise ArgumentError(
            f"context_parallel: expected one axis, or two with method='auto', got {axes!r} with"
            f" {method=}; pass axis=(ring_axis, ulysses_axis) to combine both methods"
        )


def _check_embedding(
    model: nn.Module, embedding: nn.Module, method: Method, axes: Sequence[Axis]
) -> None:
    if embedding not in model.modules():
        raise ArgumentError(
            f"context_parallel: expected a submodule of the model as embedding, got"
            f" {embedding!r:.80}; pass the module itself, as in embedding=model.wte"
        )
    if method != "auto" or len(axes) > 1:
        raise ArgumentError(
            "context_parallel: only the text models of transformers support method= and two axes;"
            " omit them, and use local_map to divide the heads of your own attention"
        )


class _UnshardedMethod(Override):
    """Replaces a method in which every rank computes by itself, such as ``generate``."""

    def __init__(self, conversion: SequenceConversion, name: str) -> None:
        super().__init__(conversion.model, name)
        self.conversion = conversion

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.conversion.unsharded(self.original, *args, **kwargs)


class _EmbeddingHooks(Attachment):
    """Makes the part of any model that follows its embedding run on sharded tensors."""

    conversion: SequenceConversion

    def __init__(self, conversion: SequenceConversion) -> None:
        conversion.add_attachment(self)
        self.model_arguments: list[object] = []

    def register(self, embedding: nn.Module) -> None:
        model = self.conversion.model
        add_hook = self.conversion.add_hook
        add_hook(model.register_forward_pre_hook(self.before_model, with_kwargs=True))
        add_hook(embedding.register_forward_pre_hook(self.before_embedding, with_kwargs=True))
        add_hook(embedding.register_forward_hook(self.after_embedding))
        add_hook(model.register_forward_hook(self.after_model))

    @disable_compile
    def before_model(self, _: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Keep masks and labels, to compare them along with the tokens in one synchronization."""
        self.model_arguments = []
        if self.conversion.is_active():
            self.model_arguments = [*args, *kwargs.values()]

    @disable_compile
    def before_embedding(
        self, embedding: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        if not self.conversion.is_active():
            return args, kwargs
        arguments = [*args, *kwargs.values(), *self.model_arguments]
        self.model_arguments = []
        intercept_trl_head()  # TRL may have been imported since the conversion.
        self.conversion.begin_call(comparable_inputs(arguments, self.conversion.exchange.device))

        takes_tokens = isinstance(embedding, nn.Embedding) and args and args[0].dim() == 2
        if not takes_tokens:
            return args, kwargs
        # If the tokens are sharded, not even the embedding's output has the full size.
        tokens, *others = args
        return (self.conversion.shard(tokens), *others), kwargs

    @disable_compile
    def after_embedding(self, embedding: nn.Module, _args: object, output: object) -> object:
        if not self.conversion.is_active():
            return output
        if not isinstance(output, Tensor) or output.dim() < 3:
            given = tuple(output.shape) if isinstance(output, Tensor) else type(output).__name__
            raise rank_error(
                self.conversion.exchange,
                "context_parallel",
                f"expected {type(embedding).__name__} to return a tensor of shape (batch_size,"
                f" seq_len, features), got {given}",
                "pass a module that does as embedding=",
            )
        if isinstance(embedding, nn.Conv1d | nn.Conv2d | nn.Conv3d):
            # Its features come first, and are followed by the positions that become tokens.
            return self.conversion.shard(output, dim=self._choose_position_dim(output))
        return self.conversion.shard(output, dim=1)

    def _choose_position_dim(self, patches: Tensor) -> int:
        """Return the first dimension of a grid of patches that the ranks can divide about evenly.

        Take 5 frames of 32 x 52 patches on 4 ranks. One rank would get 2 of the frames, or 40% of
        the tokens, so the height is sharded. Earlier dimensions give longer runs of tokens.
        """
        largest_shares = {}
        for dim in range(2, patches.dim()):
            split = self.conversion.split(patches.size(dim))
            largest_shares[dim] = 1.0 if split is None else max(split.counts) / split.size
        limit = _TOLERATED_IMBALANCE * min(largest_shares.values())
        return next(dim for dim, share in largest_shares.items() if share <= limit)

    @disable_compile
    def after_model(self, *_: object) -> None:
        if self.conversion.is_active() and not self.conversion.was_called:
            warnings.warn(
                "context_parallel: the model did not call its embedding, so every rank computed the"
                " full sequence; pass a module that it does call as embedding=",
                stacklevel=2,
            )
