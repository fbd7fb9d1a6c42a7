"""Runs a program with the library on one rank, which may be simulated or real."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from collectives import Adapter, Exchange, Ring, functional

from . import local
from .program import (
    GRAD_INPUTS,
    Call,
    Checkpoint,
    Compute,
    Grad,
    Join,
    Program,
    Statement,
    Step,
    Trace,
    Wait,
    flattened,
)

Variables = dict[str, Tensor]
Waits = dict[str, Callable[[], Variables]]  # For each in-flight call, a function to wait for it.

_BULKY_ROW = 9000  # Four rows of this many integers exceed an envelope's 256 KiB limit.


def run_on_rank(adapter: Adapter, program: Program, lag: float = 0) -> Trace:
    """Run a program. The slow rank sleeps for ``lag`` seconds before each start and each wait."""
    return _OneRank(adapter, program, lag).run()


class _OneRank(nn.Module):
    def __init__(self, adapter: Adapter, program: Program, lag: float) -> None:
        super().__init__()
        self.program = program
        self.exchange_for = cache(partial(Exchange, adapter=adapter))
        self.ring = self.exchange_for(Ring(program.size))
        self.rank = self.ring.rank
        self.device = self.ring.device
        self.leaves = program.make_leaves(self.rank, self.device)
        self.weights = nn.ParameterList(self.leaves[name] for name in local.PARAMETERS)
        self.trace = Trace()
        self.lag = lag if self.rank == program.slow_rank else 0
        self.held: list[tuple[str, Tensor, Tensor]] = []  # (name, tensor, copy) triples.

    def run(self) -> Trace:
        model: nn.Module = self
        if self.program.uses_ddp:
            model = DistributedDataParallel(self, find_unused_parameters=True)
        losses = []
        for index, step in enumerate(self.program.steps):
            loss = model(step)
            if step.ending == "exchange.grad":
                inputs = {name: self.leaves[name] for name in GRAD_INPUTS}
                self.grad(self.exchange_grad, loss, inputs, f"step {index}")
            elif step.ending != "no backward" and (
                loss.requires_grad or self.program.expects_backward(step)
            ):
                losses.append(loss)
            if step.ending == "backward":
                while losses:
                    losses.pop(0).backward()
                self.update(f"step {index}", accumulates=step.accumulates)
            if step.logs_loss:
                self.ring.all_reduce(loss).item()
            if step.is_marked:
                self.ring.mark_step(index)
        self.ring.mark_step()
        for name, tensor, copy in self.held:
            if not torch.allclose(tensor, copy, rtol=0, atol=0, equal_nan=True):
                self.trace.overwritten.append(name)
        return self.trace

    def update(self, where: str, *, accumulates: bool) -> None:
        local.scale_gradients(self.leaves.values())
        for name, leaf in self.leaves.items():
            self.trace.add_gradient(name, where, leaf.grad)
        if not accumulates:
            for name, leaf in self.leaves.items():
                self.retain(f"the gradient of {name} in {where}", leaf.grad)
            local.update(self.leaves.values())

    def retain(self, name: str, tensor: Tensor | None) -> None:
        """Save a tensor and a copy of it, to check at the end that it wasn't overwritten.

        If ``program.rereads`` is off, nothing is saved, so the tensor's memory can be reused.
        """
        if self.program.rereads and tensor is not None:
            self.held.append((name, tensor.detach(), tensor.detach().clone()))

    def fall_behind(self, call: Call) -> None:
        """Sleep so that the peers start their next call before we've read this call's data."""
        if self.lag and call.waits_later:
            time.sleep(self.lag)

    def forward(self, step: Step) -> Tensor:
        variables = dict(self.leaves)
        self.execute(step.body, variables, {})
        loss = local.loss_of(variables[step.output])
        return self.ring.join(loss) if step.joins else loss

    def execute(self, statements: Sequence[Statement], variables: Variables, waits: Waits) -> None:
        for statement in statements:
            match statement:
                case Compute(target, expressions):
                    variables[target] = expressions[self.rank].evaluate(variables, self.device)
                case Join(target, source):
                    variables[target] = self.ring.join(variables[source])
                case Call(targets, waits_later=True):
                    waits[targets[0]] = self.start(statement, variables)
                case Call():
                    variables |= self.start(statement, variables)()
                case Wait(orders):
                    for name in orders[self.rank]:
                        variables |= waits[name]()
                case Checkpoint(body, _, ranks) if self.rank not in ranks:
                    self.execute(body, variables, waits)
                case Checkpoint():
                    self.checkpoint(statement, variables, waits)
                case Grad(target, api, output, names, create_graph):
                    grad = self.exchange_grad if api == "exchange" else _torch_grad
                    grad = partial(grad, retain_graph=True, create_graph=create_graph)
                    inputs = {name: variables[name] for name in names}
                    gradients = self.grad(grad, local.loss_of(variables[output]), inputs, target)
                    variables[target] = local.merge(gradients, self.rank, self.device)

    def start(self, call: Call, variables: Variables) -> Callable[[], Variables]:
        operation = call.operation
        api = functional if call.api == "functional" else self.exchange_for(operation.topology())
        in_layout = local.LAYOUTS[call.form.layouts[self.rank]]
        inputs = [in_layout(x) for x in call.tensors(variables, self.rank)]
        tree: Any = inputs[0] if len(inputs) == 1 else inputs
        if len(inputs) == 2 and operation.takes == "pytree":
            tree = (inputs[0], _integers(inputs[0], is_bulky=call.form.is_bulky), inputs[1])
        options = {"async_op": True} if self.rank in call.async_op else {}
        self.fall_behind(call)
        with torch.set_grad_enabled(torch.is_grad_enabled() and self.rank not in call.no_grad):
            returned = operation.call(api, self.rank, tree, **options)

        def wait() -> Variables:
            self.fall_behind(call)
            trees = operation.unpack(returned.wait() if options else returned)
            targets = {}
            for leaf, target, x in zip((0, -1), call.targets, inputs, strict=False):
                results = [y if isinstance(y, Tensor) else y[leaf] for y in trees]
                if self.rank in call.no_grad:  # The first block of a ring pass is the input itself.
                    results = [y.detach() if y is x else y for y in results]
                self.trace.add_results(target, x, results)
                if call.changes_results:
                    results = [local.change_in_place(y) for y in results]
                if operation.has_new_results():
                    for y in results:
                        self.retain(f"a result for {target}", y)
                kept = results[local.KEPT[call.kept[self.rank]]]
                targets[target] = local.merge(kept, self.rank, self.device)
            return targets

        return wait

    def checkpoint(self, block: Checkpoint, variables: Variables, waits: Waits) -> None:
        read: set[str] = set()
        for statement in flattened(block.body):
            if isinstance(statement, Call):
                read.update(statement.inputs)
            elif isinstance(statement, Compute):
                read.update(statement.expressions[self.rank].operands)
        names = sorted(read & variables.keys())
        earlier_waits = dict(waits)

        def run_block(*inputs: Tensor) -> tuple[Any, ...]:
            inner = dict(zip(names, inputs, strict=True))
            inner_waits = dict(earlier_waits)
            self.execute(block.body, inner, inner_waits)
            targets = [name for name in inner if name not in names]
            return inner_waits, targets, *(inner[name] for name in targets)

        inputs = [variables[name] for name in names]
        later_waits, targets, *values = checkpoint(
            run_block, *inputs, use_reentrant=block.reentrant
        )
        waits |= later_waits
        variables.update(zip(targets, values, strict=True))

    def exchange_grad(self, *arguments: Any, **options: Any) -> Sequence[Tensor | None]:
        return self.ring.grad(*arguments, same_loss=False, **options)

    def grad(
        self, grad: Callable[..., Any], loss: Tensor, inputs: Variables, where: str
    ) -> Sequence[Tensor | None]:
        with_grad = {name: x for name, x in inputs.items() if x.requires_grad}
        gradients: Sequence[Tensor | None] = grad(loss, list(with_grad.values()))
        for name, gradient in zip(with_grad, gradients, strict=True):
            self.trace.add_gradient(name, where, gradient)
            self.retain(f"the gradient of {name} in {where}", gradient)
        return gradients


def _integers(x: Tensor, *, is_bulky: bool) -> Tensor:
    """Return an integer tensor to send in the same pytree as ``x``.

    Its shape starts with ``x.shape``, so an operation can split both tensors the same way.
    """
    integers = x.isnan().long()
    if not is_bulky:
        return integers
    return integers[..., None].expand(*x.shape, _BULKY_ROW // math.prod(x.shape[1:]))


def _torch_grad(loss: Tensor, inputs: list[Tensor], **options: Any) -> Sequence[Tensor | None]:
    if not inputs or not loss.requires_grad:
        return [None] * len(inputs)
    # We want the sum of the ranks' losses. With tensors as inputs, the library might have to ask.
    edges = [torch.autograd.graph.get_gradient_edge(x) for x in inputs]
    return torch.autograd.grad(loss, edges, allow_unused=True, **options)
