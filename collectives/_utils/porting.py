"""Catches habits from ``torch.distributed`` that would mean something else in this library."""

from __future__ import annotations

import ast
import inspect
import linecache
import re
import sys
import traceback
import warnings
from collections.abc import Callable, Iterable
from types import CodeType
from typing import cast

import torch

from .call_site import CallSite, find_call_site
from .reporting import Ranked, rank_error, see_docs

# Matches the functions that create a tensor, such as torch.zeros, x.new_empty and x.clone.
_FACTORY = re.compile(r"(new_)?(zeros|ones|empty|full|tensor|arange|randn?|clone)(_like)?|.*Tensor")

_USE_PERMUTE = (
    "Make the same call on both ranks instead: received = permute(x, [(src, dst)]). The receiver"
    " passes its buffer as x and gets the data as the return value, while the sender gets zeros."
    f" {see_docs('howto/porting.md#send-recv-and-p2pop')}"
)
_REPLACEMENTS = {
    "send": _USE_PERMUTE,
    "recv": _USE_PERMUTE,
    "isend": _USE_PERMUTE,
    "irecv": _USE_PERMUTE,
    "barrier": "To wait for all ranks, call all_reduce(torch.zeros(1)).",
}
# People tend to just delete a rejected keyword, so this is our one chance to explain a difference.
_FOREIGN_KEYWORDS = {
    "sync_grads": (
        "This call is always differentiable, so detach x if you passed sync_grads=False. Unlike"
        " Lightning's all_gather, ours concatenates, so pass x[None] to stack."
    ),
    "reduce_op": "Unlike Fabric's all_reduce, ours takes op= and sums by default.",
    "group": (
        "An Exchange gets its group from the adapter, so pass group= there. Any rank that you pass"
        " to its operations is then a rank in that group."
    ),
}

# The call sites that we've already looked at. Hashing a code object is slow, so the keys use its
# id, and the values keep it alive so that the id can't be reused.
_seen: dict[tuple[int, int], CodeType] = {}


def reject_omitted_operation(owner: str, name: str) -> None:
    """Raise an AttributeError with a hint if ``name`` is an operation that we deliberately omit."""
    if name in _REPLACEMENTS:
        raise AttributeError(f"{owner} has no {name}. {_REPLACEMENTS[name]}")


def output_list_error(where: Ranked) -> Exception:
    """Return the error for ``all_gather(parts, x)``, which passes ``x`` as ``dim``."""
    hint = (
        "The result is returned, so there's no argument for an output tensor or list. To get one"
        " tensor per rank, use all_gather(x[None]).unbind()."
    )
    return rank_error(where, "all_gather", "dim must be an int, got a tensor", hint)


def explain_keywords(
    error: TypeError, function: Callable[..., object], used: Iterable[str]
) -> None:
    """Add a hint to ``error`` for each keyword in ``used`` that only other libraries accept."""
    accepted = inspect.signature(function).parameters
    for name in used:
        if name in _FOREIGN_KEYWORDS and name not in accepted:
            error.args = (f"{str(error).removesuffix('.')}. {_FOREIGN_KEYWORDS[name]}",)


def warn_if_discarded(function: str) -> None:
    """Warn if the user's call to ``function`` is a bare statement, like ``ring.all_reduce(x)``."""
    site = _find_new_call_site()
    if site is not None and _discards_result(site, function):
        message = (
            f"{function}: the result is unused, and unlike in torch.distributed, it isn't written"
            " into the input. After all_reduce or broadcast, call x.copy_(result). For other"
            " operations, use the return value. If you don't need the result, assign it to _."
        )
        _warn_at(site, message)


def warn_about_list(function: str) -> None:
    """Warn that ``function`` will split each tensor in a list, instead of sending one per rank."""
    site = _find_new_call_site()
    if site is not None:
        message = (
            f"{function}: each tensor in this list will be split across the ranks, whereas"
            " torch.distributed would send tensor i to rank i. For that, pass torch.cat(tensors)"
            " with sizes=[len(x) for x in tensors], which returns a single tensor. If you do want"
            " to split each tensor, pass a tuple."
        )
        _warn_at(site, message)


def _find_new_call_site() -> CallSite | None:
    """Return the user's call site, or ``None`` if we've seen it before or it's being compiled."""
    if torch.compiler.is_compiling():
        return None
    site = find_call_site()
    key = (id(site.code), site.offset)
    if site.code is None or key in _seen:
        return None
    _seen[key] = site.code
    return site


def _warn_at(site: CallSite, message: str) -> None:
    """Warn from the user's frame, so that a filter can match their module."""
    stack = [frame.f_code for frame, _ in traceback.walk_stack(sys._getframe())]
    warnings.warn(message, stacklevel=stack.index(cast("CodeType", site.code)) + 1)


def _discards_result(site: CallSite, function: str) -> bool:
    """Return whether the statement at ``site`` calls ``function`` and throws the result away.

    Returns ``False`` if the source isn't available.
    """
    try:
        linecache.checkcache(site.filename)  # The module may have been edited and reloaded.
        module = ast.parse("".join(linecache.getlines(site.filename)), site.filename)
    except Exception:  # noqa: BLE001 - A warning is never worth stopping the job.
        return False
    line = site.line
    for node in ast.walk(module):
        if not isinstance(node, ast.Expr) or not node.lineno <= line <= (node.end_lineno or 0):
            continue
        if node is module.body[-1]:  # A notebook displays the value of a cell's last statement.
            return False
        if _called_name(node.value) == function:
            return not _is_barrier(node.value)
    return False


def _is_barrier(node: ast.expr) -> bool:
    """Return whether a call's input is a temporary, as in ``all_reduce(torch.zeros(1))``."""
    match node:
        case ast.Call(ast.Attribute(ast.Call() as started, "wait")):
            return _is_barrier(started)
        case ast.Call(args=[ast.Constant(), *_]):
            return True
        case _:
            return any(_FACTORY.fullmatch(_called_name(child)) for child in ast.walk(node))


def _called_name(node: ast.AST) -> str:
    """Return the name of the function or method that ``node`` calls, or an empty string."""
    match node:
        case ast.Call(ast.Name(name) | ast.Attribute(attr=name)):
            return name
        case _:
            return ""
