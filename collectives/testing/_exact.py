"""Makes a step in ``gradcheck``'s processes exact enough to be compared with another run."""

from __future__ import annotations

import gc
import re
from contextlib import suppress
from copy import deepcopy
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn
from torch import distributed as dist

from .._training.ddp import named_tensors
from .._utils.torch_internals import TorchDispatchMode, pytree

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

_UPCAST_DTYPES = {
    torch.float16: torch.float64,
    torch.bfloat16: torch.float64,
    torch.float32: torch.float64,
    torch.complex64: torch.complex128,
}


class InconclusiveError(Exception):
    """Ends a check without a result. The message continues "cannot judge"."""


class NoiseSpec(NamedTuple):
    """Where a step's random tensors come from. They are numbered in generation order.

    Attributes:
        shared: The random tensors that are the same on all ranks. Scalars always are.
        given: The shards to assemble each random tensor from.
        batch_size: If a tensor concatenates multiple views of the batch, the size of each view.
    """

    shared: Collection[int] = ()
    given: Mapping[int, Sequence[Tensor]] = {}
    batch_size: int = 0


class ExactMode(TorchDispatchMode):
    """Computes in float64 on the CPU, and controls the noise.

    Attributes:
        generated: The random tensors so far. One that activation checkpointing regenerates is
            listed only once.
        rounded: The name of an operator that had to run in float32, if any.
        reads_float32: Whether an array of lower precision has come from outside of torch.
    """

    def __init__(self, noise: NoiseSpec, *, keeps_dropout: bool) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.noise = noise
        self.generated: dict[object, Tensor] = {}
        self.rounded = ""
        self.reads_float32 = False
        self._keeps_dropout = keeps_dropout
        self._mask: Tensor | None = None

    def __torch_dispatch__(self, op: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if kwargs.get("dtype") in _UPCAST_DTYPES:
            kwargs["dtype"] = _UPCAST_DTYPES[kwargs["dtype"]]
        if kwargs.get("device") and kwargs["device"].type == "cuda":
            kwargs["device"] = torch.device("cpu")  # A GPU has its own generator and dropout.
        if op is torch.ops.aten.lift_fresh.default:  # This is torch.tensor or torch.from_numpy.
            self.reads_float32 |= args[0].dtype in _UPCAST_DTYPES and args[0].dim() > 0
            return upcast(args[0])
        mask: Any = self._mask
        self._mask = args[0] if op is torch.ops.aten.bernoulli_.float else None
        # Only a dropout rescales its mask at once. Any other mask is noise.
        if op.overloadpacket is torch.ops.aten.div_ and args[0] is mask and not self._keeps_dropout:
            self.generated = self._previous_generated
            torch.set_rng_state(self._previous_rng_state)
            return args[0].fill_(1)
        if op.name() == "aten::_grouped_mm":
            return _grouped_mm(*args)
        if torch.Tag.nondeterministic_seeded in op.tags and "attention" not in op.name():
            return self._run_random_op(op, args, kwargs)
        if op.is_view or is_in_place(op) or op.namespace == "c10d":
            return op(*args, **kwargs)
        try:
            return op(*map(upcast, args), **kwargs)
        except RuntimeError as error:
            if not re.search("[Dd]ouble|float64", str(error)):
                raise
        self.rounded = op.name()
        args = pytree.tree_map_only(Tensor, _downcast, args)
        return pytree.tree_map(upcast, op(*args, **kwargs))

    def _run_random_op(self, op: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        generator = kwargs.get("generator")
        if generator is not None and generator.device.type == "cuda":
            value = torch.randint(2**31, (), generator=generator, device=generator.device)
            kwargs["generator"] = torch.Generator().manual_seed(int(value))
        self._previous_generated = dict(self.generated)
        self._previous_rng_state = torch.get_rng_state()
        seed = int(torch.randint(2**31, ()))
        result = op(*args, **kwargs)
        if not isinstance(result, Tensor):
            return result
        key = (op, seed, result.shape)
        number = [*self.generated, key].index(key)
        if result.numel() > 1 and number not in self.noise.shared:
            # With equal noise, a rank's own count or statistic would look like the global value.
            torch.default_generator.manual_seed(seed + 1 + dist.get_rank())
            result = op(*args, **kwargs)
        # Later random values must not depend on this tensor's size, which is larger in a single
        # process.
        torch.default_generator.manual_seed(seed)
        given = assemble(self._given_shards(number, result), result.shape)
        if given is not None and not re.search("randperm|rrelu", op.name()):
            result.copy_(given)
        self.generated.setdefault(key, result.clone())
        return result

    def _given_shards(self, number: int, full: Tensor) -> Sequence[Tensor]:
        shards = self.noise.given.get(number, [])
        if not self.noise.batch_size or not all(x.dim() for x in (full, *shards)):
            return shards
        views = max(len(full) // self.noise.batch_size, 1)
        return [x.tensor_split(views)[view] for view in range(views) for x in shards]


def is_in_place(op: Any) -> bool:
    """Return whether an operator writes into its first argument."""
    return bool(op.overloadpacket.__name__.endswith("_"))


def assemble(shards: Sequence[Tensor], shape: torch.Size) -> Tensor | None:
    """Return the tensor of this shape whose slices are the shards, if there is one."""
    if [x.shape for x in shards] == [shape]:
        return shards[0]
    for dim in range(len(shape)):
        with suppress(RuntimeError, ValueError, IndexError):  # They differ in another dimension.
            full = torch.cat(list(shards), dim)
            if full.shape == shape:
                return full
    return None


def upcast(x: Any) -> Any:
    """Return a tensor on the CPU with its floats in double precision, and anything else as is."""
    if isinstance(x, Tensor) and (x.dtype in _UPCAST_DTYPES or x.is_cuda):
        return x.detach().to("cpu", _UPCAST_DTYPES.get(x.dtype)).requires_grad_(x.requires_grad)
    return x


def find_tensors(batch: object) -> dict[int, Tensor]:
    """Return a copy of each tensor by the id of the original, whatever classes hold them."""
    copies: dict[int, Any] = {}
    deepcopy(batch, copies)
    return {key: x for key, x in copies.items() if isinstance(x, Tensor)}


def upcast_batch(batch: Any) -> Any:
    """Return a copy in double precision."""
    return deepcopy(batch, {key: upcast(x) for key, x in find_tensors(batch).items()})


def convert_model(model: nn.Module) -> None:
    """Convert a model to double precision, and to layers that DDP accepts on CPUs."""
    for _, x in named_tensors(model):
        if hasattr(x, "placements"):
            raise InconclusiveError("a sharded model; build it without fully_shard")
        x.data = upcast(x.data)
    for module in model.modules():
        if (
            isinstance(module, nn.SyncBatchNorm)
            and type(module).forward is nn.SyncBatchNorm.forward
        ):
            module.__class__ = _LocalBatchNorm  # type: ignore[assignment]


def convert_other_tensors() -> set[Tensor]:
    """Convert what a step may find outside of its model, and return all trainable tensors.

    The mode converts only copies, which is not enough for a tensor that gets a gradient, or for one
    on a GPU that is written to.
    """
    trainable = set()
    can_use_cuda = torch.cuda.is_initialized()  # A fork cannot use the tensors of its parent.
    for x in gc.get_objects():
        is_tensor = type(x) is Tensor or type(x) is nn.Parameter  # isinstance would run proxies.
        if is_tensor and ((x.is_cpu and x.requires_grad) or (x.is_cuda and can_use_cuda)):
            x.data = upcast(x.data)
            if x.requires_grad and x.is_leaf:
                x.grad = None  # A fork inherits gradients.
                trainable.add(x)
    return trainable


def make_batch_norm_per_sample(model: nn.Module) -> None:
    """Make every batch norm layer of this process independent of how the batch is split.

    A layer is known by its running statistics. A direct call without running statistics is
    unchanged, since it computes a statistic of the loss, like ``x.mean(0)``.

    Eval mode alone would miss a norm that the loss creates, and let deep networks overflow.
    Synchronizing would require the same calls on all ranks.
    """
    # A torch function mode would be off while a checkpoint recomputes.
    vars(torch)["batch_norm"] = _normalize_channels
    for module in model.modules():
        if isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d | nn.BatchNorm3d):
            module.training = False  # A subclass may compute its statistics by itself.
            if module.running_mean is None:
                module.running_mean = torch.zeros(module.num_features)


def _normalize_channels(x: Tensor, weight: Any, bias: Any, running_mean: Any, *others: Any) -> Any:
    if running_mean is None:
        return torch.ops.aten.batch_norm(x, weight, bias, running_mean, *others)
    y = nn.functional.rms_norm(x.movedim(1, -1), [x.shape[1]], weight, eps=0.01)
    return (y if bias is None else y + bias).movedim(-1, 1).contiguous()


class _LocalBatchNorm(nn.BatchNorm1d):
    """Takes the place of a ``SyncBatchNorm``, whose input may have any number of dimensions."""

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x.unsqueeze(-1).flatten(2)).view_as(x)


def _downcast(x: Tensor) -> Tensor:
    return x.float() if x.is_floating_point() else x


def _grouped_mm(a: Tensor, b: Tensor, offsets: Tensor) -> Tensor:
    """Compute the operator of mixtures of experts, which has no kernel for float64."""
    ends = offsets.tolist()
    groups = list(map(slice, [0, *ends], ends))
    if b.dim() == 2:
        return torch.stack([a[:, rows] @ b[rows] for rows in groups])
    result = a.new_zeros(len(a), b.shape[-1])
    for rows, weight in zip(groups, b, strict=True):
        result[rows] = a[rows] @ weight
    return result
