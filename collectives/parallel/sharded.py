"""A tensor subclass for one shard of a field, and the rules that run torch functions on it.

Each rule takes the torch function followed by its arguments. Rules run with subclass dispatch
disabled, so inside them a ``ShardedField`` behaves like the plain local shard. A function without a
rule raises, so a model cannot mistake a shard for the full field.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, SupportsIndex, cast

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from ..errors import ArgumentError
from ..utils.compiler import disable_compile
from ..utils.torch_internals import pytree
from .normalization import normalize
from .partition import Partition, take_rows
from .windows import Geometry, Padding, TransposedWindow, Window

Function = Callable[..., Any]
Ints = int | Sequence[int]


class ShardedField(Tensor):
    """A tensor that reports the shape of the full field but stores only this rank's shard.

    Instances are created by :func:`shard` and by models converted with :func:`domain_parallel`.
    All ranks that share the field must apply the same operations to it. A plain tensor that is
    combined with it must be identical on those ranks. Unsupported operations raise
    ``ArgumentError``; call :func:`gather` before them.
    """

    partition: Partition

    @classmethod
    @disable_compile
    def __torch_function__(
        cls, func: Function, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if func in (Tensor.backward, torch.autograd.backward) and _fields(args):
            # Dispatch must stay enabled during backward, where checkpoints rerun the model.
            with torch.enable_grad():
                args = pytree.tree_map_only(cls, to_local, args)
            return func(*args, **(kwargs or {}))
        # The base implementation calls its first argument with subclass dispatch disabled.
        return Tensor.__torch_function__(_dispatch, (), (func, args, dict(kwargs or {})))  # type: ignore[no-untyped-call]


def to_local(x: Tensor) -> Tensor:
    """Return this rank's shard of ``x`` as a plain tensor, without communication.

    The result is a differentiable view. A tensor that is not sharded is returned unchanged. See
    :func:`shard` for an example.
    """
    return x.as_subclass(Tensor) if isinstance(x, ShardedField) else x


def wrap(local: Tensor, partition: Partition) -> Tensor:
    """Turn a newly computed shard into a ``ShardedField``, unless no dimension is sharded."""
    if partition.splits:
        # as_subclass would create a view, and in-place activations on views copy their gradient.
        local.__class__ = ShardedField
        assert isinstance(local, ShardedField)
        local.partition = partition
    return local


class _UnsupportedError(Exception):
    """Raised by a rule that cannot handle its arguments. ``_dispatch`` adds the context."""


def _dispatch(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    is_property = func.__name__ in ("__get__", "__set__")
    name = func.__self__.__name__ if is_property else func.__name__
    if name == "_is_view":  # Dynamo calls this first when it converts an input to a fake tensor.
        raise ArgumentError(
            "domain_parallel does not support torch.compile; run the model eagerly, or build it"
            " from the halo layers in collectives.nn"
        )
    if name in _METADATA:
        return func(*args, **kwargs)
    if "input" in kwargs and not args:
        args = (kwargs.pop("input"),)
    if "axis" in kwargs:
        kwargs["dim"] = kwargs.pop("axis")
    try:
        return _find_rule(name, args, kwargs)(func, *args, **kwargs)
    except _UnsupportedError as reason:
        field = _fields((args, kwargs))[0]
        partition = field.partition
        raise ArgumentError(
            f"domain_parallel: cannot apply {name} to a tensor of shape"
            f" {tuple(_meta(field).shape)} that is sharded along dims {list(partition.splits)}"
            f" {partition.exchange._communicator.here}: {reason}; call collectives.parallel.gather"
            " on the tensor first"
        ) from None


def _find_rule(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Function:
    if kwargs.get("out") is not None:
        raise _UnsupportedError("out= is not supported")
    if name not in _UNARY_RULES:
        return _VARIADIC_RULES.get(name, _tagged_pointwise)
    if _fields((args[1:], kwargs)):
        raise _UnsupportedError("only its first argument may be sharded")
    return _UNARY_RULES[name]


def _fields(tree: object) -> list[ShardedField]:
    return [x for x in pytree.tree_leaves(tree) if isinstance(x, ShardedField)]


def _meta(x: ShardedField) -> Tensor:
    """Return a contiguous meta tensor with the global shape of ``x``."""
    shape = list(x.shape)
    for dim, split in x.partition.splits.items():
        shape[dim] = split.size
    return torch.empty(shape, dtype=x.dtype, device="meta")


def _require_unsharded(partition: Partition, dims: Sequence[int]) -> None:
    if any(dim in partition.splits for dim in dims):
        raise _UnsupportedError("it combines values along a sharded dimension")


def _negative_dims(x: Tensor, dim: Any) -> list[int]:
    """Normalize the ``dim`` argument of a reduction, which defaults to all dimensions."""
    is_index = isinstance(dim, SupportsIndex) and not isinstance(dim, bool)  # std(False) has none.
    dims = [dim] if is_index else dim if isinstance(dim, Sequence) else []
    return [range(-x.dim(), 0)[d] for d in dims or range(x.dim())]


def _at(option: Any, dim: int) -> Any:
    """Return the value of an option such as ``stride`` for a negative spatial dimension."""
    return option[dim % len(option)] if isinstance(option, Sequence) else option


# ---- elementwise operations ----------------------------------------------------------------------


def _align(operands: Any) -> tuple[Any, Partition]:
    """Return the operands narrowed to this rank's rows, and the partition of their result."""
    partitions = [x.partition for x in _fields(operands)]
    pairs = {pair for partition in partitions for pair in partition.splits.items()}
    splits = dict(sorted(pairs))
    if len({split.axis for split in splits.values()}) < len(pairs):
        raise _UnsupportedError("the operands differ in size or in how they are sharded")

    def narrow(x: Tensor) -> Tensor:
        sharded = x.partition.splits if isinstance(x, ShardedField) else {}
        for dim, split in splits.items():
            if dim not in sharded and x.dim() >= -dim and x.shape[dim] != 1:
                if x.shape[dim] != split.size:
                    raise _UnsupportedError(f"another operand has size {x.shape[dim]} in dim {dim}")
                x = take_rows(x, dim, split.local_rows())
        return x

    return pytree.tree_map_only(Tensor, narrow, operands), Partition(partitions[0].exchange, splits)


def _pointwise(func: Function, *args: Any, **kwargs: Any) -> Tensor:
    (operands, options), partition = _align((args, kwargs))
    result = func(*operands, **options)
    if not isinstance(result, Tensor):
        raise _UnsupportedError("this overload is not elementwise")
    if result is operands[0] and result is not args[0]:
        raise _UnsupportedError("it writes in place to a tensor that is not sharded")
    return wrap(result, partition)


def _tagged_pointwise(func: Function, *args: Any, **kwargs: Any) -> Tensor:
    """Run a function that has no rule of its own if ATen tags it as pointwise and not random."""
    op: Any = getattr(torch.ops.aten, func.__name__.strip("_"), None)
    overloads = op.overloads() if hasattr(op, "overloads") else []
    tags = {tag for name in overloads for tag in getattr(op, name).tags}
    if torch.Tag.pointwise not in tags or torch.Tag.nondeterministic_seeded in tags:
        raise _UnsupportedError("the operation is not supported")
    return _pointwise(func, *args, **kwargs)


def _convert(func: Function, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Run a method such as ``to``, which reads only the dtype and device of other tensors."""
    result: Tensor = func(x, *args, **kwargs)
    return wrap(result, x.partition) if isinstance(x, ShardedField) else result


def _dropout(_: Function, x: ShardedField, p: float, *, training: bool, inplace: bool) -> Tensor:
    if not training or p == 0:
        return x
    # Shards need independent masks, but the default generators of the ranks must stay in step.
    seed = int(torch.randint(2**31, (), device="cpu"))
    for split in x.partition.splits.values():  # Ranks that hold the same rows get the same mask.
        seed = seed * len(split.ranks) + split.position
    generator = torch.Generator(x.device).manual_seed(seed)
    keep = torch.empty_like(x, dtype=torch.bool).bernoulli_(1 - p, generator=generator)
    masked = x.mul_(keep) if inplace else x * keep
    return wrap(masked.div_(1 - p) if p < 1 else masked, x.partition)


def _per_channel(func: Function, x: ShardedField, *args: Any, **kwargs: Any) -> Tensor:
    _require_unsharded(x.partition, _negative_dims(x, (0, 1)))
    return wrap(func(x, *args, **kwargs), x.partition)


# ---- shapes and views ----------------------------------------------------------------------------


def _global_shape(func: Function, x: ShardedField, *args: Any, **kwargs: Any) -> Any:
    return func(_meta(x), *args, **kwargs)


def _partition_of_view(x: ShardedField, view: Tensor) -> Partition:
    """Locate the sharded dimensions in a view of ``_meta(x)`` by their sizes and strides."""
    base = _meta(x)
    view_dims = {(view.shape[dim], view.stride(dim)): dim for dim in range(-view.dim(), 0)}
    keys = {dim: (base.shape[dim], base.stride(dim)) for dim in x.partition.splits}
    if view.dtype != x.dtype or any(key not in view_dims for key in keys.values()):
        raise _UnsupportedError("it slices, splits or merges a sharded dimension")
    return x.partition.moved({dim: view_dims[key] for dim, key in keys.items()})


def _reshape(func: Function, x: ShardedField, *args: Any, **kwargs: Any) -> Tensor:
    view = func(_meta(x), *args, **kwargs)
    partition, shape = _partition_of_view(x, view), list(view.shape)
    for dim, split in partition.splits.items():
        shape[dim] = len(split.local_rows())
    return wrap(x.reshape(shape), partition)


def _view_as(_: Function, x: Tensor, other: Tensor) -> Tensor:
    shape = (_meta(other) if isinstance(other, ShardedField) else other).shape
    return _reshape(Tensor.view, x, shape) if isinstance(x, ShardedField) else x.view(shape)


def _view(func: Function, x: ShardedField, *args: Any, **kwargs: Any) -> Any:
    """Run a view operation, such as ``permute``, whose arguments are also valid for a shard."""
    partitions = pytree.tree_map(partial(_partition_of_view, x), func(_meta(x), *args, **kwargs))
    return pytree.tree_map(wrap, func(x, *args, **kwargs), partitions)


def _index(func: Function, x: ShardedField, index: Any) -> Any:
    items = index if isinstance(index, tuple) else (index,)
    if not all(type(i) in (int, slice) or i is None or i is ... for i in items):
        raise _UnsupportedError("advanced indexing is not supported")
    return _view(func, x, index)


def _cat(func: Function, tensors: Sequence[Tensor], dim: int = 0) -> Tensor:
    tensors, partition = _align(tensors)
    _require_unsharded(partition, _negative_dims(tensors[0], dim))
    return wrap(func(tensors, dim), partition)


# ---- reductions and losses -----------------------------------------------------------------------


def _after_reduction(x: ShardedField, dims: Sequence[int], result: Tensor) -> Tensor:
    """Wrap the result of an operation over ``dims``, which may have removed those dimensions."""
    removed = dims if result.dim() < x.dim() else []
    kept = {d: d + sum(r > d for r in removed) for d in x.partition.splits if d not in dims}
    return wrap(result, x.partition.moved(kept))


def _along_dim(func: Function, x: ShardedField, *args: Any, **kwargs: Any) -> Any:
    """Run an operation such as ``softmax`` along dimensions that are not sharded."""
    if args and isinstance(args[0], Tensor):
        raise _UnsupportedError("expected a dimension, got a tensor")
    dims = _negative_dims(x, kwargs.get("dim", args[0] if args else None))
    _require_unsharded(x.partition, dims)
    return pytree.tree_map(partial(_after_reduction, x, dims), func(x, *args, **kwargs))


def _along_last_dims(func: Function, x: ShardedField, *args: Any, **kwargs: Any) -> Tensor:
    _require_unsharded(x.partition, range(-1 if func is F.linear else -len(args[0]), 0))
    return _after_reduction(x, [-1], func(x, *args, **kwargs))  # A 1-D weight removes a dimension.


def _sum_or_mean(
    func: Function, x: Any, dim: Ints | None = None, keepdim: bool = False, **kwargs: Any
) -> Tensor:
    dims = _negative_dims(x, dim)
    dtype = func(x.new_zeros(1), **kwargs).dtype  # This accounts for dtype= and for autocast.
    sum_dtype = torch.promote_types(dtype, torch.float32) if dtype.is_floating_point else dtype
    reduced = x.partition.moved({d: d for d in x.partition.splits if d in dims})
    total = reduced.sum(x.sum(dims, keepdim, dtype=sum_dtype))
    if func in (torch.mean, Tensor.mean):
        total = total / math.prod(_meta(x).shape[d] for d in dims)
    return _after_reduction(x, dims, total.to(dtype))


def _global_pool(
    func: Function, x: ShardedField, output_size: Any, *, ndim: int, is_max: bool, **kwargs: Any
) -> Tensor:
    dims = range(-1, -1 - ndim, -1)
    _require_unsharded(x.partition, range(-x.dim(), -ndim))
    if any(_at(output_size, dim) != 1 for dim in dims):
        raise _UnsupportedError("adaptive pooling is supported only with output_size=1")
    if not is_max:
        return _sum_or_mean(torch.mean, x, dims, keepdim=True)
    # Reducing the last dimension first breaks ties in row-major order, like the pooling kernel.
    y = to_local(x)
    for dim in dims:
        if split := x.partition.splits.get(dim):
            y = y.max(dim, keepdim=True).values
            y = x.partition.exchange.all_gather(y, dim, axis=split.axis, shapes="same")
        y = y.max(dim, keepdim=True).values
    return y


def _loss(func: Function, x: Tensor, target: Tensor, *, reduction: str, **kwargs: Any) -> Tensor:
    weight, has_classes = kwargs.get("weight"), func in (F.cross_entropy, F.nll_loss)
    uses_deprecated = any(kwargs.get(name) is not None for name in ("size_average", "reduce"))
    if uses_deprecated or reduction not in ("none", "sum", "mean"):
        raise _UnsupportedError("reduction must be 'none', 'sum' or 'mean'")
    if weight is not None and func is F.mse_loss:
        raise _UnsupportedError("weight= is not supported")
    if has_classes:
        (x, target), partition = _align((x, target))
        _require_unsharded(partition, _negative_dims(x, (0, 1)))
        losses = wrap(func(x, target, reduction="none", **kwargs), partition)
        if reduction == "mean" and not target.is_floating_point():
            valid = target != kwargs["ignore_index"]
            weights = valid if weight is None else weight[target.long() * valid] * valid
            dtype = torch.promote_types(losses.dtype, torch.float32)
            sums = partition.sum(torch.stack([losses.sum(dtype=dtype), weights.sum(dtype=dtype)]))
            return (sums[0] / sums[1]).to(losses.dtype)
    else:
        losses = _pointwise(func, x, target, reduction="none", **kwargs)
    return losses if reduction == "none" else _sum_or_mean(getattr(torch, reduction), losses)


# ---- normalization -------------------------------------------------------------------------------


def _batch_norm(
    func: Function, x: ShardedField, running_mean: Any, running_var: Any, **options: Any
) -> Tensor:
    _require_unsharded(x.partition, _negative_dims(x, 1))
    if not options["training"]:
        return wrap(func(x, running_mean, running_var, **options), x.partition)
    weight, bias, eps = options["weight"], options["bias"], options["eps"]
    y, mean, var = normalize(to_local(x), x.partition, weight, bias, eps)
    if running_mean is not None:
        count = _meta(x).numel() // x.shape[1]
        for running, value in ((running_mean, mean), (running_var, var * count / (count - 1))):
            # Like the native kernel, update the buffers without incrementing their version.
            running.data.copy_(running.double().lerp(value, options["momentum"]))
    return wrap(y, x.partition)


def _group_norm(_: Function, x: ShardedField, num_groups: int, **options: Any) -> Tensor:
    _require_unsharded(x.partition, _negative_dims(x, (0, 1)))
    # Folding the batch dimension into the channels gives per-sample statistics.
    folded = x.reshape(1, -1, *x.shape[2:])
    parameters = options["weight"], options["bias"]
    weight, bias = (None if p is None else p.repeat(len(x)) for p in parameters)
    y = normalize(folded, x.partition, weight, bias, options["eps"], x.shape[1] // num_groups)[0]
    # FSDP2 loses its backward hook if a module returns a view that is then modified in place.
    return wrap(y.view(x.shape).clone(), x.partition)


def _instance_norm(func: Function, x: ShardedField, **options: Any) -> Tensor:
    if options["running_mean"] is not None:
        raise _UnsupportedError("track_running_stats=True is not supported")
    return _group_norm(func, x, x.shape[1], **options)


# ---- sliding windows -----------------------------------------------------------------------------


def _slide(x: ShardedField, function: Function, windows: Mapping[int, Geometry]) -> Tensor:
    """Apply a translation-equivariant function to overlapping tiles and crop the overlap.

    The function pads every tile as if it were the full field. That is correct at the boundary of
    the field, and elsewhere it affects only rows that are cropped.
    """
    splits = x.partition.splits
    _require_unsharded(x.partition, [dim for dim in splits if dim not in windows])
    if all(windows[dim] == Window(extent=1, stride=1, before=0, after=0) for dim in splits):
        return wrap(function(x), x.partition)
    output = x.partition.resized({d: windows[d].output_size(s.size) for d, s in splits.items()})
    if output.has_empty_shards():  # The result is tiny, so every rank computes all of it.
        return cast("Tensor", function(x.partition.gather(to_local(x))))
    tiles = {
        dim: [windows[dim].tile(rows, splits[dim].size) for rows in split.rows()]
        for dim, split in output.splits.items()
    }
    y = uncropped = x.partition.apply_to_rows(function, to_local(x), tiles)
    for dim, split in output.splits.items():
        rows, offset = split.local_rows(), windows[dim].first_output(tiles[dim][split.position])
        y = take_rows(y, dim, range(rows.start - offset, rows.stop - offset))
    return wrap(y if y is uncropped else y.clone(), output)


def _convolution(func: Function, x: ShardedField, *args: Any, **kwargs: Any) -> Tensor:
    options = _bind("weight bias stride padding dilation", args, kwargs)
    kernel, padding, windows = options["weight"].shape[2:], options["padding"], {}
    for dim in range(-len(kernel), 0):
        extent = _at(options["dilation"], dim) * (kernel[dim] - 1) + 1
        if padding == "same":
            before, after = (extent - 1) // 2, extent // 2
        else:
            before = after = 0 if padding == "valid" else _at(padding, dim)
        windows[dim] = Window(extent, _at(options.get("stride", 1), dim), before, after)
    return _slide(x, lambda tile: func(tile, *args, **kwargs), windows)


def _transposed_convolution(func: Function, x: ShardedField, *args: Any, **kwargs: Any) -> Tensor:
    options = _bind("weight bias stride padding output_padding groups dilation", args, kwargs)
    kernel = options["weight"].shape[2:]
    windows = {
        dim: TransposedWindow(
            extent=_at(options["dilation"], dim) * (kernel[dim] - 1) + 1,
            stride=_at(options.get("stride", 1), dim),
            padding=_at(options["padding"], dim),
            output_padding=_at(options.get("output_padding", 0), dim),
        )
        for dim in range(-len(kernel), 0)
    }
    return _slide(x, lambda tile: func(tile, *args, **kwargs), windows)


def _pool(
    func: Function, x: ShardedField, *args: Any, ndim: int, is_max: bool, **kwargs: Any
) -> Tensor:
    names = "kernel_size stride padding " + ("dilation ceil_mode" if is_max else "ceil_mode")
    options, windows = _bind(names, args, kwargs), {}
    for dim in range(-ndim, 0):
        kernel, padding = _at(options["kernel_size"], dim), _at(options["padding"], dim)
        extent = _at(options["dilation"], dim) * (kernel - 1) + 1
        stride = _at(options.get("stride") or kernel, dim)
        windows[dim] = Window(extent, stride, padding, padding, options.get("ceil_mode", False))
    return _slide(x, lambda tile: func(tile, *args, **kwargs), windows)


def _bind(names: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of a convolution or pooling call by name."""
    return {"padding": 0, "dilation": 1, **dict(zip(names.split(), args, strict=False)), **kwargs}


def _pixel_shuffle(func: Function, x: ShardedField, upscale_factor: int) -> Tensor:
    window = TransposedWindow(upscale_factor, upscale_factor, 0, 0)
    return _slide(x, lambda tile: func(tile, upscale_factor), {-2: window, -1: window})


def _pad(func: Function, x: ShardedField, pad: Sequence[int], **options: Any) -> Tensor:
    splits, widths = x.partition.splits, [*pad, *[0, 0] * x.dim()]
    windows = {dim: Padding(widths[-2 * dim - 2], widths[-2 * dim - 1]) for dim in splits}
    if options["mode"] != "circular":
        return _slide(x, lambda tile: func(tile, pad, **options), windows)
    if any(min(w) < 0 or max(w) > splits[dim].size for dim, w in windows.items()):
        raise _UnsupportedError("circular padding must be between 0 and the size of the field")
    output = x.partition.resized({d: windows[d].output_size(s.size) for d, s in splits.items()})
    tiles = {
        dim: [range(rows.start - before, rows.stop - before) for rows in output.splits[dim].rows()]
        for dim, (before, _) in windows.items()
    }
    local_pad = [0 if -1 - i // 2 in splits else width for i, width in enumerate(pad)]
    y = x.partition.apply_to_rows(partial(func, pad=local_pad, **options), to_local(x), tiles)
    return wrap(y, output)


def _interpolate(func: Function, x: ShardedField, **options: Any) -> Tensor:
    """Resample one dimension at a time; nearest and linear interpolation are separable."""
    _require_unsharded(x.partition, _negative_dims(x, (0, 1)))
    is_linear = options["mode"] in ("linear", "bilinear", "trilinear")
    if options["antialias"] or not (is_linear or options["mode"] in ("nearest", "nearest-exact")):
        raise _UnsupportedError("only nearest and linear modes without antialiasing are supported")
    # Interpolating the row indices yields the source coordinate of every output row.
    dtype, sources = torch.promote_types(x.dtype, torch.float32), {}
    for dim in range(2 - x.dim(), 0):
        indices = torch.arange(_meta(x).shape[dim], dtype=dtype, device="cpu")
        options_1d = options | {name: _at(options[name], dim) for name in ("size", "scale_factor")}
        options_1d["mode"] = "linear" if is_linear else options["mode"]
        sources[dim] = func(indices[None, None], **options_1d).flatten().clamp(max=len(indices) - 1)
        # At these two sizes, some of torch's 2-D and 3-D kernels ignore scale_factor.
        ratio = len(sources[dim]) / len(indices)
        is_ambiguous = options["mode"] == "nearest" and x.dim() > 3 and ratio in (1, 2)
        if is_ambiguous and not sources[dim].equal(indices.repeat_interleave(int(ratio))):
            raise _UnsupportedError("this scale_factor requires recompute_scale_factor=True")
    output = x.partition.resized({dim: len(source) for dim, source in sources.items()})
    if output.has_empty_shards():
        return cast("Tensor", func(x.partition.gather(to_local(x)), **options))
    tiles = {}
    for dim, split in output.splits.items():
        parts = sources[dim].split([len(rows) for rows in split.rows()])
        tiles[dim] = [range(int(part.min()), int(part.max().ceil()) + 1) for part in parts]
        sources[dim] = parts[split.position] - tiles[dim][split.position].start
    y = x.partition.apply_to_rows(lambda tile: tile.to(dtype), to_local(x), tiles)
    for dim in reversed(sources):
        source = sources[dim].to(x.device, non_blocking=True)
        lower = y.index_select(dim, source.long())
        if is_linear:
            weight = source.frac().view(-1, *[1] * (-1 - dim))
            lower = lower * (1 - weight) + y.index_select(dim, source.ceil().long()) * weight
        y = lower
    return wrap(y.to(x.dtype), output)


# ---- dispatch table ------------------------------------------------------------------------------


def _by_name(rules: Mapping[Function, str]) -> Mapping[str, Function]:
    return MappingProxyType({name: rule for rule, names in rules.items() for name in names.split()})


# These functions depend on neither the values nor the global shape, and run on the shard as is.
_METADATA = frozenset({
    "__format__", "__hash__", "__repr__", "_base", "_version", "data_ptr", "device", "dim", "dtype",
    "element_size", "get_device", "grad", "grad_fn", "is_complex", "is_contiguous", "is_cpu",
    "is_cuda", "is_floating_point", "is_leaf", "is_meta", "is_nested", "is_sparse", "layout",
    "ndim", "ndimension", "new_empty", "new_full", "new_ones", "new_tensor", "new_zeros",
    "output_nr", "register_hook", "requires_grad", "requires_grad_", "untyped_storage",
})  # fmt: skip

# Only the first argument of these functions may be sharded.
_UNARY_RULES = _by_name(
    {
        _global_shape: "shape size numel __len__",
        _reshape: "view reshape flatten unflatten squeeze unsqueeze",
        _view: "permute transpose movedim chunk split unbind select",
        _index: "__getitem__",
        _along_dim: "softmax log_softmax normalize glu cumsum logsumexp norm std var max min amax"
        " amin argmax argmin",
        _along_last_dims: "linear layer_norm rms_norm",
        _sum_or_mean: "sum mean",
        _dropout: "dropout",
        _per_channel: "dropout1d dropout2d dropout3d prelu",
        _batch_norm: "batch_norm",
        _group_norm: "group_norm",
        _instance_norm: "instance_norm",
        _convolution: "conv1d conv2d conv3d",
        _transposed_convolution: "conv_transpose1d conv_transpose2d conv_transpose3d",
        _pixel_shuffle: "pixel_shuffle",
        _pad: "pad",
        _interpolate: "interpolate",
        **{
            partial(rule, ndim=ndim, is_max=kind == "max"): f"{prefix}{kind}_pool{ndim}d"
            for rule, prefix in ((_pool, ""), (_global_pool, "adaptive_"))
            for kind in ("max", "avg")
            for ndim in (1, 2, 3)
        },
    }
)

# Any tensor argument of these functions may be sharded.
_VARIADIC_RULES = _by_name(
    {
        _pointwise: "gelu hardswish hardsigmoid hardtanh relu6 leaky_relu leaky_relu_ elu selu celu"
        " mish softplus log_sigmoid expand_as zeros_like ones_like full_like __rdiv__ __rpow__"
        " __invert__ __and__ __or__",
        _convert: "to type_as float double half bfloat16 long int bool cpu cuda contiguous detach",
        _view_as: "view_as",
        _cat: "cat concat concatenate",
        # l1_loss is omitted because torch drops its weight argument before __torch_function__.
        _loss: "mse_loss smooth_l1_loss huber_loss binary_cross_entropy"
        " binary_cross_entropy_with_logits cross_entropy nll_loss",
    }
)
