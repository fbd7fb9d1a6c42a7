"""Generates random programs, subject to rules that mirror PyTorch's and the library's limits.

Each program first picks a subset of features and then uses those heavily. This makes any two
features more likely to interact than if every statement chose from all of them (Groce et al. 2012,
"Swarm testing").

Caching bugs only show up when a call resembles an earlier one, so half of the programs repeat their
calls with one thing changed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import count
from typing import NamedTuple

import torch
from hypothesis import strategies as st

from .choices import Choices
from .grid import Grid
from .local import ALWAYS_TRAINED, FINITE, KEPT, LAYOUTS, LEAVES, POISONS, SHAPE, Expression
from .operations import COMMON_KINDS, KINDS, Operation, PointToPoint, RingPass, SameLoss, Shift
from .program import (
    Call,
    Checkpoint,
    Compute,
    Ending,
    Grad,
    InputForm,
    Join,
    Limit,
    Program,
    Ranks,
    Statement,
    Step,
    Wait,
    flattened,
)

_FILLS = (0, 7, -2)  # Integers, because a pytree may also contain integer tensors.


@st.composite
def programs(
    draw: st.DrawFn,
    sizes: Sequence[int] = (2, 2, 2, 2, 1, 3, 3, 3, 3, 4, 4, 4, 5, 5),
    limits: Sequence[Limit | None] = (None,),
    uses_ddp: bool = False,
) -> Program:
    """Generate a program that may violate one of ``limits``. ``None`` means a correct program."""
    choose = Choices(draw)
    breaks = choose.one_of(limits)
    size = choose.one_of([size for size in sizes if size > 1 or not breaks])
    features = _Features(choose, size, breaks, uses_ddp=uses_ddp)
    frozen = features.frozen_leaves()
    steps: list[Step] = []

    def prepend_step() -> None:
        steps.insert(0, _StepWriter(features).write(before=steps[0].ending if steps else None))

    choose.repeat(prepend_step, 1, features.length, features.length / 2)
    algorithm = choose.one_of(["direct", "packed", "ring", "doubling"])
    schedule = choose.one_of(range(50))
    rereads = choose.chance(0.6)
    slow_rank = choose.one_of([None, *features.ranks]) if features.has_async else None
    return Program(size, frozen, steps, algorithm, schedule, uses_ddp, breaks, rereads, slow_rank)


class _Signature(NamedTuple):
    """Everything about a call that one of the library's caches could use as a key."""

    api: str
    operation: Operation
    form: InputForm
    no_grad: Ranks
    is_async: bool


class _Features:
    """The features that a program uses, including any needed to violate its chosen limit."""

    def __init__(self, choose: Choices, size: int, breaks: Limit | None, *, uses_ddp: bool) -> None:
        self.choose = choose
        self.ranks = tuple(range(size))
        self.breaks = breaks
        self.uses_ddp = uses_ddp
        self.names = (f"v{number}" for number in count(1))
        # The probability of adding another statement. Programs that violate a limit are kept short,
        # since otherwise an error from one statement could mask a silent bug in another.
        self.length = 0.65 if breaks in (None, Limit.WAITS) else choose.one_of([0.1, 0.5])

        styles = [["exchange"]] * 4 + [["functional"]] * 2 + [["exchange", "functional"]]
        self.apis = choose.one_of(styles)
        self.kinds = KINDS if choose.chance(0.7) else COMMON_KINDS
        self.has_async = breaks in (Limit.WAITS, Limit.PENDING) or choose.chance(0.4)
        wants_grad = not uses_ddp and choose.chance(0.2 if breaks else 0.5)
        self.has_grad = breaks is Limit.TORCH_GRAD or wants_grad
        self.has_torch_grad = breaks is Limit.TORCH_GRAD or (self.has_grad and choose.chance(0.3))
        self.joins = "exchange" in self.apis and (self.has_grad or not choose.chance(0.2))

        # The possible values of use_reentrant. DDP doesn't support True with
        # find_unused_parameters.
        kinds = [[False]] if uses_ddp else [[False], [True], [False, True], [bool(breaks)]]
        self.checkpoints = []
        if breaks in (Limit.PENDING, Limit.CONSTANT_INPUTS):
            self.checkpoints = [True]
        elif self.has_grad and choose.chance(0.3):
            self.checkpoints = [False]
        elif breaks is Limit.CHECKPOINT or choose.chance(0.1 if self.has_grad else 0.5):
            self.checkpoints = choose.one_of(kinds)

        # `join` doesn't cover a torch.autograd.grad pass or gradients of `functional` calls.
        self.needs_equal_graphs = (self.has_torch_grad and breaks is not Limit.TORCH_GRAD) or (
            self.has_grad and "functional" in self.apis and breaks is not Limit.UNUSED
        )
        self.ranks_differ = not self.needs_equal_graphs and (bool(breaks) or choose.chance(0.75))
        # If every rank uses a call's result, misusing an activation checkpoint is always reported.
        # To look for silent failures, have some ranks ignore the result.
        hides_checkpoint = breaks in (Limit.CHECKPOINT, Limit.CONSTANT_INPUTS) and not self.has_grad
        self.ignores_results = breaks in (Limit.UNUSED, Limit.TORCH_GRAD) or hides_checkpoint
        keeps_none = self.apis == ["exchange"] and True not in self.checkpoints
        is_all_joined = self.joins and not self.has_torch_grad
        self.has_poison = keeps_none and is_all_joined and choose.chance(0.4)

        # In real jobs, ranks often differ in multiple ways at once, e.g. pipeline stages.
        cut = choose.one_of(range(1, max(size, 2)))
        self.early_ranks, self.late_ranks = self.ranks[:cut], self.ranks[cut:]
        has_stages = self.ranks_differ and choose.chance(0.6 if self.ignores_results else 0.25)
        self.without_loss = self.early_ranks if has_stages else ()

        self.has_repeats = choose.chance(0.25 if breaks else 0.5)
        self.signatures: list[_Signature] = []  # Every call so far, across all steps.
        self.has_layouts = choose.chance(0.4)
        self.changes_results = choose.chance(0.4)
        # Use float32 in only a few programs, because its looser tolerance could hide small errors.
        further_dtypes = [[], [], [], [torch.complex128], [torch.complex128], [torch.float32]]
        self.dtypes = [torch.float64, *choose.one_of(further_dtypes)]

    def some_ranks(self) -> Ranks:
        if self.choose.chance(0.3):
            return self.choose.some_of(self.ranks, 0.5) or self.late_ranks
        return self.early_ranks

    def frozen_leaves(self) -> dict[str, Ranks]:
        leaves = [leaf for leaf in LEAVES if leaf != ALWAYS_TRAINED]
        if not self.ranks_differ or self.uses_ddp:
            return dict.fromkeys(self.choose.some_of(leaves, 0.15), self.ranks)
        if self.choose.chance(0.6 if self.without_loss else 0.15):
            return dict.fromkeys(leaves, self.late_ranks)
        return {leaf: self.some_ranks() for leaf in self.choose.some_of(leaves, 0.3)}

    def by_rank[T](self, generate: Callable[[], T]) -> tuple[T, ...]:
        if self.ranks_differ and self.choose.chance(0.6):
            return tuple(generate() for _ in self.ranks)
        return (generate(),) * len(self.ranks)


def _others[T](options: Sequence[T], current: T) -> list[T]:
    return [option for option in options if option != current]


def _fitted(form: InputForm, api: str, operation: Operation) -> InputForm:
    """Return the closest input form that the operation accepts."""
    takes_pytree = operation.takes == "pytree" and api == "exchange"
    if operation.takes == "pair":
        form = form._replace(detached=(*form.detached, ())[:2])
    elif not takes_pytree:
        form = form._replace(detached=form.detached[:1])
    if not takes_pytree or len(form.detached) == 1:
        form = form._replace(is_bulky=False)
    if form.dtype.is_complex and not operation.takes_complex():
        form = form._replace(dtype=torch.float64)
    return form


class _StepWriter:
    """Generates the statements for one step.

    Attributes:
        finite: The variables that a loss may use.
        poisoned: The variables that may only feed into unused results.
        owed: The variables that every rank's loss must use, because no ``join`` covers them.
        in_flight: The calls that no rank has waited for yet, in the order they were started.
        needs_backward: Whether the step has an activation checkpoint that only works in a backward
            pass without ``inputs``.
    """

    def __init__(self, features: _Features) -> None:
        self.features = features
        self.choose = features.choose
        self.apis = features.apis
        self.body: list[Statement] = []
        self.finite = list(LEAVES)
        self.poisoned: list[str] = []
        self.owed: list[str] = []
        self.grad_inputs = list(LEAVES)
        self.in_flight: list[Call] = []
        self.enclosing: list[bool] = []  # The use_reentrant value of each enclosing checkpoint.
        self.needs_backward = False

    def write(self, before: Ending | None) -> Step:
        """Generate a step.

        Steps are generated last to first. ``before`` is how the following step ends, or ``None`` if
        this is the program's last step.
        """
        features, choose = self.features, self.choose
        self.statements(most=4)
        if features.has_grad:
            choose.repeat(self.grad, 0.9, features.length * 0.8, features.length * 0.6)
        self.wait(choose.some_of(self.in_flight, 0.85))
        output = self.output()

        endings: list[Ending] = ["backward"] * 3
        if not features.uses_ddp and not self.needs_backward and not self.in_flight:
            endings.append("exchange.grad")
        is_closed = features.joins or "exchange" not in features.apis
        if before == "backward" and is_closed and not features.uses_ddp:
            endings.append("backward after the next step")
        if before is not None:
            endings.append("no backward")
        ending = choose.one_of(endings)
        joins = features.joins and ending.startswith("backward")
        # Anything that a step leaves on the token chain becomes part of the next backward pass.
        may_leave = features.joins and not self.owed and not features.has_torch_grad
        logs_loss = may_leave and ending in ("backward", "no backward") and choose.chance(0.25)
        is_marked = choose.chance(0.4) or (ending == "no backward" and not may_leave)
        accumulates = ending == "backward" and before is not None and choose.chance(0.4)
        return Step(self.body, output, joins, ending, logs_loss, is_marked, accumulates)

    def statements(self, most: int) -> None:
        self.choose.repeat(self.statement, 1, *[self.features.length] * (most - 1))

    def statement(self) -> None:
        usual = 0.8 if self.features.breaks else 0.5
        if self.features.checkpoints and self.choose.chance(0.1 if self.enclosing else usual):
            self.checkpoint()
        else:
            self.calls()
        if self.features.breaks is not Limit.WAITS:
            self.wait(self.choose.some_of(self.in_flight, 0.4))

    # ---- local computation -----------------------------------------------------------------------

    def compute(self, expressions: tuple[Expression, ...]) -> str:
        target = next(self.features.names)
        self.body.append(Compute(target, expressions))
        return target

    def recent(self, names: Sequence[str]) -> str:
        """Pick a variable, favoring the most recent one so that calls form chains."""
        return self.choose.one_of(names) if self.choose.chance(0.5) else names[-1]

    def operand(self) -> str:
        """Return an input for a call."""
        features, choose = self.features, self.choose
        if not choose.chance(0.6):
            return self.recent(self.finite)
        is_poisoned = features.has_poison and choose.chance(0.35)
        functions = [*POISONS, *FINITE] if is_poisoned else list(FINITE)
        names = self.finite + self.poisoned if is_poisoned else self.finite
        # Some operands model the state of a simulation, which a later statement can differentiate
        # with respect to. They depend on ALWAYS_TRAINED, so they require grad in both the
        # distributed run and the single-process reference.
        is_state = features.has_grad and not is_poisoned and choose.chance(0.3)

        def expression() -> Expression:
            if is_state:
                return Expression("sin", (self.recent(names), ALWAYS_TRAINED))
            return Expression(choose.one_of(functions), (self.recent(names), *self.few(names)))

        target = self.compute(features.by_rank(expression))
        if is_poisoned:
            self.poisoned.append(target)
        if is_state:
            self.grad_inputs.append(target)
        return target

    def few(self, names: Sequence[str]) -> list[str]:
        return [self.choose.one_of(names)] if self.choose.chance(0.3) else []

    def output(self) -> str:
        """Return a variable to compute a loss from."""
        features, choose = self.features, self.choose
        required = [] if features.ignores_results else list(self.owed)
        if features.uses_ddp:  # DDP needs a backward pass on every rank.
            required.append(ALWAYS_TRAINED)
        optional = [name for name in self.finite if name not in (*required, *LEAVES)]

        def expression() -> Expression:
            chosen = [*choose.some_of(optional[:-1], 0.5), *choose.some_of(optional[-1:], 0.8)]
            return Expression("sin", (*required, *chosen, *self.few(LEAVES)))

        expressions = list(features.by_rank(expression))
        for rank in features.without_loss:
            expressions[rank] = Expression("sin", tuple(required))
        return self.compute(tuple(expressions))

    # ---- calls -----------------------------------------------------------------------------------

    def is_joined(self, api: str) -> bool:
        """Return whether every backward pass will reach this call, even if its result is unused."""
        features = self.features
        is_chained = api == "exchange" and not any(self.enclosing)
        return is_chained and features.joins and not features.has_torch_grad

    def grid(self, api: str) -> Grid:
        size = len(self.features.ranks)
        shape: tuple[int, ...] = (size,)
        if api == "exchange" and self.choose.chance(0.6 if size == 4 else 0.15):
            shape = (2, size // 2) if size % 2 == 0 else (1, size)
            if self.choose.chance(0.25):
                shape = tuple(self.choose.shuffled([*shape, 1]))
        periodic = tuple(not self.choose.chance(0.5) for _ in shape)
        return Grid(shape, periodic, self.choose.one_of(range(len(shape))))

    def operation(self, api: str) -> Operation:
        features, choose = self.features, self.choose
        earlier = [x.operation for x in self.body if isinstance(x, Call) and x.api == api]
        if earlier and choose.chance(0.4 if features.breaks else 0.15):
            return earlier[-1]  # Identical calls are the most likely to get mixed up.
        kinds = [kind for kind in features.kinds if api in kind.apis]
        if features.has_async and choose.chance(0.5):
            kinds = [kind for kind in kinds if kind.has_async]
        if features.ranks_differ or features.breaks:
            kinds = [kind for kind in kinds if kind is not SameLoss]
        elif api == "functional" and not features.has_grad and choose.chance(0.4):
            kinds = [SameLoss]  # Few programs can use these, so favor them when possible.
        operation = choose.one_of(kinds).generate(choose, self.grid(api))
        operation.ndim = choose.one_of([2, 2, 2, 2, 2, 1, 1, 4])
        if isinstance(operation, PointToPoint) and api == "exchange":
            operation.fill = choose.one_of([0, *_FILLS])
        return operation

    def allowed(self, api: str, operation: Operation) -> Operation:
        """Return the operation, or a substitute if the program isn't allowed to call it here."""
        features = self.features
        # In PyTorch, second derivatives don't flow through an empty chunk of a split vector.
        if not operation.takes_any_ndim() or (operation.ndim == 1 and features.needs_equal_graphs):
            operation = replace(operation, ndim=2)
        may_only_send = self.is_joined(api) and not features.needs_equal_graphs
        lacks_join = operation.needs_join(api) and not may_only_send
        lacks_reference = features.has_grad and not operation.is_plain_autograd()
        if lacks_reference or (lacks_join and not features.ignores_results):
            return Shift.generate(self.choose, operation.grid)
        return operation

    def layouts(self) -> tuple[str, ...]:
        return self.features.by_rank(lambda: self.choose.one_of(list(LAYOUTS)))

    def new_signature(self) -> _Signature:
        features, choose = self.features, self.choose
        api = choose.one_of(self.apis)
        operation = self.operation(api)
        detached: list[Ranks] = [()]
        if operation.takes == "pair" or choose.chance(0.4):
            detached.append(features.ranks if features.has_repeats and choose.chance(0.3) else ())
        layouts = ("plain",) * len(features.ranks)
        if features.has_layouts and choose.chance(0.5):
            layouts = self.layouts()
        form = InputForm(
            tuple(detached), choose.one_of(features.dtypes), layouts, choose.chance(0.3)
        )
        no_grad = features.ranks if choose.chance(0.05) else ()
        return _Signature(api, operation, form, no_grad, features.has_async and choose.chance(0.8))

    def varied(self, signature: _Signature) -> _Signature:
        """Return a variation of the signature for a repeated call.

        At most one thing is changed. If nothing is, the two calls only differ in their input
        values.
        """
        features, choose = self.features, self.choose
        api, operation, form, no_grad, is_async = signature
        changes = ["nothing", "argument", "argument", "requires_grad", "layout", "grad mode"]
        if isinstance(operation, PointToPoint) and api == "exchange":
            changes += ["fill"] * 2
        if len(operation.grid.shape) > 1:
            changes += ["axis"] * 4
        if len(features.dtypes) > 1:
            changes += ["dtype", "layout"]
        if len(form.detached) > 1:
            changes += ["requires_grad", "structure"]
        if is_async:
            changes += ["nothing"] * 2  # Identical in-flight calls might wrongly share a buffer.
        if features.has_async:
            changes.append("async_op")

        change = choose.one_of(changes)
        if change == "argument":
            operation = operation.with_other_argument(choose)
        elif change == "axis":
            axis = choose.one_of(_others(range(len(operation.grid.shape)), operation.grid.axis))
            operation = operation.along(choose, axis)
        elif change == "fill" and isinstance(operation, PointToPoint):
            operation = replace(operation, fill=choose.one_of(_others(_FILLS, operation.fill)))
        elif change == "dtype":
            form = form._replace(dtype=choose.one_of(_others(features.dtypes, form.dtype)))
        elif change == "layout":
            form = form._replace(layouts=self.layouts())
        elif change == "requires_grad":
            form = form._replace(detached=self.other_detached(form.detached))
        elif change == "structure":
            form = form._replace(detached=form.detached[:1])
        elif change == "grad mode":
            no_grad = () if no_grad else features.ranks
        elif change == "async_op":
            is_async = not is_async
        return _Signature(api, operation, form, no_grad, is_async)

    def other_detached(self, detached: tuple[Ranks, ...]) -> tuple[Ranks, ...]:
        """Change which inputs are detached, or on which ranks."""
        features = self.features
        if detached != detached[::-1]:
            return detached[::-1]  # Swapping keeps the number of gradients the same.
        if detached[0]:
            return ((), *detached[1:])
        is_partial = features.ranks_differ and self.choose.chance(0.5)
        return (features.some_ranks() if is_partial else features.ranks, *detached[1:])

    def calls(self) -> None:
        """Generate a call, possibly followed by some variations of it."""
        features, choose = self.features, self.choose

        def repeat_latest() -> None:
            self.call(self.varied(features.signatures[-1]))

        earlier = [signature for signature in features.signatures if signature.api in self.apis]
        if features.has_repeats and earlier and choose.chance(0.4):
            self.call(self.varied(choose.one_of(earlier)))
        else:
            self.call(self.new_signature())
        if features.has_repeats:
            choose.repeat(repeat_latest, 0.75, 0.35)

    def call(self, signature: _Signature) -> None:
        features, choose = self.features, self.choose
        api, operation, form, no_grad, is_async = signature
        operation = self.allowed(api, operation)
        form = _fitted(form, api, operation)
        features.signatures.append(signature._replace(operation=operation, form=form))
        inputs = tuple(self.operand() for _ in form.detached)
        targets = tuple(next(features.names) for _ in inputs)

        # Without `join`, backward only reaches a call if the loss uses at least one of its results.
        # For a ring pass, it has to use the last block, because that's the only one that depends on
        # every hop.
        options = ["all", *KEPT]
        if not self.is_joined(api):
            options = (
                ["all", "last"] if isinstance(operation, RingPass) else ["all", "last", "first"]
            )
        kept = features.by_rank(lambda: choose.one_of(options) if choose.chance(0.4) else "all")

        if features.breaks is Limit.NO_GRAD and choose.chance(0.5):
            no_grad = features.some_ranks()

        is_async = is_async and operation.has_async
        waits_later = is_async and choose.chance(0.75)
        # Resizing an input saves a tensor for backward. If only some ranks resize, their graphs
        # differ: a pass that enters a checkpoint through this call only recomputes it on those.
        is_resized = {operation.input_shape(rank) != SHAPE for rank in features.ranks}
        if features.needs_equal_graphs and self.enclosing and len(is_resized) > 1:
            waits_later = False
        async_op = features.ranks if is_async else ()
        if is_async and not waits_later and not operation.is_collective and choose.chance(0.5):
            async_op = features.some_ranks()

        # Don't modify a result in place if backward needs it. That includes asynchronous results,
        # which an activation checkpoint reuses when it recomputes.
        is_needed_again = operation.saves_results() or (is_async and bool(features.checkpoints))
        may_change = operation.has_new_results() and not is_needed_again
        changes = features.changes_results and may_change and choose.chance(0.6)

        call = Call(
            targets, api, operation, inputs, form, kept, no_grad, async_op, waits_later, changes
        )
        self.body.append(call)
        if waits_later:
            self.in_flight.append(call)
        else:
            self.assign(call)

    def assign(self, call: Call) -> None:
        """Make a completed call's targets available to later statements."""
        if call.api == "functional" and not self.enclosing and self.choose.chance(0.1):
            return  # No rank uses the results.
        mixes_inputs = not call.operation.is_plain_autograd()
        for target, name in zip(call.targets, call.inputs, strict=True):
            sources = call.inputs if mixes_inputs else [name]
            if set(sources) & set(self.poisoned):
                self.poisoned.append(target)
            elif self.is_joined(call.api):
                self.finite.append(target)
            else:
                self.finite.append(target)
                self.owed.append(target)

    def wait(self, calls: Sequence[Call]) -> None:
        if not calls:
            return
        features, choose = self.features, self.choose
        names = [call.targets[0] for call in choose.shuffled(calls)]
        orders = (tuple(names),) * len(features.ranks)
        if features.breaks is Limit.WAITS or all(x.no_grad == features.ranks for x in calls):
            orders = tuple(tuple(choose.shuffled(names)) for _ in features.ranks)
        self.body.append(Wait(orders))
        for call in list(calls):
            self.in_flight.remove(call)
            self.assign(call)

    # ---- checkpoints and gradients ---------------------------------------------------------------

    def checkpoint(self) -> None:
        features, choose = self.features, self.choose
        reentrant = not self.enclosing and choose.one_of(features.checkpoints)
        outer_body, self.body = self.body, []
        num_owed = len(self.owed)
        is_sealed = reentrant and features.breaks is not Limit.PENDING
        started_before = list(self.in_flight)
        if is_sealed:
            self.in_flight = []

        self.enclosing.append(reentrant)
        communicates = not choose.chance(0.15)
        if communicates:
            self.statements(most=2)
        else:
            self.wait(choose.some_of(self.in_flight, 0.5))
        if is_sealed:
            self.wait(self.in_flight)
            self.in_flight = started_before
        calls = [x for x in flattened(self.body) if isinstance(x, Call)]
        is_outer = any(isinstance(x, Checkpoint) for x in self.body)
        waits_for_outside = communicates and any(x not in self.in_flight for x in started_before)
        has_no_grad = any(call.no_grad for call in calls)
        is_simple = not (reentrant or is_outer or waits_for_outside or has_no_grad)
        is_joined = is_simple and all(self.is_joined(call.api) for call in calls)
        self.enclosing.pop()
        self.needs_backward |= reentrant or not (is_joined or features.needs_equal_graphs)

        # Without `join`, end the block with a trainable layer so that every rank recomputes all of
        # it.
        needs_layer = not is_joined or not communicates
        if features.breaks is (Limit.CONSTANT_INPUTS if reentrant else Limit.UNUSED):
            needs_layer = choose.chance(0.3)
        if needs_layer:
            layer = Expression("sin", (ALWAYS_TRAINED, self.finite[-1], *self.owed[num_owed:]))
            self.finite.append(self.compute((layer,) * len(features.ranks)))
            if not is_joined:
                self.owed[num_owed:] = self.finite[-1:]

        may_differ = features.breaks is Limit.CHECKPOINT or not communicates
        ranks = features.some_ranks() if may_differ else features.ranks
        outer_body.append(Checkpoint(self.body, reentrant, ranks))
        self.body = outer_body

    def grad(self) -> None:
        features, choose = self.features, self.choose
        if self.needs_backward:
            return
        api = "torch.autograd" if features.has_torch_grad else "exchange"
        create_graph = not choose.chance(0.15)
        joins_output = features.joins and (not create_graph or choose.chance(0.45))
        self.wait(self.in_flight if joins_output else choose.some_of(self.in_flight, 0.7))
        output = self.output()
        if joins_output:
            self.body.append(Join(joined := next(features.names), output))
            output = joined
            # The exchanges made by the grad call only link back to some of the exchanges before
            # this `join`. To make sure that backward reaches the rest, the final loss has to use
            # the joined output.
            if not create_graph or features.has_torch_grad or features.checkpoints:
                self.owed.append(output)
        inputs = sorted({self.recent(self.grad_inputs), *self.few(self.grad_inputs)})
        target = next(features.names)
        self.body.append(Grad(target, api, output, tuple(inputs), create_graph))
        self.finite.append(target)
        # A gradient from an Exchange may be None on only some ranks, which makes their graphs
        # differ.
        if "exchange" in self.apis and not features.breaks:
            self.apis = ["exchange"]
            if features.has_torch_grad:  # As in a rollout, the next pass stops at a new state.
                state = Expression("sin", (target, ALWAYS_TRAINED))
                self.grad_inputs = [self.compute((state,) * len(features.ranks))]
                self.finite += self.grad_inputs
        if choose.chance(0.5):
            self.statements(most=2)
