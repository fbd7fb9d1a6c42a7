"""Wraps the private PyTorch APIs that the core library uses, and explains why we need each one.

This module has the thin wrappers. The others build on them:

``checkpoints``     detects activation checkpoints
``frames``          reads the local variables of PyTorch's frames
``fsdp2``           finds FSDP2's modules and parameters
``private_groups``  creates process groups that the user never sees

Every public name ``x`` in this package has a ``test_x`` in ``tests/utils/test_torch_internals.py``
that will fail if PyTorch changes the behavior ``x`` relies on.
"""

from __future__ import annotations

import multiprocessing
import sys
from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import lru_cache, wraps
from pathlib import Path
from typing import Any, Literal, cast

import torch
import torch.distributed as dist
import torch.utils.checkpoint
from torch import Tensor
from torch._subclasses import fake_tensor
from torch.autograd import forward_ad
from torch.autograd.graph import Node
from torch.distributed import Store  # type: ignore[attr-defined]  # not in __all__
from torch.nn.attention import SDPBackend
from torch.nn.parallel import DistributedDataParallel
from torch.utils import _python_dispatch, _pytree

from ...errors import ExchangeError
from ..duck_typing import is_instance
from ..torch_version import explain_missing_names, missing_name_error, require
from ..tracebacks import hide_internal_frames

# The names that the functions below use without `explain_missing_names`, followed by the ones that
# they only compare or read with a default. See `torch_version.py`.
require(
    torch,
    """
    _C._TorchDispatchModeKey.FAKE _C._autograd._top_saved_tensors_default_hooks
    _C._current_autograd_node _C._current_graph_task_id _C._dynamo.eval_frame._set_lru_cache
    _C._get_dispatch_mode
    _C._functions.AccumulateGrad._sequence_nr _C._is_fwd_grad_enabled _C._swap_tensor_impl
    _C._will_engine_execute_node _check _foreach_clone Tensor._base Tensor._version
    autograd.Variable._execution_engine autograd._is_checkpoint_valid
    autograd.forward_ad._current_level autograd.grad_mode._unsafe_preserve_version_counter
    distributed.distributed_c10d._world.pg_map distributed.distributed_c10d._world.pg_group_ranks
    nn.modules.module._global_forward_pre_hooks
    nn.parallel.DistributedDataParallel._get_active_ddp_module
    utils._pytree.SUPPORTED_NODES utils._pytree.register_pytree_node utils._pytree.tree_flatten
    utils._pytree.tree_leaves utils._pytree.tree_map utils._pytree.tree_map_only
    utils._pytree.tree_unflatten

    _C._functions.EmbeddingBackward0._saved_sparse _C._functions.MulBackward0._raw_saved_self
    _C._functions.NativeBatchNormBackward0._saved_training
    _C._functions.NativeBatchNormBackward0._input_metadata
    nn.modules._functions.BackwardHookFunction._backward_cls._forward_cls
    utils.checkpoint.CheckpointFunction utils._python_dispatch._is_in_torch_dispatch_mode
    """,
)
require(torch.nn.Module().state_dict(), "_metadata")

# ---- autograd ------------------------------------------------------------------------------------


def inside_backward() -> bool:
    """Return whether this thread is running a backward pass, including checkpoint recomputation.

    The autograd engine has no public API for querying the current graph task.
    """
    return torch._C._current_graph_task_id() != -1


def backward_pass_id() -> int:
    """Return an ID for the running backward pass that's unique within this process."""
    return torch._C._current_graph_task_id()


def sequence_number(node: Node) -> int:
    """Return a node's position in the forward pass. Autograd runs the nodes in reverse order."""
    return node._sequence_nr()


def backward_has_inputs() -> bool:
    """Return whether this backward pass comes from ``torch.autograd.grad`` or has ``inputs=``.

    Call this from a tensor's hook, where each case needs its own check. Under
    ``torch.autograd.grad``, asking whether a leaf's node will run raises an error, and the nodes
    behind any other input don't run. With ``inputs=``, ``_is_checkpoint_valid`` returns false.
    """
    node: Any = running_node()
    parents = [parent for parent, _ in node.next_functions if parent is not None]
    try:
        runs_all = all(map(will_run_backward, [node, *parents]))
    except RuntimeError:
        return True
    return not (runs_all and torch.autograd._is_checkpoint_valid())


def is_plain_backward() -> bool:
    """Return whether the current backward pass is an ordinary one that just fills every ``.grad``.

    The result is false for ``torch.autograd.grad``, ``inputs=`` and ``create_graph=True``. There's
    no public API for detecting the first two. In a leaf tensor's hook, use
    :func:`backward_has_inputs` instead.
    """
    return torch.autograd._is_checkpoint_valid() and not torch.is_grad_enabled()


def after_backward(callback: Callable[[], None]) -> None:
    """Run a callback when the current backward pass ends. torch 2.14 has no public API for this."""
    if hasattr(torch.autograd.graph, "queue_callback"):
        torch.autograd.graph.queue_callback(callback)
    else:
        torch.autograd.Variable._execution_engine.queue_callback(callback)


def running_node() -> Node | None:
    """Return the autograd node that this thread is running. There's no public API for this.

    At the end of a nested backward pass, this returns the node that started the nested pass.
    """
    node: Node | None = torch._C._current_autograd_node()
    return node


def will_run_backward(node: Node | None) -> bool:
    """Return whether the current backward pass will execute a node.

    We can't use ``ctx.needs_input_grad``, because it ignores the ``inputs`` argument of
    ``torch.autograd.grad``.
    """
    return node is not None and torch._C._will_engine_execute_node(node)


def batch_norm_batch_size(node: Any) -> int:
    """Return the batch size if the node is a training-mode batch norm's backward, and 0 otherwise.

    Autograd node classes and their saved arguments are private.
    """
    if "BatchNormBackward" not in type(node).__name__:
        return 0
    if not getattr(node, "_saved_training", False):
        return 0
    batch_size: int = node._input_metadata[0].shape[0]
    return batch_size


def saved_tensors_freed(node: Node | None) -> bool:
    """Return whether an autograd node's saved tensors were freed by a backward pass.

    The public ``saved_tensors`` attribute only exists on custom Functions, and reading it makes an
    activation checkpoint recompute.
    """
    try:
        for name in _saved_tensor_attributes(type(node)):  # type: ignore[arg-type]
            saved = getattr(node, name)  # Raises an error if this is a list of freed tensors.
            if getattr(saved, "data", saved) is not None:
                return False  # A node frees all of its tensors together.
            getattr(node, name.removeprefix("_raw"))  # Raises if it was saved and then freed.
    except RuntimeError:
        return True
    return False


@lru_cache(maxsize=1024)
def _saved_tensor_attributes(node_type: type) -> tuple[str, ...]:
    return tuple(name for name in dir(node_type) if name.startswith("_raw_saved_"))


def function_module(node: Node) -> str | None:
    """Return the module that defines a node's custom Function, or ``None`` for any other node.

    A node only refers to its Function through a private attribute.
    """
    function = getattr(node, "_forward_cls", None)
    return None if function is None else function.__module__


def is_hook_node(node: Node) -> bool:
    """Return whether a node is an identity op inserted by FSDP2 or by a module's backward hooks.

    We compare names because both autograd Functions are defined in private modules.
    """
    name = type(node).__name__
    return name in ("BackwardHookFunctionBackward", "RegisterPostBackwardFunctionBackward")


def is_to_local_node(node: Node) -> bool:
    """Return whether a node is the backward of ``DTensor.to_local``, whose Function is private."""
    return type(node).__name__ == "_ToTorchTensorBackward"


def is_sparse_embedding_node(node: Node) -> bool:
    """Return whether a node is the backward of an embedding with ``sparse=True``.

    Autograd nodes only expose their operator's arguments through private attributes.
    """
    return getattr(node, "_saved_sparse", False)


def forward_ad_active() -> bool:
    """Return whether a ``forward_ad.dual_level`` context is active.

    ``unpack_dual`` isn't enough, because it only inspects local tensors. A rank that has no
    tangents still has to receive its peers' tangents.
    """
    return forward_ad._current_level >= 0


# Some derivative formulas return a ZeroTensor. It has no memory behind it, but its type, layout and
# strides look like a dense tensor's, and a slice of it even has a non-null data pointer.
is_zero_tensor: Callable[[Tensor], bool] = torch.Tensor._is_zerotensor


def tensor_version(tensor: Tensor) -> int:
    """Return a tensor's version counter. The public API can increment it, but can't read it."""
    return tensor._version


def preserve_version_counter(tensor: Tensor) -> AbstractContextManager[None]:
    """Return a context manager in which in-place operations don't bump the tensor's version.

    Lightning's hooks can only modify the loss in place. If autograd saved the loss for backward,
    any public in-place operation would invalidate it.
    """
    return torch.autograd.grad_mode._unsafe_preserve_version_counter(tensor)


def view_base(tensor: Tensor) -> Tensor:
    """Return a view's base (a private attribute), or the tensor itself if it isn't a view."""
    return tensor if tensor._base is None else tensor._base


def swap_tensors(first: Tensor, second: Tensor) -> None:
    """Swap the underlying tensors of two Python objects, without affecting autograd graphs.

    The public ``torch.utils.swap_tensors`` rejects tensors that autograd has saved for backward.
    """
    torch._C._swap_tensor_impl(first, second)


def clone_all(tensors: list[Tensor]) -> list[Tensor]:
    """Return contiguous copies. On CUDA, contiguous tensors with the same dtype share a kernel.

    torch 2.13 doesn't have the public ``torch.foreach.clone``.
    """
    return list(torch._foreach_clone(tensors, memory_format=torch.contiguous_format))


# ---- torch.func ----------------------------------------------------------------------------------

# There's no public API for checking whether a transform such as vmap is active.
transforms_active: Callable[[], bool] = torch._C._are_functorch_transforms_active
# Inside a transform, even newly created tensors are wrappers with no memory, unless they're created
# under this context manager.
disable_transforms: Callable[[], AbstractContextManager[object]] = torch._C._DisableFuncTorch


# ---- torch.compile -------------------------------------------------------------------------------

# The decorators below run at import time, and importing the library has to work even on a PyTorch
# version that doesn't have these names.
_missing_for_compile = ""
try:
    from torch._C._dynamo.eval_frame import (
        _FrameAction,
        _FrameExecStrategy,
        set_code_exec_strategy,
        set_eval_frame,
    )

    # The first action applies to the function itself, and the second to the functions it calls.
    _SKIP_FRAME = _FrameExecStrategy(_FrameAction.SKIP, _FrameAction.DEFAULT)
except (ImportError, AttributeError) as error:
    _missing_for_compile = str(missing_name_error(error))


def inline_or_skip[F: Callable[..., object]](function: F) -> F:
    """Let Dynamo inline a function into its caller, but never compile it as a separate frame.

    Otherwise, a wrapper shared by many modules would hit its recompile limit, and from then on
    nothing it calls would be compiled. We can't use ``torch.compiler.disable``, because it causes a
    graph break in the caller.
    """
    if _missing_for_compile:
        return _eager_only(function)
    set_code_exec_strategy(function.__code__, _SKIP_FRAME)
    return function


# DDP and dispatch modes import this module on first use, which takes several seconds. It has no
# public name, but if PyTorch renames it, the only effect is that gradcheck gets slower.
DYNAMO_MODULE = "torch._dynamo"


def hide_from_dynamo[F: Callable[..., object]](function: F, reason: str | None) -> F:
    """Like ``torch.compiler.disable``, but without importing Dynamo.

    The function runs eagerly even if the wrapper is passed directly to ``torch.compile``. This
    wrapper is the outermost frame of many entry points, so it also removes our frames from their
    tracebacks.
    """
    if _missing_for_compile:
        return _eager_only(function)

    @wraps(function)
    @inline_or_skip
    def wrapper(*args: object, **kwargs: object) -> object:
        # Dynamo only compiles a thread's calls while that thread has a frame callback, so clear it.
        previous = set_eval_frame(None)
        try:
            return function(*args, **kwargs)
        except ExchangeError as error:
            hide_internal_frames(error)
            raise
        finally:
            set_eval_frame(previous)

    # These attributes make Dynamo break the caller's graph instead of tracing the wrapper.
    vars(wrapper).update(_torchdynamo_disable=True, _torchdynamo_disable_msg=reason)
    return cast("F", wrapper)


def keep_compiled_graphs_in_order() -> None:
    """Make each call to a compiled function use the oldest graph that fits, for the whole process.

    By default, Dynamo tries the most recently used graph first. Once it has compiled a graph with
    dynamic shapes, a recomputation would use that one instead of the forward pass's static graph.
    PyTorch's ``CheckpointError`` recommends this private switch, and has no public one.
    """
    torch._C._dynamo.eval_frame._set_lru_cache(False)  # noqa: FBT003


def assume_constant_result[F: Callable[..., object]](function: F) -> F:
    """Like ``torch.compiler.assume_constant_result``, but without importing Dynamo."""
    vars(function)["_dynamo_marked_constant"] = True
    return function


def _eager_only[F: Callable[..., object]](function: F) -> F:
    """Wrap a function so that it raises an error if Dynamo traces it."""

    @wraps(function)
    def wrapper(*args: object, **kwargs: object) -> object:
        if torch.compiler.is_dynamo_compiling():
            _reject_compile()
        return function(*args, **kwargs)

    return cast("F", wrapper)


@assume_constant_result  # If Dynamo traced the exception, it would just fall back to eager mode.
def _reject_compile() -> None:
    raise RuntimeError(f"cannot compile this call. {_missing_for_compile}")


@assume_constant_result
@explain_missing_names()
def traces_subgraph() -> bool:
    """Return whether Dynamo is tracing an activation checkpoint or an autograd Function.

    Dynamo doesn't allow traced code to mutate objects inside either of them.
    """
    from torch._dynamo.symbolic_convert import InstructionTranslator

    return InstructionTranslator.current_tx().output.current_tracer.parent is not None


def assert_in_graph(condition: bool) -> None:  # noqa: FBT001
    """Check a size condition when the graph runs. Unlike ``assert``, this works under ``-O``."""
    torch._check(condition)


# ---- pytrees and modules -------------------------------------------------------------------------

# PyTorch has no public pytree module. Libraries register their container classes with this one.
pytree = _pytree


def set_global_pre_hook(key: int, hook: Callable[[torch.nn.Module, object], None] | None) -> None:
    """Register a global forward pre-hook under ``key``, or remove it if ``hook`` is ``None``.

    The key must be negative so that it can't collide with PyTorch's own keys.

    ``register_module_forward_pre_hook`` generates a new key each time, which makes Dynamo
    recompile.
    """
    hooks = torch.nn.modules.module._global_forward_pre_hooks
    if hook is None:
        del hooks[key]
    else:
        hooks[key] = hook


# ---- data loaders --------------------------------------------------------------------------------


def mark_epoch_finished(batches: Any) -> bool:
    """Mark a ``StatefulDataLoader`` iterator as finished, so that resuming starts a new epoch.

    The only public way to do this is to consume the remaining batches, and there may be infinitely
    many. For any other kind of iterator, this does nothing and returns ``False``.
    """
    if not is_instance(batches, "_StatefulBaseDataLoaderIter"):
        return False
    batches._finished = True
    return True


def read_loader_state(state: dict[str, Any]) -> tuple[dict[str, Any], int, bool]:
    """Read the position in a ``StatefulDataLoader``'s state, whatever its number of workers.

    Returns:
        The state of the sampler's iterator, the number of batches since that was saved (see
        ``snapshot_every_n_steps``), and whether the loader was exhausted.
    """
    main = state.get("_snapshot", {}).get("_main_snapshot", state)
    position = main.get("_sampler_iter_state") or {}
    return position, state.get("_steps_since_snapshot", 0), state.get("_iterator_finished", False)


def resume_from_snapshot(state: dict[str, Any]) -> None:
    """Stop a ``StatefulDataLoader``'s state from skipping batches.

    With workers and ``snapshot_every_n_steps``, the saved sampler is a few batches behind, so the
    loader discards that many after restoring it.
    """
    state["_steps_since_snapshot"] = 0


def has_dataset_state(state: dict[str, Any]) -> bool:
    """Return whether a ``StatefulDataLoader``'s state includes anything that its dataset saved."""
    workers = state.get("_snapshot", {}).get("_worker_snapshots", {0: state})
    for worker in workers.values():
        fetcher = worker.get("fetcher_state") or {}
        if worker.get("dataset_state") is not None or fetcher.get("dataset_iter_state") is not None:
            return True
    return False


def is_loader_exhausted(loader: Any) -> bool:
    """Return whether a loop has read a ``StatefulDataLoader``'s latest pass to its end.

    Its ``state_dict`` also says so, but calling that can start a new pass.
    """
    return getattr(getattr(loader, "_iterator", None), "_finished", False)


def resumes_finished_epoch(loader: Any) -> bool | None:
    """Return whether a ``StatefulDataLoader`` is about to resume from the end of an epoch.

    Returns ``None`` if the loader has no state to resume from. The state dict's keys are private.
    """
    # If state_dict() was called, it already moved the loaded state into a new iterator.
    if getattr(loader, "_initial_iter_for_state_dict", False):
        return bool(loader._iterator._finished)
    state = getattr(loader, "next_iter_state", None) or {}
    return state.get("_iterator_finished")


# ---- attention kernels ---------------------------------------------------------------------------


@explain_missing_names()
def sdpa_operators(
    backend: Literal["cpu", "flash", "packed", "efficient", "cudnn"],
) -> list[Callable[..., tuple[Tensor, ...]]]:
    """Return the forward and backward operators for an attention kernel.

    Ring attention merges blocks using their log-sum-exp, which ``scaled_dot_product_attention``
    neither returns nor accepts. ``varlen_attn`` does return it, but there's no way to pass the
    merged value to its backward.
    """
    if backend == "packed":
        return [torch.ops.aten._flash_attention_forward, torch.ops.aten._flash_attention_backward]
    name = {
        "cpu": "_scaled_dot_product_flash_attention_for_cpu",
        "flash": "_scaled_dot_product_flash_attention",
        "efficient": "_scaled_dot_product_efficient_attention",
        "cudnn": "_scaled_dot_product_cudnn_attention",
    }[backend]
    return [getattr(torch.ops.aten, name), getattr(torch.ops.aten, f"{name}_backward")]


@explain_missing_names()
def sdpa_backend(query: Tensor, key: Tensor, value: Tensor) -> SDPBackend:
    """Return the backend that ``scaled_dot_product_attention`` would choose if there's no mask.

    The public API reports which backends are usable, but not which one is preferred on this GPU.
    """
    return SDPBackend(torch._fused_sdp_choice(query, key, value, enable_gqa=True))


# ---- dispatch modes and profiling ----------------------------------------------------------------

# TorchDispatchMode has no public API at all.
TorchDispatchMode = _python_dispatch.TorchDispatchMode
dispatch_modes_active = torch._C._len_torch_dispatch_stack
disable_dispatch_modes = _python_dispatch._disable_current_modes

# The mode stack is thread-local, but these flags that describe it are global.
_DISPATCH_MODE_FLAGS = [name for name in vars(_python_dispatch) if name.startswith("_is_in_")]


# There's no public API for fake tensors or for checking whether their mode is active.
FakeTensor = fake_tensor.FakeTensor


def fake_mode_active() -> bool:
    """Return whether ``FakeTensorMode`` is active, not counting the one that Dynamo uses."""
    if torch.compiler.is_dynamo_compiling():
        return False
    return torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE) is not None


def is_plain_eager() -> bool:
    """Return whether we're running without any compiler, tracer, dispatch mode or transform."""
    return not (
        torch.compiler.is_compiling()
        or torch.jit.is_tracing()  # type: ignore[attr-defined,no-untyped-call]
        or dispatch_modes_active()
        or transforms_active()
    )


def dispatch_mode_flags() -> dict[str, bool]:
    """Return the global flags that a dispatch mode sets on entry and restores on exit."""
    return {name: getattr(_python_dispatch, name) for name in _DISPATCH_MODE_FLAGS}


def set_dispatch_mode_flags(flags: Mapping[str, bool]) -> None:
    """Restore flags previously returned by :func:`dispatch_mode_flags`."""
    vars(_python_dispatch).update(flags)


# There's no public API for checking whether a profiler is running, and calling record_function
# unconditionally would slow down small exchanges by a third.
profiler_enabled: Callable[[], bool] = torch.autograd._profiler_enabled  # type: ignore[attr-defined]
# Hides this thread's operators from a running profiler, or shows them again. The profiler's public
# toggle_collection_dynamic is a separate switch, which this leaves alone. We won't need this once a
# gloo Work can safely outlive the profiler that recorded it.
enable_profiler_events: Callable[[bool], None] = torch.autograd._enable_record_function  # type: ignore[attr-defined]


# ---- torch.distributed ---------------------------------------------------------------------------


def process_groups() -> Collection[dist.ProcessGroup]:
    """Return the user's live process groups in creation order. No public API lists them."""
    return dist.distributed_c10d._world.pg_map


@explain_missing_names()
def name_of_group(group: dist.ProcessGroup) -> str:
    """Return a group's name. ``group.group_name`` fails for subclasses that have no backends."""
    return dist.distributed_c10d._get_process_group_name(group)


@explain_missing_names()
def default_store() -> Store:
    """Return the default group's store."""
    group = dist.group.WORLD
    # A ProcessGroup subclass might not have its own store.
    if type(group) is dist.ProcessGroup:
        return group.get_group_store()
    return dist.distributed_c10d._get_default_store()


@explain_missing_names()
def group_backend(group: Any, device: torch.device) -> Any:
    """Return a group's backend for a device. torch 2.13 has no ``ProcessGroup.get_backend``."""
    return (getattr(group, "get_backend", None) or group._get_backend)(device)


@explain_missing_names()
def backend_options_of(group: dist.ProcessGroup, device: torch.device) -> Any:
    """Return the backend options for a device, falling back to the group's first backend."""
    devices = group._device_types
    if not devices:  # A ProcessGroup subclass may implement its operations without a backend.
        return None
    if device.type not in [known.type for known in devices]:
        device = devices[0]
    backend = group_backend(group, device)
    backend = getattr(backend, "wrapped_pg", backend)  # TORCH_DISTRIBUTED_DEBUG=DETAIL wraps it.
    return getattr(backend, "options", None)


def timeout_reader(group: dist.ProcessGroup, device: torch.device) -> Callable[[], float]:
    """Return a function that reads a group's current timeout, in seconds.

    There's no public API for reading the timeout. The returned function doesn't keep the group
    alive. If the backend has no options (e.g. MPI), we assume that it uses PyTorch's default
    timeout.
    """
    require(torch, "_C._distributed_c10d.Backend.Options._timeout")
    options = backend_options_of(group, device)
    if not hasattr(options, "_timeout"):
        return dist.default_pg_timeout.total_seconds
    return lambda: options._timeout.total_seconds()  # noqa: PLW0108 - The timeout can change.


@explain_missing_names()
def error_of_spawned_worker() -> str:
    """Describe the exception that ``torch.multiprocessing.spawn`` caught in this process, if any.

    It writes the traceback to a file and calls ``sys.exit(1)``, so exit handlers never see it.
    """
    process = vars(multiprocessing.current_process())
    if process.get("_target") is not sys.modules["torch.multiprocessing.spawn"]._wrap:
        return ""
    path = Path(process["_args"][-1])
    if not path.exists():
        return ""
    # The file is a pickled string. The exception is the first unindented line after the last frame.
    last_frame = path.read_text("utf-8", errors="replace").rpartition('\n  File "')[2]
    lines = last_frame.splitlines()[1:]
    return next((line[:300] for line in lines if not line.startswith(" ")), "")


@explain_missing_names()
def abort_all_groups() -> None:
    """Like ``destroy_process_group()``, but don't wait for the other ranks.

    After the public ``ProcessGroup.abort``, ``torch.distributed`` would still be initialized.
    """
    dist.distributed_c10d._abort_process_group()


def new_gloo_backend(
    store: Any, rank: int, size: int, device: object, timeout: timedelta
) -> object:
    """Create a gloo backend for sends and receives on the given network device.

    The public constructor always creates its own device and starts threads for collectives.
    """
    gloo: Any = dist.ProcessGroupGloo
    require(gloo, "_Options._devices _Options._timeout _Options._threads")
    options = gloo._Options()
    options._devices = [device]
    options._timeout = timeout
    options._threads = 0
    return gloo(store, rank, size, options)


# ---- DDP, FSDP, state dicts and GradScaler -------------------------------------------------------


def active_ddp() -> DistributedDataParallel | None:
    """Return the DDP module whose forward pass is currently running, if any.

    PyTorch records this in a private attribute for Dynamo to use.
    """
    ddp: DistributedDataParallel | None = DistributedDataParallel._get_active_ddp_module()
    return ddp


def without_wrappers(name: str) -> str:
    """Strip the prefixes that ``torch.compile`` and ``checkpoint_wrapper`` add to a tensor name."""
    return name.replace("_orig_mod.", "").replace("_checkpoint_wrapped_module.", "")


def ignored_by_ddp(module: torch.nn.Module) -> set[str]:
    """Return the names of the tensors that DDP doesn't broadcast or average."""
    return set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))


@explain_missing_names()
def set_ignored_by_ddp(module: torch.nn.Module, names: Collection[str]) -> None:
    """Set the names of the tensors DDP ignores. DDP and Lightning have no public API for this."""
    # DDP wouldn't notice an attribute with an outdated name. Its own setter also marks parameters,
    # so we only use it to check the name.
    probe = torch.nn.Module()
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(probe, [])
    require(probe, "_ddp_params_and_buffers_to_ignore")
    vars(module)["_ddp_params_and_buffers_to_ignore"] = sorted(names)


def uses_ddp_reducer(ddp: DistributedDataParallel) -> bool:
    """Return whether DDP expects every parameter's hook to fire in every backward pass."""
    try:
        return not (ddp.static_graph or ddp._use_python_reducer)
    except AttributeError as error:  # Unlike the decorator, this adds no calls to a step.
        raise missing_name_error(error) from error


@explain_missing_names()
def allows_uneven_inputs(ddp: DistributedDataParallel) -> bool:
    """Return whether DDP was used in ``join()``, where some ranks may have left the loop."""
    return bool(ddp._join_config.enable)


@explain_missing_names()
def rebuild_ddp_buckets(ddp: DistributedDataParallel) -> None:
    """Rebuild DDP's buckets, as its second forward pass would. All ranks must call this."""
    ddp.reducer._rebuild_buckets()


def is_replicated_in_place(module: torch.nn.Module) -> bool:
    """Return whether a module was passed to ``replicate``, PyTorch's private wrapperless DDP."""
    bases = type(module).__bases__
    return bases[0].__module__ == "torch.distributed._composable.replicate"


def is_fsdp1_or_zero_module(module: torch.nn.Module) -> bool:
    """Return whether FSDP1 or DeepSpeed ZeRO manages a module. Neither has a public marker."""
    markers = ("_fsdp_flattened", "_hp_mapping", "ds_id")
    parameters = module.parameters(recurse=False)
    return any(hasattr(x, marker) for x in parameters for marker in markers)


def state_dict_metadata(state_dict: object) -> dict[str, Any]:
    """Return a state dict's per-module metadata (e.g. versions), or an empty dict."""
    metadata = getattr(state_dict, "_metadata", None)
    # Other code may use this attribute name for something else.
    return metadata if isinstance(metadata, dict) else {}


def with_metadata(state_dict: Mapping[str, Any], metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return a shallow copy of a state dict with the given :func:`state_dict_metadata`."""
    result = OrderedDict(state_dict)
    vars(result)["_metadata"] = OrderedDict(metadata)
    return result


# GradScaler has no hook for its overflow check, but both unscale_() and fused optimizer steps call
# this method.
SCALER_UNSCALE_METHOD = "_unscale_grads_"


@explain_missing_names()
def count_collectives(group: dist.ProcessGroup) -> int | None:
    """Return the number of collectives that this rank has issued, if the backend counts them."""
    try:
        return int(group._get_sequence_number_for_group())  # type: ignore[attr-defined]
    except RuntimeError:
        return None
