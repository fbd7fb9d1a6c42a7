"""All uses of private PyTorch APIs. Each one explains why there is no public alternative."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.autograd import forward_ad
from torch.distributed._composable_state import _module_state_mapping
from torch.utils import _python_dispatch, _pytree

if TYPE_CHECKING:
    from collections.abc import Callable, Collection
    from contextlib import AbstractContextManager
    from datetime import timedelta

    from torch import Tensor
    from torch.autograd.graph import Node

# ---- autograd ------------------------------------------------------------------------------------


def inside_backward() -> bool:
    """Return whether this thread is running a backward pass, including checkpoint recomputation.

    The autograd engine has no public query for its current graph task.
    """
    return torch._C._current_graph_task_id() != -1


def will_run_backward(node: Node | None) -> bool:
    """Return whether the running backward pass executes a node.

    ``ctx.needs_input_grad`` does not account for the ``inputs`` of ``torch.autograd.grad``.
    """
    return node is not None and torch._C._will_engine_execute_node(node)


def saved_tensors_freed(node: Node | None) -> bool:
    """Return whether a backward pass has freed the saved tensors of an autograd node.

    The public ``saved_tensors`` exists only on custom Functions, and reading it makes an activation
    checkpoint recompute. Where ``SavedTensor`` has no ``data`` attribute, as in torch 2.9,
    built-in nodes are not recognized as freed.
    """
    try:
        for name in _saved_tensor_attributes(type(node)):  # type: ignore[arg-type]
            saved = getattr(node, name)  # Raises for a freed list of tensors.
            if getattr(saved, "data", saved) is None:
                getattr(node, name.removeprefix("_raw"))  # Raises unless it was never saved.
    except RuntimeError:
        return True
    return False


@lru_cache(maxsize=1024)
def _saved_tensor_attributes(node_type: type) -> tuple[str, ...]:
    return tuple(name for name in dir(node_type) if name.startswith("_raw_saved_"))


def is_hook_node(node: Node) -> bool:
    """Return whether a node is an identity that module backward hooks or FSDP2 have inserted.

    Both autograd Functions are defined in private modules.
    """
    name = type(node).__name__
    return name in ("BackwardHookFunctionBackward", "RegisterPostBackwardFunctionBackward")


def is_to_local_node(node: Node) -> bool:
    """Return whether a node is the backward of ``DTensor.to_local``, whose Function is private."""
    return type(node).__name__ == "_ToTorchTensorBackward"


def is_sparse_embedding_node(node: Node) -> bool:
    """Return whether a node is the backward of an embedding with ``sparse=True``.

    A node exposes the arguments of its operator only as private attributes.
    """
    return getattr(node, "_saved_sparse", False)


def forward_ad_active() -> bool:
    """Return whether a ``forward_ad.dual_level`` is open.

    ``unpack_dual`` only inspects local tensors, but a rank without tangents must still receive
    those of its peers.
    """
    return forward_ad._current_level >= 0


def is_zero_tensor(tensor: Tensor) -> bool:
    """Return whether a tensor is a ZeroTensor, which some derivative formulas return.

    It has no memory, but its type, layout and strides are those of a dense tensor, and the data
    pointer of a slice is not even null.
    """
    return tensor._is_zerotensor()


def tensor_version(tensor: Tensor) -> int:
    """Return the version counter of a tensor, which public API can increment but not read."""
    return tensor._version


def preserve_version_counter(tensor: Tensor) -> AbstractContextManager[None]:
    """Return a context in which in-place operations leave the tensor's version unchanged.

    Lightning's hooks can only modify the loss in place, and every public in-place operation would
    invalidate a loss that autograd has saved for backward.
    """
    return torch.autograd.grad_mode._unsafe_preserve_version_counter(tensor)


def is_view(tensor: Tensor) -> bool:
    """Return whether autograd treats a tensor as a view, which no public function tells."""
    return tensor._is_view()


def swap_tensors(first: Tensor, second: Tensor) -> None:
    """Make each of two Python objects refer to the other's tensor. Autograd graphs are unaffected.

    The public ``torch.utils.swap_tensors`` refuses a tensor that autograd has saved for backward.
    """
    torch._C._swap_tensor_impl(first, second)


# ---- torch.func ----------------------------------------------------------------------------------

# No public function tells whether a transform such as vmap is active.
transforms_active: Callable[[], bool] = torch._C._are_functorch_transforms_active


# ---- pytrees -------------------------------------------------------------------------------------

# PyTorch has no public pytree module. Libraries register their container classes with this one.
pytree = _pytree


# ---- attention kernels ---------------------------------------------------------------------------


def sdpa_operators(backend: str) -> list[Callable[..., tuple[Tensor, ...]]]:
    """Return the forward and backward operator of the "cpu", "flash" or "efficient" backend.

    Ring attention merges blocks by their log-sum-exp, which ``scaled_dot_product_attention``
    neither returns nor accepts.
    """
    name = {
        "cpu": "_scaled_dot_product_flash_attention_for_cpu",
        "flash": "_scaled_dot_product_flash_attention",
        "efficient": "_scaled_dot_product_efficient_attention",
    }[backend]
    return [getattr(torch.ops.aten, name), getattr(torch.ops.aten, f"{name}_backward")]


# ---- dispatch modes and profiling ----------------------------------------------------------------

# TorchDispatchMode has no public API at all.
dispatch_modes_active = torch._C._len_torch_dispatch_stack
disable_dispatch_modes = _python_dispatch._disable_current_modes

# No public function tells whether a profiler is running, and an unconditional record_function would
# slow small exchanges down by a third.
profiler_enabled: Callable[[], bool] = torch.autograd._profiler_enabled  # type: ignore[attr-defined]


# ---- torch.distributed ---------------------------------------------------------------------------


def process_groups() -> Collection[dist.ProcessGroup]:
    """Return the live process groups in order of creation, which no public function lists."""
    return dist.distributed_c10d._world.pg_map


def new_gloo_backend(
    store: Any, rank: int, size: int, device: object, timeout: timedelta
) -> object:
    """Create a gloo backend on the given network device.

    The public constructor can connect lazily only through a process-wide environment variable.
    """
    gloo: Any = dist.ProcessGroupGloo
    options = gloo._Options()
    options._devices, options._timeout = [device], timeout
    return gloo(store, rank, size, options)


def is_sharded_parameter(parameter: torch.nn.Parameter) -> bool:
    """Return whether FSDP or DeepSpeed ZeRO may reduce the gradient of a leaf in the graph.

    None of them has a public marker. FSDP2 does not mark its unsharded parameters at all, so every
    parameter counts once ``fully_shard`` has been applied to a module of this process.
    """
    return (
        hasattr(parameter, "_is_flat_param")  # FSDP1
        or hasattr(parameter, "_hp_mapping")  # ZeRO stages 1 and 2; stage 3 materializes zeros
        or any(hasattr(module, "_get_fsdp_state") for module in _module_state_mapping)
    )
