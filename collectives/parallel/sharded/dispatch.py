"""Registers the rules and dispatches each operation on a sharded tensor to one of them.

An operation can be handled at three levels, which are tried in order:

1. A *function rule* runs above autograd, so autograd derives its backward pass.
2. An *operator rule* runs below autograd and handles an ATen operator, in forward or backward.
3. The *fallback* gathers the arguments, so results are correct even if there's no rule.

A rule receives the function or operator, followed by the call's arguments. To *decline* the call
and let the next rule handle it, a rule raises ``NoRuleError``, usually via :func:`require`. It must
do so before modifying anything. All ranks must make the same decision, so a condition may depend on
shapes, dtypes, options and layouts, but not on this rank's values or how many rows it has.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from functools import lru_cache, partial
from typing import Any

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor
from torch.overrides import redispatch_function

from .. import torch_internals as internals
from ..torch_internals import Operator, OperatorPacket
from .gather_debug import RuleRejection, current_operation, current_rejection

type Function = Callable[..., Any]


class OpCategory(Enum):
    """A category of operations that share a rule, so they don't have to be listed individually."""

    VIEW = auto()
    INPLACE_VIEW = auto()  # For example, squeeze_.
    POINTWISE = auto()  # Operators with ATen's pointwise tag, except random ones.
    ANY = auto()  # Matches everything. The fallback is registered for this category.

    # Use a faster hash. Enum.__hash__ is written in Python, and we use ANY as a dict key every time
    # we dispatch a call.
    __hash__ = object.__hash__


_FUNCTION_RULES: dict[Function | OpCategory, Function] = {}
_OPERATOR_RULES: dict[Operator | OperatorPacket | OpCategory, list[Function]] = {}

# These Python functions call other functions that have rules, either directly or when they
# recompute an activation checkpoint.
_CALLS_OTHER_FUNCTIONS = (
    Tensor.backward,
    torch.autograd.backward,
    torch.autograd.grad,
    F.multi_head_attention_forward,
)


class NoRuleError(Exception):
    """Raised when a rule can't handle a call. The message states what the rule requires."""


def require(condition: object, need: str) -> None:
    """Decline the call unless ``condition`` is true, so that the next rule handles it.

    Args:
        condition: Whether the rule applies.
        need: Completes the sentence "The rule needs ...", e.g. "unsharded features". If the call
            ends up gathering a tensor, this text appears in the ``GatherWarning``.
    """
    if not condition:
        raise NoRuleError(need)


def function_rule[Rule: Function](*functions: Function | OpCategory) -> Callable[[Rule], Rule]:
    """Register a rule for functions and methods, such as ``torch.sum`` and ``Tensor.sum``.

    Keyword arguments are normalized: ``input=`` becomes the first positional argument, and
    ``axis=`` becomes ``dim=``. The rule is skipped for calls that use ``out=`` or don't match its
    signature.

    Raises:
        TypeError: An argument is not a function, or already has a rule.
    """

    def register(rule: Rule) -> Rule:
        for function in functions:
            if not callable(function) and function is not OpCategory.ANY:
                raise TypeError(f"function_rule: expected a function from torch, got {function!r}")
            if function in _FUNCTION_RULES:
                raise TypeError(f"function_rule: {function!r} already has a rule")
            _FUNCTION_RULES[function] = rule
        return rule

    return register


def operator_rule[Rule: Function](
    *operators: Operator | OperatorPacket | OpCategory,
) -> Callable[[Rule], Rule]:
    """Register a rule for operators (e.g. ``aten.flip``) or overloads (e.g. ``aten.max.dim``).

    We first try the rules for a call's overload, then for its operator, then for its
    :class:`OpCategory`. If an operator has multiple rules, they're tried in the order they were
    registered, so keep them in the same module. Overloads with ``out=`` always use the fallback.

    Raises:
        TypeError: An argument is not an operator.
    """

    def register(rule: Rule) -> Rule:
        for operator in operators:
            known: object = operator
            if not isinstance(known, Operator | OperatorPacket | OpCategory):
                raise TypeError(
                    f"operator_rule: expected an operator from torch.ops.aten, got {known!r}"
                )
            _OPERATOR_RULES.setdefault(operator, []).append(rule)
        _rules_of_operator.cache_clear()
        return rule

    return register


def call_function(func: Function, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Dispatch a call that ``__torch_function__`` intercepted."""
    if func in _CALLS_OTHER_FUNCTIONS:
        return redispatch_function(func, (), args, kwargs)
    rule = _FUNCTION_RULES.get(func)
    pass_to_operators = _FUNCTION_RULES[OpCategory.ANY]
    with internals.disable_subclass_functions():
        if rule is None:
            return pass_to_operators(func, *args, **kwargs)

        try:
            with current_operation.set(func):
                return _call_function_rule(rule, func, args, kwargs)
        except NoRuleError as error:
            rejection = RuleRejection(func, need=str(error))

        with current_rejection.set(rejection):
            return pass_to_operators(func, *args, **kwargs)


def _call_function_rule(
    rule: Function, func: Function, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    options = dict(kwargs)
    if "axis" in options:
        options["dim"] = options.pop("axis")
    if "input" in options and not args:
        args = (options.pop("input"),)
    require(options.pop("out", None) is None, "a call without out=")
    try:
        return rule(func, *args, **options)
    except TypeError:
        # Binding arguments is slow, so we only check the signature after a TypeError.
        require(_accepts(rule, (func, *args), options), "a different overload of the function")
        raise


def _accepts(rule: Function, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    try:
        inspect.signature(rule).bind(*args, **kwargs)
    except TypeError:
        return False
    return True


def call_operator(func: Operator, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Dispatch a call that ``__torch_dispatch__`` intercepted."""
    try_rules = partial(_try_rules, func, args, kwargs, is_grad_enabled=torch.is_grad_enabled())
    with current_operation.set(func):
        return internals.call_inside_torch_dispatch(try_rules)


def _try_rules(
    func: Operator, args: Sequence[Any], kwargs: Mapping[str, Any], *, is_grad_enabled: bool
) -> Any:
    *rules, fallback = _rules_of_operator(func)
    rejection = current_rejection.get()  # A function rule may already have declined this call.
    for rule in rules:
        try:
            return rule(func, *args, **kwargs)
        except NoRuleError as error:
            rejection = RuleRejection(func, need=str(error))

    # Some kernels, such as LSTM's, only save what backward needs if grad mode is on.
    with current_rejection.set(rejection), torch.set_grad_enabled(is_grad_enabled):
        return fallback(func, *args, **kwargs)


@lru_cache(maxsize=4096)
def _rules_of_operator(func: Operator) -> list[Function]:
    """Return the rules to try, in order. The last one never declines a call."""
    # Autograd normally decomposes composite operators, so we only see them in inference mode.
    if internals.is_composite(func):
        return [internals.call_composite]
    rules = []
    if not internals.has_out_argument(func):
        rules += _OPERATOR_RULES.get(func, [])
        rules += _OPERATOR_RULES.get(func.overloadpacket, [])
        kind = _category_of(func)
        if kind is not None:
            rules += _OPERATOR_RULES[kind]
    return rules + _OPERATOR_RULES[OpCategory.ANY]


def _category_of(func: Operator) -> OpCategory | None:
    if func.namespace != "aten":  # We can't trust the tags on other libraries' operators.
        return None
    if torch.Tag.inplace_view in func.tags:
        return OpCategory.INPLACE_VIEW
    if func.is_view:
        return OpCategory.VIEW
    is_random = torch.Tag.nondeterministic_seeded in func.tags
    if torch.Tag.pointwise in func.tags and not is_random:
        return OpCategory.POINTWISE
    return None
