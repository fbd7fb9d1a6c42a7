"""Registers the rules, and chooses one for each operation on a sharded tensor.

An operation passes through three levels:

1. A *function rule* runs above autograd, which derives its backward.
2. An *operator rule* runs below autograd, for an ATen operator of the forward or backward pass.
3. The *fallback* gathers the arguments, so a missing rule never changes a result.

A rule is called with the function or operator, followed by the arguments of the call. It passes the
call on by raising ``NoRuleError``, usually through :func:`require`, before it has written anything.
All ranks must take the same decision, so a condition may depend on shapes, dtypes, options and
layouts, but not on this rank's values or on its number of rows.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from functools import lru_cache, partial
from typing import Any, TypeVar

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from .. import torch_internals as internals
from ..torch_internals import Operator, OperatorPacket
from .gather_debug import RuleRejection, current_operation, current_rejection

Function = Callable[..., Any]
Rule = TypeVar("Rule", bound=Function)


class OpCategory(Enum):
    """A set of operations that share a rule without being listed."""

    VIEW = auto()
    INPLACE_VIEW = auto()  # For example, squeeze_.
    POINTWISE = auto()  # Those that ATen tags as such, except for random ones.
    ANY = auto()  # Its rule is the fallback.

    __hash__ = object.__hash__  # That of Enum is a Python function, and every call looks up ANY.


_FUNCTION_RULES: dict[Function | OpCategory, Function] = {}
_OPERATOR_RULES: dict[Operator | OperatorPacket | OpCategory, list[Function]] = {}

# These Python functions call others that have rules: directly, or by recomputing a checkpoint.
_CALLS_OTHER_FUNCTIONS = (
    Tensor.backward,
    torch.autograd.backward,
    torch.autograd.grad,
    F.multi_head_attention_forward,
)


class NoRuleError(Exception):
    """Raised by a rule that does not apply to its arguments. The message says what it needs."""


def require(condition: object, need: str) -> None:
    """Pass the call on to the next rule unless ``condition`` holds.

    Args:
        condition: Whether the rule applies.
        need: Completes the sentence "The rule needs ...", as in "unsharded features". If the call
            ends in a gather, the user reads this in the ``GatherWarning``.
    """
    if not condition:
        raise NoRuleError(need)


def function_rule(*functions: Function | OpCategory) -> Callable[[Rule], Rule]:
    """Register a rule for functions and methods, such as ``torch.sum`` and ``Tensor.sum``.

    Keywords are normalized: ``input=`` becomes the first positional argument, and ``axis=`` becomes
    ``dim=``. A call that has ``out=``, or that does not fit the rule's signature, is passed on.

    Raises:
        TypeError: An argument is not a function, or already has a rule.
    """

    def register(rule: Rule) -> Rule:
        for function in functions:
            if not callable(function) and function is not OpCategory.ANY:
                raise TypeError(f"function_rule: expected a function of torch, got {function!r}")
            if function in _FUNCTION_RULES:
                raise TypeError(f"function_rule: {function!r} already has a rule")
            _FUNCTION_RULES[function] = rule
        return rule

    return register


def operator_rule(*operators: Operator | OperatorPacket | OpCategory) -> Callable[[Rule], Rule]:
    """Register a rule for operators, such as ``aten.flip``, or one overload, as ``aten.max.dim``.

    A call tries the rules for its overload, then its operator, then its :class:`OpCategory`.
    Several rules of one operator are tried in the order of their registration, so they belong in
    one module. Overloads with ``out=`` always take the fallback.

    Raises:
        TypeError: An argument is not an operator.
    """

    def register(rule: Rule) -> Rule:
        for operator in operators:
            known: object = operator
            if not isinstance(known, Operator | OperatorPacket | OpCategory):
                raise TypeError(f"operator_rule: expected an operator of aten, got {known!r}")
            _OPERATOR_RULES.setdefault(operator, []).append(rule)
        _rules_of_operator.cache_clear()
        return rule

    return register


def call_function(func: Function, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run a call that has reached ``__torch_function__``."""
    if func in _CALLS_OTHER_FUNCTIONS:
        return internals.without_torch_function_check(func)(*args, **kwargs)
    rule = _FUNCTION_RULES.get(func)
    pass_to_operators = _FUNCTION_RULES[OpCategory.ANY]
    with internals.disable_subclass_functions():
        if rule is None:
            return pass_to_operators(func, *args, **kwargs)

        operation_token = current_operation.set(func)
        try:
            return _call_function_rule(rule, func, args, kwargs)
        except NoRuleError as error:
            rejection = RuleRejection(func, need=str(error))
        finally:
            current_operation.reset(operation_token)

        rejection_token = current_rejection.set(rejection)
        try:
            return pass_to_operators(func, *args, **kwargs)
        finally:
            current_rejection.reset(rejection_token)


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
        # Binding the arguments is slow, so it is done only to explain an error.
        require(_accepts(rule, (func, *args), options), "another overload of the function")
        raise


def _accepts(rule: Function, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    try:
        inspect.signature(rule).bind(*args, **kwargs)
    except TypeError:
        return False
    return True


def call_operator(func: Operator, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run a call that has reached ``__torch_dispatch__``."""
    try_rules = partial(_try_rules, func, args, kwargs, is_grad_enabled=torch.is_grad_enabled())
    operation_token = current_operation.set(func)
    try:
        return internals.call_inside_torch_dispatch(try_rules)
    finally:
        current_operation.reset(operation_token)


def _try_rules(
    func: Operator, args: Sequence[Any], kwargs: Mapping[str, Any], *, is_grad_enabled: bool
) -> Any:
    *rules, fallback = _rules_of_operator(func)
    rejection = current_rejection.get()  # A function rule may have passed this call on.
    for rule in rules:
        try:
            return rule(func, *args, **kwargs)
        except NoRuleError as error:  # noqa: PERF203 - Few operators have two rules.
            rejection = RuleRejection(func, need=str(error))

    rejection_token = current_rejection.set(rejection)
    try:
        # Some kernels, such as that of LSTM, prepare their backward only in grad mode.
        with torch.set_grad_enabled(is_grad_enabled):
            return fallback(func, *args, **kwargs)
    finally:
        current_rejection.reset(rejection_token)


@lru_cache(maxsize=4096)
def _rules_of_operator(func: Operator) -> list[Function]:
    """Return the rules to try in turn. The last one never passes the call on."""
    # Autograd replaces such an operator by its definition, so it arrives only in inference mode.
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
    if func.namespace != "aten":  # The tags of other libraries' operators may be wrong.
        return None
    if torch.Tag.inplace_view in func.tags:
        return OpCategory.INPLACE_VIEW
    if func.is_view:
        return OpCategory.VIEW
    is_random = torch.Tag.nondeterministic_seeded in func.tags
    if torch.Tag.pointwise in func.tags and not is_random:
        return OpCategory.POINTWISE
    return None
