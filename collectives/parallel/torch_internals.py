"""Wraps the private PyTorch APIs that this package uses, and explains why each one is needed.

Private APIs that the core also needs are wrapped there and imported through ``_core.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import lru_cache, wraps
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from ._core import explain_missing_names, is_instance, pytree, require

if TYPE_CHECKING:
    from torch._dynamo.types import DynamoCallback


# The names that the functions below use without `explain_missing_names`. See `torch_version.py`.
require(
    torch,
    """
    _C.DisableTorchFunction _C._SetExcludeDispatchKeyGuard _C._dispatch_has_kernel_for_dispatch_key
    _C._dynamo.eval_frame.set_eval_frame _C._set_conj _C._set_grad_enabled _C._set_neg
    _C._set_throw_on_mutable_data_ptr _decomp.decomposition_table
    Tensor._backward_hooks Tensor._make_wrapper_subclass
    nn.functional.handle_torch_function nn.functional.has_torch_function
    nn.modules.module._global_forward_hooks nn.modules.module._global_backward_hooks
    nn.modules.module._global_backward_pre_hooks ops.aten._has_compatible_shallow_copy_type
    ops.aten.add.Tensor._op_dk ops.aten.add.Tensor._schema
    """,
)
require(torch.nn.Module(), "_forward_pre_hooks _forward_hooks _backward_pre_hooks _backward_hooks")

# ---- autograd ------------------------------------------------------------------------------------

# The pack and unpack hooks for tensors that autograd saves for backward.
type SavedTensorsHooks = tuple[Callable[[Tensor], object], Callable[[object], Tensor]]


def saved_tensors_hooks() -> SavedTensorsHooks | None:
    """Return the innermost saved-tensor hooks. The public API can set them but can't query them."""
    hooks: SavedTensorsHooks | None = torch._C._autograd._top_saved_tensors_default_hooks(True)  # noqa: FBT003
    return hooks


# The public way to compare storages uses data pointers, which wrapper subclasses don't have.
shares_storage: Callable[[Tensor, Tensor], bool] = torch._C._is_alias_of  # type: ignore[attr-defined]


# ---- pytrees -------------------------------------------------------------------------------------


def leaves_of_type[T](cls: type[T], tree: object) -> list[T]:
    """Return the instances of ``cls`` in a pytree. PyTorch's pytree module is private."""
    return [leaf for leaf in pytree.tree_leaves(tree) if isinstance(leaf, cls)]


# ---- torch.compile -------------------------------------------------------------------------------

# Dynamo only compiles the functions a thread calls while that thread has a callback set. There's no
# public API for restoring the callback after PyTorch clears it, e.g. inside an activation
# checkpoint.
_eval_frame = torch._C._dynamo.eval_frame

# Returns this thread's Dynamo callback, or None. We can't wrap this in a Python function, because
# Dynamo would compile the wrapper.
active_compiler: Callable[[], DynamoCallback] = _eval_frame.get_eval_frame_callback


def call_with_compiler(
    compiler: DynamoCallback, function: Callable[..., object], /, *args: object, **kwargs: object
) -> object:
    """From uncompiled code, call a function with a callback returned by ``active_compiler``."""
    previous = _eval_frame.set_eval_frame(compiler)
    try:
        return function(*args, **kwargs)
    finally:
        _eval_frame.set_eval_frame(previous)


# ---- modules -------------------------------------------------------------------------------------


def module_hooks(modules: Sequence[torch.nn.Module]) -> list[dict[int, Any]]:
    """Return every hook dict that applies to these modules. There's no public API for this."""
    dictionaries = []
    for kind in ("forward_pre_hooks", "forward_hooks", "backward_pre_hooks", "backward_hooks"):
        dictionaries.append(getattr(torch.nn.modules.module, f"_global_{kind}"))
        dictionaries.extend(map(attrgetter(f"_{kind}"), modules))
    return dictionaries


# ---- tensor subclasses ---------------------------------------------------------------------------

# PyTorch documents wrapper subclasses and __torch_dispatch__, but the APIs for them are private.

disable_subclass_functions = torch._C.DisableTorchFunctionSubclass
_DispatchKey = torch._C.DispatchKey

# The types of `aten.sum.default` and `aten.sum`, respectively.
Operator = torch._ops.OpOverload
OperatorPacket = torch._ops.OpOverloadPacket


class PrivateAten:
    """Private ATen operators that a tensor subclass sees when the user calls a public function."""

    conj = torch.ops.aten._conj
    fft_c2c = torch.ops.aten._fft_c2c
    fft_c2r = torch.ops.aten._fft_c2r
    fft_r2c = torch.ops.aten._fft_r2c
    index_put_impl_ = torch.ops.aten._index_put_impl_
    log_softmax = torch.ops.aten._log_softmax
    log_softmax_backward_data = torch.ops.aten._log_softmax_backward_data
    neg_view = torch.ops.aten._neg_view
    pin_memory = torch.ops.aten._pin_memory
    prelu_kernel = torch.ops.aten._prelu_kernel
    prelu_kernel_backward = torch.ops.aten._prelu_kernel_backward
    reshape_alias = torch.ops.aten._reshape_alias
    softmax = torch.ops.aten._softmax
    softmax_backward_data = torch.ops.aten._softmax_backward_data
    to_copy = torch.ops.aten._to_copy
    unique2 = torch.ops.aten._unique2
    unsafe_view = torch.ops.aten._unsafe_view


def restrict_data_assignment(cls: type[Tensor]) -> torch.library.Library:
    """Make ``x.data = y`` raise an error if exactly one of the two tensors is a ``cls``.

    The check stays active for as long as the returned library is alive. Without it, the assignment
    would leave a plain tensor with a null data pointer. The assignment doesn't trigger any of
    ``y``'s hooks, but it does call one operator, which we intercept using a dispatch key that plain
    tensors don't have.
    """
    name = "aten::_has_compatible_shallow_copy_type"
    key = "PythonTLSSnapshot"
    original = torch.library.get_kernel(name, key).call_boxed

    def check(keys: Any, x: Tensor, y: Tensor) -> Any:
        if isinstance(x, cls) != isinstance(y, cls):
            raise RuntimeError(
                f"cannot assign a {type(y).__name__} to a {type(x).__name__}'s .data attribute."
                " To overwrite its values in place, call copy_() under torch.no_grad()."
            )
        return isinstance(x, cls) or original(keys, x, y)

    library = torch.library.Library("aten", "IMPL")
    library.impl(name, check, key, with_keyset=True)
    return library


def make_wrapper_subclass[T: torch.Tensor](
    cls: type[T],
    shape: Sequence[int],
    dtype: torch.dtype,
    device: torch.device,
    stride: Sequence[int] | None = None,
    offset: int | None = None,
) -> T:
    """Create a tensor with no backing memory. Accessing its data pointer raises an error.

    The tensor is contiguous by default.
    """
    x = torch.Tensor._make_wrapper_subclass(cls, shape, stride, offset, dtype=dtype, device=device)
    torch._C._set_throw_on_mutable_data_ptr(x)
    return x


def set_lazy_flags(x: Tensor, *, is_conj: bool, is_neg: bool) -> None:
    """Set the lazy conjugation and negation bits on a new wrapper tensor."""
    torch._C._set_conj(x, is_conj)
    torch._C._set_neg(x, is_neg)


def call_inside_torch_dispatch[R](function: Callable[[], R]) -> R:
    """Call a function with autograd and ``__torch_function__`` off, and conjugate views enabled.

    This runs for every operation on a sharded tensor, so we avoid ``torch.no_grad``, which makes
    seven Python calls.
    """
    is_grad_enabled = torch.is_grad_enabled()
    torch._C._set_grad_enabled(False)  # noqa: FBT003
    try:
        with (
            disable_subclass_functions(),
            torch._C._SetExcludeDispatchKeyGuard(_DispatchKey.Conjugate, False),  # noqa: FBT003
            torch._C._SetExcludeDispatchKeyGuard(_DispatchKey.Negative, False),  # noqa: FBT003
        ):
            return function()
    finally:
        torch._C._set_grad_enabled(is_grad_enabled)


def track_views() -> AbstractContextManager[object]:
    """Let views created inside ``__torch_dispatch__`` share their base's version counter."""
    return torch._C._SetExcludeDispatchKeyGuard(_DispatchKey.ADInplaceOrView, False)  # noqa: FBT003


def is_composite(operator: Operator) -> bool:
    """Return whether eager mode implements an operator with other operators instead of kernels."""
    key = _DispatchKey.CompositeImplicitAutograd
    name = operator.name()
    has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key
    return has_kernel(name, key) and not has_kernel(name, _DispatchKey.CPU)


def call_composite(operator: Operator, /, *args: Any, **kwargs: Any) -> Any:
    """Run a composite operator's eager implementation.

    ``operator.decompose`` prefers the compiler's decomposition, which gives different results.
    """
    return operator._op_dk(_DispatchKey.CompositeImplicitAutograd, *args, **kwargs)


def decomposition(operator: Operator) -> Callable[..., Any]:
    """Return the decomposition that ``torch.compile`` uses for an operator."""
    return torch._decomp.decomposition_table[operator]


def is_mutable(operator: Operator) -> bool:
    """Return whether an operator declares that it writes to an argument."""
    return operator._schema.is_mutable


def has_out_argument(operator: Operator) -> bool:
    """Return whether an operator is the ``out=`` variant of another."""
    return any(argument.is_out for argument in operator._schema.arguments)


@lru_cache(maxsize=4096)
def _arguments(operator: Operator) -> dict[str, bool]:
    """Map each of an operator's argument names to whether the operator modifies that argument."""
    # Batch norm operators update their running statistics, but their schemas don't declare it.
    undeclared = () if "backward" in operator.__name__ else ("running_mean", "running_var")
    return {a.name: a.is_write or a.name in undeclared for a in operator._schema.arguments}


def named_arguments(
    operator: Operator, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a call's arguments by name. Arguments left at their default may be missing."""
    return dict(zip(_arguments(operator), args, strict=False), **kwargs)


def written_arguments(
    operator: Operator, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> list[Any]:
    """Return the arguments that a call modifies."""
    is_written = _arguments(operator)
    return [x for name, x in named_arguments(operator, args, kwargs).items() if is_written[name]]


def pass_weight_of_l1_loss(cls: type[Tensor]) -> None:
    """Make ``F.l1_loss`` pass its ``weight`` argument to ``cls.__torch_function__``.

    As of version 2.16, PyTorch checks ``weight`` for a ``__torch_function__`` override but doesn't
    pass it to the handler. Without this patch, a weighted loss would silently become unweighted.
    """
    namespace = vars(torch.nn.functional)
    original = namespace["handle_torch_function"]
    l1_loss = namespace["l1_loss"]

    @wraps(original)
    def handle(function: Any, overriding: Any, /, *args: Any, **kwargs: Any) -> Any:
        if function is l1_loss and any(isinstance(x, cls) for x in overriding):
            _input, _target, weight = overriding
            kwargs.setdefault("weight", weight)
        return original(function, overriding, *args, **kwargs)

    namespace["handle_torch_function"] = handle


# ---- DDP and FSDP --------------------------------------------------------------------------------


def is_unobserved_parameter(x: Tensor) -> bool:
    """Return whether ``x`` is a parameter with no hooks that see its gradient before DDP or FSDP.

    Views of a flat parameter count too, since FSDP1 swaps them in during the forward pass.
    """
    is_parameter = isinstance(x, torch.nn.Parameter) or hasattr(x._base, "_is_flat_param")
    return is_parameter and not x._backward_hooks


@contextmanager
def preserve_fsdp_forward_order(model: torch.nn.Module) -> Iterator[None]:
    """Hide this block's forward passes from FSDP2, so that backward doesn't prefetch for them."""

    @explain_missing_names()
    def orders() -> dict[int, list[Any]]:
        modules: list[Any] = [m for m in model.modules() if is_instance(m, "FSDPModule")]
        found = [getattr(m._get_fsdp_state()._comm_ctx, "post_forward_order", []) for m in modules]
        return {id(order): order for order in found if order}

    lengths = {key: len(order) for key, order in orders().items()}
    yield
    for key, order in orders().items():
        while len(order) > lengths.get(key, 0):
            with explain_missing_names():
                order.pop()._post_forward_indices.pop()
