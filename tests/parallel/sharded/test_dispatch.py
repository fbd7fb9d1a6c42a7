"""Rules are registered by operator, are tried in order, and say why they pass a call on."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import Tensor

from collectives.errors import ArgumentError
from collectives.parallel.sharded import dispatch
from collectives.parallel.sharded.dispatch import OpCategory, function_rule, operator_rule, require
from tests.support.sharded import Function, gather_debug_mode, noise, on_mesh

aten = torch.ops.aten
FIELD = noise(1, 2, 4, 4)


@pytest.fixture(autouse=True)
def temporary_rules(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    operator_rules = {key: list(rules) for key, rules in dispatch._OPERATOR_RULES.items()}
    monkeypatch.setattr(dispatch, "_OPERATOR_RULES", operator_rules)
    monkeypatch.setattr(dispatch, "_FUNCTION_RULES", dict(dispatch._FUNCTION_RULES))
    yield
    dispatch._rules_of_operator.cache_clear()


def rejecting(need: str, calls: list[str]) -> Function:
    def rule(*_args: object, **_kwargs: object) -> None:
        calls.append(need)
        require(False, need)

    return rule


def test_only_operators_and_functions_can_have_rules() -> None:
    wrong: Any
    for wrong in ("flip", torch.flip, None):
        with pytest.raises(TypeError, match="expected an operator"):
            operator_rule(wrong)(print)
    for wrong in ("sum", None, OpCategory.VIEW):
        with pytest.raises(TypeError, match="expected a function"):
            function_rule(wrong)(print)
    with pytest.raises(TypeError, match="already has a rule"):
        function_rule(torch.sum)(print)


def test_levels_are_tried_from_the_function_down_to_the_kind() -> None:
    calls: list[str] = []
    on_mesh(lambda split: split().sin(), FIELD, (2,))  # New rules must replace cached ones.
    operator_rule(aten.sin)(rejecting("operator", calls))
    operator_rule(aten.sin.default)(rejecting("overload", calls))
    function_rule(Tensor.sin)(rejecting("function", calls))
    with gather_debug_mode("error"):
        on_mesh(lambda split: split().sin(), FIELD, (2,))
    assert calls == ["function", "overload", "operator"] * 2


def test_a_gather_names_what_the_last_rule_needed() -> None:
    def messages(split: Function) -> list[str]:
        found = []
        for function in (Tensor.tril, torch.tril, Tensor.triu, torch.linalg.qr):
            with pytest.raises(ArgumentError) as error:
                function(split())
            found.append(str(error.value))
        return found

    function_rule(Tensor.tril, Tensor.triu)(rejecting("luck", []))
    operator_rule(aten.triu)(rejecting("patience", []))
    with gather_debug_mode("error"):
        method, function, both, without_rule = on_mesh(messages, FIELD, (2,))[0]
    assert "To stay sharded, tril needs luck." in method
    assert "To stay sharded, aten.triu needs patience." in both
    assert "To stay sharded" not in function + without_rule


def test_another_overload_is_passed_on_but_an_error_in_the_rule_is_not() -> None:
    @function_rule(torch.add)
    def rule(_: Function, _x: Tensor, _other: Tensor) -> None:
        raise TypeError("a bug in the rule")

    def program(split: Function) -> None:
        assert torch.add(split(), FIELD, alpha=2).equal(FIELD * 3)
        with pytest.raises(TypeError, match="a bug in the rule"):
            torch.add(split(), FIELD)

    on_mesh(program, FIELD, (2,))
