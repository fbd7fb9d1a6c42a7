"""Runs a function on plain local tensors, split along a dimension it treats independently.

We divide that dimension into *units* and distribute the units across the ranks. For example, take
grouped-query attention with 8 query heads and 4 key heads on 2 ranks. There are 4 units, each with
2 query heads and 1 key head, and each rank computes 2 units.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import Node, get_gradient_edge

from ... import Exchange
from ...errors import CollectivesError
from .._core import Group, disable_compile, pytree, rank_error, tensor_version, walk
from ..torch_internals import disable_subclass_functions, leaves_of_type
from .dispatch import Function
from .gather_debug import current_operation
from .generators import seed_shard
from .layout import Layout, Split
from .local import assemble, full_tensor, localize, relayout, replicate
from .tensor import ShardedTensor, is_split, layout_of

type InDims = int | tuple[int | None, ...]
type OutDim = int | Literal["sum"]
type OutDims = OutDim | tuple[OutDim, ...]

_PASS_AS_ARGUMENT = (
    "Pass the tensor as an argument, and give it a separate entry in in_dims: None if it doesn't"
    " vary along the mapped dimension, such as a weight matrix. For a module's parameters, use"
    " torch.func.functional_call."
)


def local_map(
    function: Function, in_dims: InDims, out_dims: OutDims, *, check: bool = False
) -> Function:
    """Return a version of ``function`` that splits its work across the ranks.

    Use this to declare that ``function`` processes the rows of one dimension, such as tokens or
    heads, independently. Each rank then calls it on plain tensors containing a subset of those
    rows, so it can even be a custom kernel. Inputs that are sharded along a different dimension are
    redistributed with an all-to-all, and the results are moved back afterward. If none of the
    positional arguments is a :class:`ShardedTensor`, ``function`` is called as usual.

    An input may have fewer rows than the others. If it has a single row, that row is broadcast.
    Otherwise, each of its rows corresponds to a group of consecutive rows in the larger inputs,
    like the keys in grouped-query attention, and a group is never split across ranks. The number of
    groups doesn't have to be a multiple of the number of ranks, but if there are fewer groups than
    ranks, the inputs are gathered.

    The gradients are the same as in a single process. Every tensor that requires grad must be
    passed as an argument, and ``function`` must not modify its arguments. If it generates random
    numbers, they're independent across ranks.

    Args:
        function: The function to run. It must return a tensor, or a pytree of tensors and ``None``.
        in_dims: The independent dimension, either one per positional argument or one for all of
            them. Use ``None`` for an argument that every rank needs in full, such as a weight.
            Keyword arguments are always passed in full.
        out_dims: The dimension to concatenate the ranks' results along, either one per result or
            one for all of them. Use "sum" for a result that's a sum over the independent dimension.
            For a mean, return its numerator and denominator, and divide them afterward.
        check: If true, each call also runs ``function`` on the full tensors and compares the
            results and gradients. Use this on small inputs, without dropout, to check that you
            declared the right dimensions.

    Raises:
        ArgumentError: When you call the returned function, if the dimensions don't match the
            arguments or results, ``function`` modifies an argument, ``function`` uses a tensor that
            requires grad but isn't an argument, or the check fails.

    Example:
        >>> from collectives.parallel import full_tensor, shard
        >>> running_sum = local_map(lambda x: x.cumsum(0), in_dims=1, out_dims=1, check=True)
        >>> def program(adapter):  # x is sharded by rows, but each rank sums one whole column.
        ...     x = shard(torch.ones(3, 2), Exchange(Ring(), adapter), {0: "ring"})
        ...     return full_tensor(running_sum(x)).tolist()
        >>> simulate(2, program)[0]
        [[1.0, 1.0], [2.0, 2.0], [3.0, 3.0]]

    Source: ``torch.distributed.tensor.experimental.local_map``. The all-to-all follows Jacobs et
    al. 2023, "DeepSpeed Ulysses".
    """
    return _MappedFunction(function, in_dims, out_dims, check=check)


def map_heads(function: Function, in_dims: InDims, out_dims: OutDims) -> Function:
    """Like :func:`local_map`, but for functions that return one row per head in every result.

    In that case, we can repeat grouped inputs without affecting the results, which lets more ranks
    share the work.
    """
    return _MappedFunction(function, in_dims, out_dims, repeats_groups=True)


class _MappedInput(NamedTuple):
    """An argument that's split across ranks, and its independent dimension (a negative index)."""

    tensor: Tensor
    dim: int

    @property
    def size(self) -> int:
        return self.tensor.size(self.dim)


class _Units(NamedTuple):
    """The assignment of units to ranks."""

    exchange: Exchange
    split: Split

    def layout(self, dim: int = -1, rows_per_unit: int = 1) -> Layout:
        """Return the layout of a tensor that's divided into units along ``dim``."""
        split = _split_of_rows(self.split, rows_per_unit)
        return Layout(self.exchange, {dim: split})


@lru_cache(maxsize=1024)
def _split_of_rows(units: Split, rows_per_unit: int) -> Split:
    return units.tiled(repeats=1, row_size=rows_per_unit)


@dataclass(frozen=True)
class _MappedFunction:
    """The callable that :func:`local_map` returns."""

    function: Function
    in_dims: InDims
    out_dims: OutDims
    check: bool = False
    repeats_groups: bool = False

    @disable_compile
    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        has_split_argument = any(is_split(x) for x in args)
        if not has_split_argument:
            full_args = full_tensor(args)
            full_kwargs = full_tensor(kwargs)
            return self.function(*full_args, **full_kwargs)
        if self.check:
            _compare_with_single_process(self, args, kwargs)
        with current_operation.set("local_map"):
            return self.run(*args, **kwargs)

    def run(self, /, *args: Any, **kwargs: Any) -> Any:
        """Split the arguments across ranks, call the function, and combine the results."""
        split_args = filter(is_split, args)
        largest = max(split_args, key=Tensor.numel)
        layout = layout_of(largest)
        exchange = layout.exchange
        mapped = self._find_mapped_inputs(args, exchange)
        units = self._choose_units(mapped.values(), layout)
        if units is None:
            # Unlike full_tensor, replicate reports the gather.
            gather = partial(replicate, layout=layout.unsharded())
            full_args = pytree.tree_map(gather, args)
            full_kwargs = full_tensor(kwargs)
            return self.function(*full_args, **full_kwargs)

        local_args, local_kwargs = _localize_arguments(args, kwargs, mapped, units)
        inputs = leaves_of_type(Tensor, (local_args, local_kwargs))
        versions = _versions(inputs)
        inputs_by_node = {}
        for x in inputs:
            if x.grad_fn is not None:
                inputs_by_node[x.grad_fn] = x

        restore_generators = seed_shard(units.layout(), largest.device)
        try:
            result = self.function(*local_args, **local_kwargs)
        finally:
            restore_generators()
        if _versions(inputs) != versions:
            problem = "the function modifies an argument in place"
            raise _invalid_call_error(
                exchange, problem, "Return a new tensor, and use it instead of the argument."
            )

        # If the largest input was sharded along a different dimension, we move the results back to
        # that layout.
        original: Layout | None = layout
        for x, dim in mapped.values():
            if x is largest and dim in layout.splits:
                original = None
        return self._combine_results(result, inputs_by_node, units, original)

    def _combine_results(
        self,
        result: object,
        inputs_by_node: Mapping[Node, Tensor],
        units: _Units,
        original: Layout | None,
    ) -> object:
        """Validate the function's return value, and combine each of its tensors across ranks."""
        exchange = units.exchange
        outputs, spec = pytree.tree_flatten(result)
        out_dims = _broadcast_dims(self.out_dims, outputs, "out_dims", exchange)
        _check_outputs(outputs, exchange)
        unused = _find_unused_inputs(outputs, inputs_by_node, exchange)

        results: list[Tensor | None] = []
        for output, out_dim in zip(outputs, out_dims, strict=True):
            if output is None:
                results.append(None)
                continue
            is_summed = out_dim == "sum"
            connected = _depend_on(unused, output, is_summed=is_summed)
            combined = _combine(connected, out_dim, units, original)
            results.append(combined)
        return pytree.tree_unflatten(results, spec)

    def _find_mapped_inputs(
        self, args: Sequence[object], exchange: Exchange
    ) -> dict[int, _MappedInput]:
        """Return the arguments to split across ranks, keyed by position."""
        in_dims = _broadcast_dims(self.in_dims, args, "in_dims", exchange)
        mapped = {}
        for index, x in enumerate(args):
            in_dim = in_dims[index]
            if isinstance(x, Tensor) and in_dim is not None:
                dim = _negative_dim(x, in_dim, "in_dims", exchange)
                mapped[index] = _MappedInput(x, dim)
        if self.repeats_groups:
            return mapped
        has_several_rows = any(x.size > 1 for x in mapped.values())
        if not has_several_rows:
            return mapped
        # Don't split inputs with a single row. They're broadcast, so every rank needs that row.
        return {index: x for index, x in mapped.items() if x.size != 1}

    def _choose_units(self, mapped: Collection[_MappedInput], layout: Layout) -> _Units | None:
        """Assign the units to ranks, or return ``None`` if some rank wouldn't get any."""
        sizes = [x.size for x in mapped]
        _check_sizes(sizes, layout.exchange)
        # Use all the ranks that share the tensor, no matter which dimension they shard.
        any_split, *_ = layout.splits.values()
        group = any_split.group.along(layout.axes)
        rank_count = len(group.ranks)

        # With 8 query heads and 2 key heads, there are 2 units, or up to 8 if we can repeat the
        # keys.
        max_units = math.gcd(*sizes)
        if self.repeats_groups:
            max_units = max(sizes)
        if max_units < rank_count or 0 in sizes:
            return None

        split = _find_existing_split(mapped, group, max_units)
        if split is None:
            unit_count = max_units
            if self.repeats_groups:
                unit_count = _fewest_balanced_units(sizes, rank_count)
            split = Split.even(group, unit_count)
        return _Units(layout.exchange, split)


def _check_sizes(sizes: Sequence[int], exchange: Exchange) -> None:
    """Raise unless there's at least one mapped input and every size divides the largest."""
    largest = max(sizes, default=0)
    remainders = [largest % size for size in sizes if size > 0]
    if not sizes or any(remainders):
        raise _invalid_call_error(
            exchange,
            f"expected sizes along in_dims that all divide the largest one, got {sizes}",
            "Use None in in_dims for an argument that doesn't vary along the mapped dimension, such"
            " as a weight matrix.",
        )


def _find_existing_split(mapped: Collection[_MappedInput], group: Group, size: int) -> Split | None:
    """Return an input's current split if we can reuse it, so that the input doesn't move."""
    for x, dim in mapped:
        if not is_split(x):
            continue
        split = layout_of(x).splits.get(dim)
        if split is None or split.group != group:
            continue
        has_one_row_per_unit = split.size == size
        has_empty_shard = 0 in split.counts
        if has_one_row_per_unit and not has_empty_shard:
            return split
    return None


def _fewest_balanced_units(sizes: Sequence[int], rank_count: int) -> int:
    """Return the smallest number of units that gives every rank the same amount of work.

    Fewer units are better because the smaller inputs have to be repeated to fill them. For example,
    with 16 query heads and 2 key heads on 4 ranks, we use 4 units and send each key head twice.
    """
    largest = max(sizes)
    for units in range(rank_count, largest, rank_count):
        if largest % units != 0:
            continue
        if all(_fits_units(size, units) for size in sizes):
            return units
    return largest


def _fits_units(size: int, unit_count: int) -> bool:
    """Return whether ``size`` is a multiple or a divisor of ``unit_count``.

    If it's a multiple, each unit gets the same number of rows. If it's a divisor, each row is
    repeated for the same number of units.
    """
    return size % unit_count == 0 or unit_count % size == 0


# ---- arguments and results -----------------------------------------------------------------------


def _localize_arguments(
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    mapped: Mapping[int, _MappedInput],
    units: _Units,
) -> tuple[list[Any], dict[str, Any]]:
    """Return this rank's units of the mapped arguments, and the other arguments in full."""
    rows = {}
    other_args = list(args)
    for index, mapped_input in mapped.items():
        rows[index] = _local_rows(mapped_input, units)
        other_args[index] = None

    others = full_tensor((other_args, kwargs))
    # Every rank applies the unmapped tensors to its own units, so we sum their gradients.
    share = partial(replicate, layout=units.layout())
    local_args, local_kwargs = pytree.tree_map(share, others)
    for index, x in rows.items():
        local_args[index] = x
    return local_args, local_kwargs


def _local_rows(mapped: _MappedInput, units: _Units) -> Tensor:
    """Return the rows of an input that belong to this rank's units."""
    x, dim = mapped
    unit_count = units.split.size
    if mapped.size < unit_count:
        repeats = unit_count // mapped.size
        x = x.repeat_interleave(repeats, dim)
    rows_per_unit = x.size(dim) // unit_count
    layout = units.layout(dim, rows_per_unit)
    with disable_subclass_functions():
        return localize(x, layout)


def _combine(local: Tensor, out_dim: object, units: _Units, original: Layout | None) -> Tensor:
    """Combine the ranks' results, and move them back to the ``original`` layout if there is one."""
    if out_dim == "sum":
        layout = units.layout()
        return assemble(local, layout.unsharded(), total=layout.axes)

    dim = _negative_dim(local, out_dim, "out_dims", units.exchange)
    own_unit_count = units.split.count
    rows_per_unit, remainder = divmod(local.size(dim), own_unit_count)
    if remainder or not rows_per_unit:
        shape = tuple(local.shape)
        raise _invalid_call_error(
            units.exchange,
            f"expected the result's size along out_dims to be a multiple of {own_unit_count}, got"
            f" shape {shape}",
            "Set out_dims to the result dimension that corresponds to in_dims.",
        )
    layout = units.layout(dim, rows_per_unit)
    with disable_subclass_functions():
        result = assemble(local, layout, like=local)
        if original is None:
            return result
        return _reshard_like_input(result, dim, original)


def _reshard_like_input(result: Tensor, mapped_dim: int, original: Layout) -> Tensor:
    """Shard a result the same way as the input.

    We guess the corresponding dimension from its size. That's safe because any layout gives correct
    results.
    """
    if len(original.splits) > 1:
        return result
    ((old_dim, split),) = original.splits.items()
    candidates = []
    for dim in range(-result.dim(), 0):
        has_same_size = result.size(dim) == split.size
        if has_same_size and dim != mapped_dim:
            candidates.append(dim)
    if not candidates:
        return result
    new_dim = candidates[0]
    if old_dim in candidates:
        new_dim = old_dim
    layout = original.moved({old_dim: new_dim})
    return relayout(result, layout)


def _broadcast_dims(
    dims: object, values: Sequence[object], name: str, exchange: Exchange
) -> Sequence[object]:
    """Return one entry of ``in_dims`` or ``out_dims`` for each of the ``values``."""
    if not isinstance(dims, tuple | list):
        return [dims] * len(values)
    if len(dims) != len(values):
        problem = f"expected {len(values)} entries in {name}, got {dims}"
        hint = "Pass one in_dims entry per positional argument and one out_dims entry per result."
        raise _invalid_call_error(exchange, problem, hint)
    return dims


def _negative_dim(x: Tensor, dim: object, name: str, exchange: Exchange) -> int:
    ndim = x.dim()
    if not isinstance(dim, int) or not -ndim <= dim < ndim:
        shape = tuple(x.shape)
        hint = "Use None for an argument that doesn't vary along the mapped dimension."
        if name == "out_dims":
            hint = (
                'Use "sum" for a sum over the mapped dimension. For a mean, return its numerator'
                ' and denominator, both with "sum", and divide them afterward.'
            )
        problem = f"expected {name} to be a valid dimension for shape {shape}, got {dim!r}"
        raise _invalid_call_error(exchange, problem, hint)
    if dim < 0:
        return dim
    return dim - ndim


def _check_outputs(outputs: Sequence[object], exchange: Exchange) -> None:
    has_sharded = any(isinstance(y, ShardedTensor) for y in outputs)
    if has_sharded:
        problem = "the function uses a sharded tensor that wasn't passed as an argument"
        raise _invalid_call_error(exchange, problem, _PASS_AS_ARGUMENT)
    has_only_tensors = all(y is None or isinstance(y, Tensor) for y in outputs)
    if not has_only_tensors:
        types = [type(y).__name__ for y in outputs]
        problem = f"expected the function to return tensors, got {types}"
        raise _invalid_call_error(
            exchange,
            problem,
            "Every result is concatenated or summed across ranks. Return a count as a tensor, and"
            " compute any other numbers outside the function.",
        )


def _invalid_call_error(exchange: Exchange, problem: str, hint: str) -> CollectivesError:
    return rank_error(exchange, "local_map", problem, hint)


def _versions(tensors: Sequence[Tensor]) -> list[int]:
    return [tensor_version(x) for x in tensors if not x.is_inference()]


# ---- gradients -----------------------------------------------------------------------------------


def _find_unused_inputs(
    outputs: Sequence[object], inputs_by_node: Mapping[Node, Tensor], exchange: Exchange
) -> list[Tensor]:
    """Walk the autograd graph back from the outputs, and return the inputs it never reaches.

    Raises:
        ArgumentError: The walk reached a leaf tensor, which would only get this rank's share of its
            gradient.
    """
    if not torch.is_grad_enabled():
        return []

    def edges_inside_function(node: Node) -> Sequence[object]:
        return () if node in inputs_by_node else node.next_functions

    recorded = [y for y in leaves_of_type(Tensor, outputs) if y.requires_grad]
    roots = [get_gradient_edge(y).node for y in recorded]
    visited = set(walk(roots, edges_inside_function))
    has_leaf = any(hasattr(node, "variable") for node in visited)  # Only AccumulateGrad has this.
    if has_leaf:
        problem = "the function uses a tensor that requires grad but wasn't passed as an argument"
        raise _invalid_call_error(exchange, problem, _PASS_AS_ARGUMENT)
    return [x for node, x in inputs_by_node.items() if node not in visited]


def _depend_on(unused: Sequence[Tensor], output: Tensor, *, is_summed: bool) -> Tensor:
    """Make ``output`` depend on the unused inputs, so that they get a zero gradient.

    Other ranks may have used those inputs, in which case they'll wait for this rank in backward.
    """
    # If the results are summed, another rank's term may require grad even if ours doesn't.
    may_require_grad = output.requires_grad or is_summed
    if not unused or not output.is_floating_point() or not may_require_grad:
        return output
    zeros = []
    for x in unused:
        # Summing an empty slice gives zero even if the input contains inf or NaN.
        no_elements = x.flatten()[:0]
        zeros.append(no_elements.sum().real)
    total = sum(zero.to(output.dtype) for zero in zeros)
    return output + total


# ---- check=True ----------------------------------------------------------------------------------


def _compare_with_single_process(
    mapped: _MappedFunction, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    """Raise unless the results and gradients match running the function on the full tensors."""
    unchecked = replace(mapped, check=False)
    actual = _observe(unchecked, args, kwargs)
    full_args = full_tensor(args)
    full_kwargs = full_tensor(kwargs)
    expected = _observe(mapped.function, full_args, full_kwargs)
    for name in expected:
        difference = _describe_difference(actual[name], expected[name])
        if difference is not None:
            sharded = next(filter(is_split, args))
            raise _invalid_call_error(
                layout_of(sharded).exchange,
                f"{name} differs from a single-process run {difference}",
                "Set in_dims to dimensions whose slices the function processes independently. If"
                " there aren't any, don't use local_map.",
            )


def _observe(
    function: Function, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Tensor]:
    """Call a function on copies of its arguments, and return everything to compare, by name."""
    args, kwargs = pytree.tree_map_only(Tensor, _copy_as_leaf, (args, kwargs))
    inputs = leaves_of_type(Tensor, (args, kwargs))
    result = function(*args, **kwargs)
    result = full_tensor(result)
    outputs = leaves_of_type(Tensor, result)

    effects = {}
    for index, y in enumerate(outputs):
        effects[f"result {index}"] = y
    # Compare the inputs too, since custom kernels can modify them without bumping their version
    # counters.
    for index, x in enumerate(inputs):
        effects[f"tensor {index} after the call"] = full_tensor(x)

    # Applying sin gives each element a different weight in the gradient.
    recorded = [y for y in outputs if y.requires_grad]
    losses = [y.sin().real.sum() for y in recorded]
    leaves = {index: x for index, x in enumerate(inputs) if x.requires_grad}
    if losses and leaves:
        leaf_tensors = list(leaves.values())
        grads = torch.autograd.grad(losses, leaf_tensors, materialize_grads=True)
        for index, grad in zip(leaves, grads, strict=True):
            effects[f"the gradient of tensor {index}"] = full_tensor(grad)
    return effects


def _copy_as_leaf(x: Tensor) -> Tensor:
    copy = x.detach().clone()
    return copy.requires_grad_(x.requires_grad)


def _describe_difference(actual: Tensor, expected: Tensor) -> str | None:
    """Describe how two tensors differ, or return ``None`` if they match up to rounding error."""
    if actual.shape != expected.shape:
        actual_shape = tuple(actual.shape)
        expected_shape = tuple(expected.shape)
        return f"in shape: got {actual_shape}, expected {expected_shape}"
    tolerance = 0.0
    is_rounded = expected.is_floating_point() or expected.is_complex()
    if is_rounded and expected.numel():
        # Require half of the dtype's digits to match, relative to the largest finite element.
        magnitudes = expected.detach().abs()
        largest = magnitudes.nan_to_num(posinf=0).max()
        eps = torch.finfo(expected.dtype).eps
        tolerance = float(largest) * eps**0.5
    is_wrong = ~torch.isclose(actual, expected, rtol=0, atol=tolerance, equal_nan=True)
    if not is_wrong.any():
        return None
    wrong_count = int(is_wrong.sum())
    return f"in {wrong_count} of {is_wrong.numel()} elements"
