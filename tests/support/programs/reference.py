"""Runs a program in a single process with plain PyTorch, using the sum of all ranks' losses.

Activation checkpoints, joins, waits and layouts are ignored here.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from . import local
from .program import GRAD_INPUTS, Call, Compute, Grad, Join, Program, Statement, Trace, flattened

CPU = torch.device("cpu")


def run_single_process(program: Program) -> list[Trace]:
    return _AllRanks(program).run()


class _AllRanks:
    def __init__(self, program: Program) -> None:
        self.program = program
        self.ranks = range(program.size)
        self.traces = [Trace() for _ in self.ranks]
        self.variables = [program.make_leaves(rank, CPU) for rank in self.ranks]

    def run(self) -> list[Trace]:
        for index, step in enumerate(self.program.steps):
            for statement in flattened(step.body):
                self.execute(statement)
            if step.ending == "exchange.grad":
                self.grad(step.output, GRAD_INPUTS, f"step {index}", create_graph=False)
            elif step.ending != "no backward":
                self.backward(step.output)
            if step.ending == "backward":
                self.update(f"step {index}", accumulates=step.accumulates)
        return self.traces

    def execute(self, statement: Statement) -> None:
        match statement:
            case Compute(target, expressions):
                for own, expression in zip(self.variables, expressions, strict=True):
                    own[target] = expression.evaluate(own, CPU)
            case Join(target, source):
                for own in self.variables:
                    own[target] = own[source]
            case Grad(target, _, output, inputs, create_graph):
                gradients = self.grad(output, inputs, target, create_graph=create_graph)
                for rank, own in enumerate(self.variables):
                    own[target] = local.merge(gradients[rank], rank, CPU)
            case Call():
                self.call(statement)
            case _:
                pass

    def call(self, call: Call) -> None:
        operation = call.operation
        inputs = []
        for rank, own in enumerate(self.variables):
            xs = call.tensors(own, rank)
            inputs.append([x.detach() if rank in call.no_grad else x for x in xs])
        for rank, own in enumerate(self.variables):
            for index, target in enumerate(call.targets):
                if operation.takes == "pair":
                    results = [pair[index] for pair in operation.reference(inputs, rank)]
                else:
                    results = list(operation.reference([xs[index] for xs in inputs], rank))
                if rank in call.no_grad:
                    results = [y.detach() for y in results]
                self.traces[rank].add_results(target, inputs[rank][index], results)
                if call.changes_results:
                    results = [local.change_in_place(y.clone()) for y in results]
                own[target] = local.merge(results[local.KEPT[call.kept[rank]]], rank, CPU)

    def loss(self, output: str) -> Tensor:
        zero = torch.zeros((), requires_grad=True)  # It's possible that no loss requires grad.
        return sum([local.loss_of(own[output]) for own in self.variables], zero)

    def backward(self, output: str) -> None:
        self.loss(output).backward()
        # Autograd may give different ranks' leaves views of the same gradient, so copy them.
        for own in self.variables:
            for name in local.LEAVES:
                if (gradient := own[name].grad) is not None:
                    own[name].grad = gradient.clone()

    def grad(
        self, output: str, inputs: Sequence[str], where: str, *, create_graph: bool
    ) -> list[list[Tensor | None]]:
        """Return each rank's gradients for the inputs that require grad on that rank."""
        keys = [(r, name) for r in self.ranks for name in inputs]
        keys = [(r, name) for r, name in keys if self.variables[r][name].requires_grad]
        by_rank: list[list[Tensor | None]] = [[] for _ in self.ranks]
        if not keys:
            return by_rank
        gradients = torch.autograd.grad(
            self.loss(output),
            [self.variables[rank][name] for rank, name in keys],
            retain_graph=True,
            create_graph=create_graph,
            allow_unused=True,
        )
        for (rank, name), gradient in zip(keys, gradients, strict=True):
            self.traces[rank].add_gradient(name, where, gradient)
            by_rank[rank].append(gradient)
        return by_rank

    def update(self, where: str, *, accumulates: bool) -> None:
        for name in local.LEAVES:
            leaves = [own[name] for own in self.variables]
            gradients = [leaf.grad for leaf in leaves if leaf.grad is not None]
            if self.program.uses_ddp and name in local.PARAMETERS and gradients:
                for leaf in leaves:
                    leaf.grad = torch.stack(gradients).sum(0) / len(leaves)
            local.scale_gradients(leaves)
            for leaf, trace in zip(leaves, self.traces, strict=True):
                trace.add_gradient(name, where, leaf.grad)
            if not accumulates:
                local.update(leaves)
