"""Reads the local variables of PyTorch's own frames, for facts that it doesn't expose.

We could delete each function once PyTorch has an API that returns the following:

``running_grad_call``, ``grad_call_edges``  the outputs and inputs of the running backward pass
``calling_function_node``                   the node of the Function that's running its forward
``current_reentrant_checkpoint``            the same node, and whether it belongs to a checkpoint
``find_running_modules``                    the stack of running modules, without global hooks
``traced_stack``                            the user's code and offsets while Dynamo is tracing

Getting the same facts without frames would mean wrapping ``torch.autograd.grad``,
``Function.apply`` or every module's call for the whole process.
"""

from __future__ import annotations

import dis
import inspect
import sys
import traceback
from collections.abc import Sequence
from functools import partial
from threading import Thread
from types import CodeType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from ..call_site import thread_frame
from ..torch_version import explain_missing_names
from . import pytree


@explain_missing_names()
def running_grad_call(thread: Thread) -> tuple[Sequence[Tensor], Sequence[Tensor]]:
    """Return the outputs and inputs of the user's ``torch.autograd.grad`` call in ``thread``.

    Autograd doesn't tell a hook where its pass started, so we read the function's local variables.
    Both results are empty if there's no such call, or if it comes from this library.
    """
    arguments = (), ()
    frame: Any = thread_frame(thread)
    while frame is not None:
        caller = frame.f_back
        if frame.f_code is torch.autograd.grad.__code__:
            if caller.f_globals.get("__name__", "").startswith("collectives."):
                return (), ()
            variables = SimpleNamespace(**frame.f_locals)
            arguments = variables.t_outputs, variables.t_inputs
        frame = caller
    return arguments


def grad_call_edges() -> tuple[list[Any], list[Any]]:
    """Return the edges of the outputs and inputs of this thread's ``torch.autograd.grad`` call.

    That's how ``torch.compile`` traces a backward graph, and the engine doesn't expose them. Both
    lists are empty if there's no such call. A leaf's edge has the tensor in place of its node.
    """

    def edges(argument: Any) -> list[Any]:
        tensors = [argument] if torch.is_tensor(argument) else argument
        return [(x.grad_fn or x, x.output_nr) if torch.is_tensor(x) else x[:2] for x in tensors]

    frame: Any = sys._getframe()
    while frame := frame.f_back:
        if frame.f_code is torch.autograd.grad.__code__:
            return edges(frame.f_locals["outputs"]), edges(frame.f_locals["inputs"])
    return [], []


def calling_function_node() -> Node | None:
    """Return the node of the innermost custom Function that's running its forward, if any.

    For an operator in a compiled graph, that's the graph's node, which only the stack can reveal.
    """
    frame: Any = sys._getframe()
    while frame := frame.f_back:
        code = frame.f_code
        if code.co_name == "forward" and code.co_varnames[:1] == ("ctx",):
            node: Node = frame.f_locals["ctx"]
            return node
    return None


def current_reentrant_checkpoint() -> object:
    """Return the autograd node, if any, of the reentrant checkpoint that's running its forward.

    The only way to detect a reentrant checkpoint is to inspect the Python stack. Many projects have
    their own implementation, so we treat any autograd Function as a checkpoint while its
    ``forward`` is calling one of its arguments. Built-in callables have no stack frame, so we also
    accept any ``forward`` with an argument named ``run_function``, which is the name PyTorch uses.
    """
    # An autograd Function disables forward-mode AD, so if forward-mode AD is enabled, we aren't in
    # a Function. Inference mode also disables it, so we check for that case separately.
    if torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled():
        return None
    inner_code: set[CodeType] = set()
    frame: Any = sys._getframe()
    while frame := frame.f_back:
        code = frame.f_code
        # Skip modules, because reading their forward's locals would keep the activations alive.
        is_function = code.co_name == "forward" and code.co_varnames[:1] != ("self",)
        # Skip our own Functions. They aren't checkpoints, and searching ring attention's arguments
        # is slow.
        if is_function and not frame.f_globals.get("__name__", "").startswith("collectives."):
            names, varargs, _, values = inspect.getargvalues(frame)
            arguments = pytree.tree_leaves([values.get(name) for name in (*names, varargs or "")])
            calls_argument = any(_code_of(x) in inner_code for x in filter(callable, arguments))
            is_checkpoint = calls_argument or "run_function" in names
            if is_checkpoint and getattr(arguments[0], "next_functions", None):
                return arguments[0]
        inner_code.add(code)
    return None


def _code_of(function: Any) -> CodeType | None:
    """Return the code object that runs when a function, method, partial or module is called."""
    function = getattr(function, "forward", function)
    while isinstance(function, partial):
        function = function.func
    if not inspect.isroutine(function):
        function = function.__call__
    return getattr(function, "__code__", None)


def find_running_modules() -> list[nn.Module]:
    """Return the modules that have a method on the call stack. Too slow to call on every step."""
    owners = []
    # Skip our own frame. Its locals would refer to it, and that cycle would keep the modules alive.
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        # torch.export may trace a module without calling it, so look at its `mod` argument.
        name = "mod" if frame.f_code.co_name == "export" else "self"
        owners.append(frame.f_locals.get(name))
    return [owner for owner in owners if isinstance(owner, nn.Module)]


@explain_missing_names()
def traced_stack() -> list[tuple[CodeType, int]]:
    """Return the code and current call's offset for each frame Dynamo is tracing, innermost first.

    These frames aren't on Python's stack. They're followed by the real frames that called them.
    """
    from torch._dynamo.symbolic_convert import InstructionTranslator

    stack = []
    tracer: Any = InstructionTranslator.current_tx().output.current_tx
    while tracer is not None:
        # Dynamo rewrites some instructions, which shifts the offsets, but it keeps all the calls.
        traced = [x for x in tracer.instructions if x.opname.startswith("CALL")]
        original = dis.get_instructions(tracer.f_code)
        real = [x.offset for x in original if x.opname.startswith("CALL")]
        offsets = dict(zip(traced, real, strict=False))
        stack.append((tracer.f_code, offsets.get(tracer.current_instruction, 0)))
        tracer = getattr(tracer, "parent", None)

    callers = []
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        callers.append((frame.f_code, frame.f_lasti))
        if frame.f_globals.get("__name__") == "torch._dynamo.convert_frame":
            callers.clear()  # Everything so far belongs to the compiler.
    return stack + callers
