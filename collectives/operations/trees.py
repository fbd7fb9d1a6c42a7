"""Flattening pytrees of tensors in an order that is the same on every rank.

Containers come from the registry of ``torch.utils._pytree``, so any class registered there can be
exchanged. Unlike ``tree_flatten``, this module also accepts unregistered dataclasses and container
subclasses, treats ``None`` as an empty subtree, and visits dictionaries in sorted key order, so
that ranks may insert their keys in different orders.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict, namedtuple
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from ..errors import ArgumentError
from ..utils.torch_internals import pytree
from ..utils.values import to_builtin

_MAX_DEPTH = 100
_SCALARS = (str, bytes, int, float, np.generic, Enum, torch.dtype)
_Builder = Callable[[list[Any]], Any]


class TreeSpec(NamedTuple):
    """The structure of a pytree. Two pytrees match if their signatures are equal.

    Args:
        signature: The container types, keys and static data, independent of key order. It is
            empty for a single tensor.
        size: The number of tensors.
        build: Creates the root container from its children. ``None`` for a tensor or ``None``.
        children: The position and spec of each child, in the order in which they are sent.
    """

    signature: str
    size: int
    build: _Builder | None = None
    children: tuple[tuple[int, TreeSpec], ...] = ()


def flatten(
    tree: object, leaves: list[Tensor], operation: str, path: tuple[str, ...] = ()
) -> TreeSpec:
    """Append the tensors of a pytree to ``leaves`` and return its spec.

    Raises:
        ArgumentError: If a leaf is neither a tensor nor ``None``. The message gives its path.
    """
    if isinstance(tree, Tensor):
        leaves.append(tree)
        return TreeSpec("", 1)
    if tree is None:
        return TreeSpec("None", 0)
    if len(path) > _MAX_DEPTH:
        raise ArgumentError(f"{operation}: the tree contains itself at tree{''.join(path[:8])}...")
    values, keys, static, build = _flatten_node(tree, operation, path)
    order = sorted(range(len(keys)), key=lambda i: keys[i]) if keys else range(len(values))
    children, entries = [], []
    for i in order:
        child = flatten(values[i], leaves, operation, (*path, f"[{keys[i] if keys else i}]"))
        children.append((i, child))
        entry = child.signature or "*"
        entries.append(f"{keys[i]}: {entry}" if keys else entry)
    signature = f"{type(tree).__name__}{static}({', '.join(entries)})"
    return TreeSpec(signature, sum([child.size for _, child in children]), build, tuple(children))


def unflatten(spec: TreeSpec, leaves: Iterator[Tensor]) -> Any:
    """Build a pytree from the next ``spec.size`` tensors of ``leaves``."""
    if spec.build is None:
        return next(leaves) if spec.size else None
    values = {i: unflatten(child, leaves) for i, child in spec.children}
    return spec.build([values[i] for i in range(len(values))])


def _flatten_node(
    node: Any, operation: str, path: tuple[str, ...]
) -> tuple[list[Any], list[str], str, _Builder]:
    """Return a container's children, their keys (if any), its static data, and its builder."""
    kind = type(node)
    is_namedtuple = (
        isinstance(node, tuple) and kind not in pytree.SUPPORTED_NODES and hasattr(node, "_fields")
    )
    if is_namedtuple or kind in pytree.SUPPORTED_NODES:
        registry_key: Any = namedtuple if is_namedtuple else kind
        registered = pytree.SUPPORTED_NODES[registry_key]
        values, context = registered.flatten_fn(node)
        keys, static = [], ""
        if kind in (dict, OrderedDict, defaultdict):
            keys = [repr(to_builtin(key)) for key in node]
        elif context is not None:
            static = f"<{_describe(kind._fields if is_namedtuple else context)}>"
        return list(values), keys, static, lambda new: registered.unflatten_fn(new, context)
    if isinstance(node, Mapping):
        names = list(node)
        values, keys = list(node.values()), [repr(to_builtin(name)) for name in names]
        return values, keys, "", lambda new: kind(dict(zip(names, new, strict=True)))
    if isinstance(node, (tuple, list)):
        return list(node), [], "", kind
    if is_dataclass(kind) and all(field.init for field in fields(node)):
        names = [field.name for field in fields(node)]
        values, keys = [getattr(node, name) for name in names], [repr(name) for name in names]
        return values, keys, "", lambda new: kind(**dict(zip(names, new, strict=True)))
    raise ArgumentError(
        f"{operation}: expected a tensor, or a tuple, list, dict or dataclass (without init=False"
        f" fields) of tensors, got {kind.__name__} at tree{''.join(path)}; convert it to a tensor,"
        " remove it, or register its class as a pytree node"
    )


def _describe(context: Any) -> str:
    """Describe the static data of a registered class for comparison between ranks.

    Opaque objects are described by their type only, because their ``repr`` may contain a memory
    address or a device index that legitimately differs between ranks.
    """
    if context is None or isinstance(context, _SCALARS):
        return repr(to_builtin(context))
    if isinstance(context, (tuple, list)):
        return f"({', '.join([_describe(item) for item in context])})"
    if isinstance(context, (Mapping, set, frozenset)):
        items = context.items() if isinstance(context, Mapping) else context
        return f"{{{', '.join(sorted([_describe(item) for item in items]))}}}"
    if is_dataclass(type(context)):
        return _describe([getattr(context, field.name) for field in fields(context)])
    return str(getattr(context, "__name__", type(context).__name__))
