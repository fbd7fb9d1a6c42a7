"""Records operations on logits, so that a cross-entropy can replay them chunk by chunk.

Take a model that caps its logits::

    logits = head(hidden)                  # per_token=(hidden,), shared=(weight,)
    logits = torch.tanh(logits / 30) * 30  # compute becomes tanh(linear(...) / 30) * 30
    logits = logits[:, :-1].flatten(0, 1)  # per_token=(hidden[:, :-1].flatten(0, 1),)
    loss = F.cross_entropy(logits, labels)

An operation on the values extends the function that computes them. An operation that selects or
rearranges tokens is applied to the hidden states at once. Only the last line computes logits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from types import MethodWrapperType
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor, nn

from .. import torch_internals as internals
from .._core import disable_compile, pytree, rank_error, upcast
from ..sharded import full_tensor, local_map

if TYPE_CHECKING:
    from ... import Exchange
    from ...errors import CollectivesError
    from ..sharded.dispatch import Function

# Takes what it needs from a chunk of the per-token tensors and from the shared ones, in order.
_Compute = Callable[[Iterator[Tensor], Iterator[Tensor]], Any]
# Maps a chunk of the per-token tensors, and the shared ones, to one value per token.
_ChunkFunction = Callable[[Sequence[Tensor], Sequence[Tensor]], Tensor]

# The functions that deferred logits support, besides properties, indexing and cross_entropy.
_CASTS = {Tensor.to, Tensor.float, Tensor.double, Tensor.clone, torch.clone}
_ARITHMETIC = {
    *(Tensor.add, torch.add),
    *(Tensor.sub, torch.sub, Tensor.__rsub__),
    *(Tensor.mul, torch.mul),
    *(Tensor.div, torch.div),
    *(Tensor.neg, torch.neg),
    *(Tensor.tanh, torch.tanh),
    *(Tensor.sigmoid, torch.sigmoid),
    *(Tensor.clamp, torch.clamp),
}
_RESHAPES = {
    *(Tensor.view, Tensor.contiguous),
    *(Tensor.reshape, torch.reshape),
    *(Tensor.flatten, torch.flatten),
}
_METADATA = {
    *(Tensor.__len__, Tensor.size, Tensor.dim),
    *(Tensor.numel, torch.numel),
    *(Tensor.is_floating_point, torch.is_floating_point),
    *(Tensor.is_complex, torch.is_complex),
}


def cannot_fuse(where: Exchange, problem: str) -> CollectivesError:
    """Return the error for a model or a loss that needs the full logits."""
    problem = f"cannot fuse the loss, because {problem}"
    return rank_error(where, "context_parallel", problem, "pass fused_loss=False")


def defer_linear(hidden: Tensor, parameters: Sequence[Tensor], where: Exchange) -> DeferredLogits:
    """Record ``F.linear(hidden, *parameters)``, where the parameters are a weight and any bias."""
    linear = _with_current_autocast(F.linear, hidden.device)
    parameter_count = len(parameters)

    def compute(per_token: Iterator[Tensor], shared: Iterator[Tensor]) -> Any:
        own_parameters = [next(shared) for _ in range(parameter_count)]
        return linear(next(per_token), *own_parameters)

    no_tokens = torch.empty(0, hidden.size(-1), dtype=hidden.dtype, device=hidden.device)
    recipe = _Recipe(
        where=where,
        compute=compute,
        per_token=(hidden,),
        shared=tuple(parameters),
        empty=linear(no_tokens, *parameters).detach(),
    )
    return DeferredLogits(recipe)


def _with_current_autocast(function: Function, device: torch.device) -> Function:
    """Make a function run under the present autocast settings, whenever it is called."""
    autocast = torch.autocast(
        device.type,
        dtype=torch.get_autocast_dtype(device.type),
        enabled=torch.is_autocast_enabled(device.type),
        cache_enabled=False,
    )
    wrapped: Function = autocast(function)
    return wrapped


@dataclass
class _Recipe:
    """Describes how to compute logits.

    Attributes:
        where: The rank, for errors.
        compute: Computes a chunk of logits from a chunk of ``per_token``, and from ``shared``.
        per_token: Hidden states. All but their last dimension are those of the logits.
        shared: The tensors that all tokens use, such as the weight of the head.
        empty: The logits of no tokens, which show their width, dtype and device.
        is_linear: Whether ``compute`` is nothing but ``F.linear``.
        hooks: What FSDP wants to be called before the backward pass of the head.
    """

    where: Exchange
    compute: _Compute
    per_token: tuple[Tensor, ...]
    shared: tuple[Tensor, ...]
    empty: Tensor
    is_linear: bool = True
    hooks: tuple[Function, ...] = ()


class DeferredLogits(Tensor):
    """Logits that have a shape and a dtype, and a recipe instead of values."""

    recipe: _Recipe

    @staticmethod
    def __new__(cls, recipe: _Recipe) -> DeferredLogits:
        """Create a tensor without storage."""
        empty = recipe.empty
        token_shape = recipe.per_token[0].shape[:-1]
        like = torch.empty(*token_shape, empty.size(-1), device="meta")
        logits = internals.make_wrapper_subclass(
            cls, like.shape, like.stride(), 0, empty.dtype, empty.device
        )
        logits.recipe = recipe
        # Backward hooks and autograd Functions then try to make a view, instead of being skipped.
        with internals.disable_subclass_functions():
            logits.requires_grad_(torch.is_grad_enabled())
        return logits

    def __init__(self, _recipe: _Recipe) -> None:
        pass

    def __repr__(self) -> str:  # type: ignore[override]
        return f"DeferredLogits(shape={tuple(self.shape)}, dtype={self.dtype})"

    @classmethod
    @disable_compile
    def __torch_function__(
        cls,
        func: Function,
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> object:
        kwargs = kwargs or {}
        if func in _METADATA or _reads_property(func):
            with internals.disable_subclass_functions():
                return func(*args, **kwargs)

        logits = _first_deferred(args, kwargs)
        recipe = logits.recipe
        name = func.__name__
        if torch.is_grad_enabled() != logits.requires_grad:
            raise cannot_fuse(recipe.where, f"{name} reads the logits in another grad mode")
        if func is Tensor.register_hook and _is_hook_of_fsdp(args[1]):
            recipe.hooks += (args[1],)
            return None
        result = _record(func, args, kwargs)
        if result is None:
            raise cannot_fuse(recipe.where, f"this call of {name} needs the full logits")
        return result

    @classmethod
    @disable_compile
    def __torch_dispatch__(  # type: ignore[override]
        cls,
        func: Function,
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        where = _first_deferred(args, kwargs).recipe.where
        raise cannot_fuse(where, f"{func}, as in a backward hook or DoRA, needs the full logits")


def _reads_property(func: object) -> bool:
    """Return whether a function is a getter, as ``Tensor.shape.__get__`` is for ``x.shape``."""
    if not isinstance(func, MethodWrapperType):
        return False
    return func == getattr(func.__self__, "__get__", None)


def _is_hook_of_fsdp(hook: object) -> bool:
    return "distributed.fsdp" in getattr(hook, "__module__", "")


def _first_deferred(*tree: object) -> DeferredLogits:
    leaves = pytree.tree_leaves(tree)
    return next(leaf for leaf in leaves if isinstance(leaf, DeferredLogits))


# ---- recording -----------------------------------------------------------------------------------
# The functions in this section return None for a call that they cannot record.


def _record(func: Function, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Tensor | None:
    if func in _CASTS:
        return _cast(func, args, kwargs)
    if func in _ARITHMETIC:
        return _map_values(func, args, kwargs)
    if func in _RESHAPES:
        return _reshape(func, *args, **kwargs)
    if func is Tensor.__getitem__:
        return _index(*args)
    if func is F.cross_entropy:
        return _cross_entropy(*args, **kwargs)
    return None


def _cast(func: Function, args: Sequence[object], kwargs: Mapping[str, object]) -> Tensor | None:
    """Record a cast only if it changes something, so that a linear head stays recognizable."""
    logits = _first_deferred(args, kwargs)
    result = _map_values(func, args, kwargs)
    if result is None:
        return None
    if result.dtype == logits.dtype and result.device == logits.device:
        return logits
    return result


def _map_values(
    func: Function, args: Sequence[object], kwargs: Mapping[str, object]
) -> Tensor | None:
    """Record a function that treats all tokens alike, and each one by itself."""
    logits = _first_deferred(args, kwargs)
    if any(isinstance(value, Tensor) for value in kwargs.values()):
        return None

    # The new recipe has the tensors of all operands, in the order in which these consume them.
    recipe = replace(logits.recipe, per_token=(), shared=(), hooks=(), is_linear=False)
    operands: list[_Compute] = []
    empty_operands: list[object] = []
    for argument in args:
        if isinstance(argument, DeferredLogits):
            if argument.shape != logits.shape:
                return None
            recipe.per_token += argument.recipe.per_token
            recipe.shared += argument.recipe.shared
            recipe.hooks += argument.recipe.hooks
            operands.append(argument.recipe.compute)
            empty_operands.append(argument.recipe.empty)
        elif isinstance(argument, Tensor):
            is_same_for_all_tokens = argument.shape[:-1] in ((), (1,))
            if not is_same_for_all_tokens:
                return None
            recipe.shared += (argument,)
            operands.append(_next_shared)
            empty_operands.append(full_tensor(argument))
        else:
            operands.append(partial(_constant, argument))
            empty_operands.append(argument)

    function = _with_current_autocast(partial(func, **kwargs), logits.device)

    def compute(per_token: Iterator[Tensor], shared: Iterator[Tensor]) -> Any:
        values = [operand(per_token, shared) for operand in operands]
        return function(*values)

    recipe.compute = compute
    recipe.empty = function(*empty_operands).detach()
    return DeferredLogits(recipe)


def _next_shared(_per_token: Iterator[Tensor], shared: Iterator[Tensor]) -> Tensor:
    return next(shared)


def _constant(value: object, _per_token: Iterator[Tensor], _shared: Iterator[Tensor]) -> object:
    return value


def _reshape(
    func: Function, logits: DeferredLogits, *args: object, **kwargs: object
) -> Tensor | None:
    """Rearrange the tokens, as in ``logits.view(-1, vocab_size)``."""
    before = torch.empty(logits.shape, dtype=logits.dtype, device="meta")
    after = func(before, *args, **kwargs)
    keeps_classes = after.size(-1) == before.size(-1)
    if not keeps_classes or after.dtype != before.dtype:
        return None
    token_shape = after.shape[:-1]
    per_token = [x.reshape(*token_shape, x.size(-1)) for x in logits.recipe.per_token]
    return DeferredLogits(replace(logits.recipe, per_token=tuple(per_token)))


def _index(logits: Tensor, index: Any) -> Tensor | None:
    """Select tokens, as in ``logits[:, :-1]``, or classes, as in ``logits[..., :vocab_size]``."""
    if not isinstance(logits, DeferredLogits) or isinstance(index, list):
        return None
    items = index if isinstance(index, tuple) else (index,)
    slices_classes = len(items) == 2 and items[0] is ... and isinstance(items[1], slice)
    if slices_classes:
        return _map_values(Tensor.__getitem__, (logits, items), {})
    if not _keeps_all_classes(items, logits.dim()):
        return None
    per_token = [x[items] for x in logits.recipe.per_token]
    return DeferredLogits(replace(logits.recipe, per_token=tuple(per_token)))


def _keeps_all_classes(items: Sequence[object], ndim: int) -> bool:
    """Return whether an index leaves the last of ``ndim`` dimensions as it is."""
    indexed_dims = 0
    for item in items:
        if isinstance(item, Tensor) and item.dtype == torch.bool:
            indexed_dims += item.dim()
        else:
            indexed_dims += 1
    has_ellipsis = any(item is ... for item in items)
    if indexed_dims < ndim and not has_ellipsis:
        return True
    last = items[-1]
    return isinstance(last, slice) and last == slice(None)


# ---- the loss ------------------------------------------------------------------------------------


class _LossOptions(NamedTuple):
    """The arguments of ``F.cross_entropy`` that apply to each token."""

    weight: Tensor | None
    ignore_index: int
    label_smoothing: float


def _cross_entropy(
    logits: DeferredLogits,
    labels: Tensor,
    *,
    size_average: bool | None,
    reduce: bool | None,
    reduction: str,
    **token_options: Any,
) -> Tensor | None:
    """Compute ``F.cross_entropy``, which passes on all of its options by keyword."""
    has_legacy_reduction = size_average is not None or reduce is not None
    has_one_label_per_row = logits.dim() == 2 and labels.shape == logits.shape[:1]
    if has_legacy_reduction or not has_one_label_per_row:
        return None
    recipe = logits.recipe
    if any(_is_freed(tensor) for tensor in recipe.shared):
        raise cannot_fuse(recipe.where, "the weight of the head is freed before the loss")

    options = _LossOptions(**token_options)
    if _torch_can_fuse(logits, labels, options):
        losses = _linear_cross_entropy(recipe, labels, options, reduction)
    else:
        losses = _token_losses(recipe, labels, options)
    loss = _reduce(losses, labels, options, reduction)

    if loss.requires_grad:
        for hook in recipe.hooks:
            loss.register_hook(hook)
        loss.register_hook(partial(_check_first_order, recipe.where))
    return loss


def _is_freed(tensor: Tensor) -> bool:
    """Return whether FSDP has taken away the storage of a tensor."""
    return tensor.numel() > 0 and full_tensor(tensor).untyped_storage().size() == 0


def _check_first_order(where: Exchange, _grad: Tensor) -> None:
    if torch.is_grad_enabled():
        raise cannot_fuse(where, "create_graph=True needs the full logits")


def _chunk_size(recipe: _Recipe) -> int:
    """Make a chunk of logits half as large as the weight, whose gradient is needed anyway."""
    hidden_size = max(x.size(-1) for x in recipe.per_token)
    return hidden_size // 2 + 1


def _torch_can_fuse(logits: DeferredLogits, labels: Tensor, options: _LossOptions) -> bool:
    if not hasattr(F, "linear_cross_entropy"):  # It is new in torch 2.13.
        return False
    # Half precision would round the loss, which models compute in float32.
    if logits.dtype in (torch.float16, torch.bfloat16):
        return False
    has_hard_labels = labels.dtype == torch.int64 and not options.label_smoothing
    return logits.recipe.is_linear and has_hard_labels


def _linear_cross_entropy(
    recipe: _Recipe, labels: Tensor, options: _LossOptions, reduction: str
) -> Tensor:
    """Return the sum of the losses, or with ``reduction="none"`` the loss of each token."""
    (hidden,) = recipe.per_token
    weight, *optional_bias = recipe.shared
    return F.linear_cross_entropy(
        hidden,
        weight,
        labels,
        linear_bias=optional_bias[0] if optional_bias else None,
        reduction="sum" if reduction == "mean" else reduction,
        options=nn.LinearCrossEntropyOptions(batch_chunk_size=_chunk_size(recipe)),
        **options._asdict(),
    )


def _token_losses(recipe: _Recipe, labels: Tensor, options: _LossOptions) -> Tensor:
    """Return the loss of each token. Every rank loops over its own tokens."""
    compute = recipe.compute  # The graph keeps the closure below, which must not keep the recipe.
    cross_entropy = partial(F.cross_entropy, reduction="none", **options._asdict())
    autocast_cross_entropy = _with_current_autocast(cross_entropy, labels.device)

    def chunk_losses(chunks: Sequence[Tensor], shared: Sequence[Tensor]) -> Any:
        chunk_labels, *hidden_states = chunks
        logits = compute(iter(hidden_states), iter(shared))
        return autocast_cross_entropy(logits, chunk_labels)

    per_token = [labels, *recipe.per_token]
    loop = _ChunkLoop(chunk_losses, chunk_size=_chunk_size(recipe), per_token_count=len(per_token))
    token_dims = [0] * len(per_token)
    shared_dims = [None] * len(recipe.shared)
    in_chunks = partial(_InChunks.apply, loop)
    local_losses = local_map(in_chunks, in_dims=(*token_dims, *shared_dims), out_dims=0)
    losses: Tensor = local_losses(*per_token, *recipe.shared)
    return losses


def _reduce(losses: Tensor, labels: Tensor, options: _LossOptions, reduction: str) -> Tensor:
    """Reduce the losses of the tokens, or their sum, as ``F.cross_entropy`` does."""
    if reduction == "none":
        return losses
    loss = upcast(losses).sum()
    if reduction == "mean":
        total_weight = _total_weight(labels, options)
        # If all labels are ignored, torch's loss is NaN, but its gradient is zero.
        loss = loss.where(total_weight != 0, 0) / total_weight
    return loss.to(losses.dtype)


def _total_weight(labels: Tensor, options: _LossOptions) -> Tensor:
    """Return the number of labels that are not ignored, or the sum of their class weights."""
    is_valid = labels != options.ignore_index
    if options.weight is None:
        return is_valid.sum()
    classes = labels.where(is_valid, 0)
    token_weights = options.weight[classes].where(is_valid, 0)
    return token_weights.sum()


@dataclass(frozen=True)
class _ChunkLoop:
    """A loop over chunks of tokens.

    Attributes:
        function: What to compute for each chunk.
        chunk_size: The number of tokens in a chunk.
        per_token_count: How many of the tensors have a row per token. The shared ones follow them.
    """

    function: _ChunkFunction
    chunk_size: int
    per_token_count: int

    def select(self, tensors: Sequence[Tensor], start: int) -> list[Tensor]:
        """Return views of what the chunk that begins with token ``start`` uses of each tensor."""
        stop = start + self.chunk_size
        chunks = [x[start:stop] for x in tensors[: self.per_token_count]]
        return [*chunks, *tensors[self.per_token_count :]]

    def compute(self, selected: Sequence[Tensor]) -> Tensor:
        """Call the function with a result of :meth:`select`."""
        return self.function(selected[: self.per_token_count], selected[self.per_token_count :])


class _InChunks(torch.autograd.Function):
    """Runs a loop over chunks of tokens, and recomputes each chunk in backward.

    With one ``torch.utils.checkpoint`` per chunk, autograd would round the gradient of a bf16
    weight after each chunk.
    """

    @staticmethod
    def forward(ctx: Any, loop: _ChunkLoop, *tensors: Tensor) -> Tensor:
        ctx.save_for_backward(*tensors)
        ctx.loop = loop
        token_count = max(len(tensors[0]), 1)  # A rank without tokens computes an empty chunk.
        starts = range(0, token_count, loop.chunk_size)
        results = [loop.compute(loop.select(tensors, start)) for start in starts]
        return torch.cat(results)

    @staticmethod
    @disable_compile
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        loop: _ChunkLoop = ctx.loop
        tensors = ctx.saved_tensors
        totals: list[Tensor | None] = []
        for tensor, needs_grad in zip(tensors, ctx.needs_input_grad[1:], strict=True):
            totals.append(upcast(torch.zeros_like(tensor)) if needs_grad else None)
        for start in range(0, len(grad), loop.chunk_size):
            _add_chunk_gradients(loop, tensors, grad, start, totals)
        return None, *totals


def _add_chunk_gradients(
    loop: _ChunkLoop,
    tensors: Sequence[Tensor],
    grad: Tensor,
    start: int,
    totals: Sequence[Tensor | None],
) -> None:
    """Recompute one chunk, and add its gradients to the totals that are not None.

    One of these gradients has the size of the weight. It is freed when this function returns.
    """
    chunk = slice(start, start + loop.chunk_size)
    inputs = [x.detach() for x in loop.select(tensors, start)]
    leaves = []
    destinations = []
    for index, total in enumerate(totals):
        if total is None:
            continue
        leaves.append(inputs[index].requires_grad_())
        is_per_token = index < loop.per_token_count
        destinations.append(total[chunk] if is_per_token else total)

    with torch.enable_grad():
        results = loop.compute(inputs)
    gradients = torch.autograd.grad(results, leaves, grad[chunk])
    for destination, gradient in zip(destinations, gradients, strict=True):
        destination.add_(gradient)
