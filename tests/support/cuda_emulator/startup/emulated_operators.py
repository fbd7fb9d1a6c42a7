"""Selects the operators to emulate, and implements the ones with no equivalent CPU kernel."""

from __future__ import annotations

import ctypes
import functools
import os
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad
from torch.nn.parallel import DistributedDataParallel

aten = torch.ops.aten

# These operators only change metadata or copy to the host, so their CUDA implementations work as
# is.
_LAUNCHES_NO_KERNEL = re.compile(
    r"aten::(empty|empty_strided|resize_|set_|is_set_to|record_stream|_local_scalar_dense"
    r"|_fused_sdp_choice|_efficientzerotensor|_use_(cudnn|miopen)_ctc_loss)"
)
# These operators need either real kernel results or a library that we don't fully stub, such as
# cuDNN, cuSOLVER or cuFFT.
_CANNOT_DRY_RUN = re.compile(
    r"aten::(convolution(_backward)?|_?linalg_(?!vector_norm).*|_fft_.*|_embedding_bag.*"
    r"|_?cudnn_.*|_scaled_dot_product_cudnn_attention(_backward)?)"
)
# These operators use one implementation for all devices, and it launches kernels directly.
_COMPOSITES = ("aten::copy_", "aten::convolution", "aten::convolution_backward")

_references = torch.library.Library("emulator", "DEF")


def install() -> None:
    """Replace the CUDA kernels in this process."""
    native = ctypes.CDLL(str(Path(os.environ["EMULATOR_BUILD"], "liboperators.so")))
    for operator in {*torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"), *_COMPOSITES}:
        name, _, overload = operator.partition(".")
        if name.startswith("aten::") and _launches_kernels(name, overload):
            can_dry_run = not _CANNOT_DRY_RUN.fullmatch(name)
            native.emulate_operator(name.encode(), overload.encode(), can_dry_run)
    for name, function in _REFERENCES.items():
        operator, _, overload = f"aten::{name}".partition(".")
        _references.define(str(torch._C._get_schema(operator, overload)).removeprefix("aten::"))
        _references.impl(name, function, "CPU")

    torch.cuda._lazy_call(native.watch_allocator)
    torch.cuda._sleep = lambda cycles: None  # Races are detected from ordering, so skip the delay.
    if torch.__version__ >= "2.15":
        # In these versions, Work.wait() doesn't make the stream wait if a query shows that the
        # operation is already complete.
        ctypes.CDLL(None).emulator_trust_queries()
    _wait_for_ddp_constructor()


def _launches_kernels(name: str, overload: str) -> bool:
    returns = torch._C._get_schema(name, overload).returns
    is_view = any(result.alias_info and not result.alias_info.is_write for result in returns)
    return not is_view and not _LAUNCHES_NO_KERNEL.fullmatch(name)


def _wait_for_ddp_constructor() -> None:
    """Make the default stream wait for the stream that DDP was constructed on.

    Lightning constructs DDP on a side stream and never waits for it, so the first forward pass
    races with the parameter broadcast. test_emulator.py reproduces this without our library.
    """
    construct = DistributedDataParallel.__init__

    @functools.wraps(construct)
    def construct_and_wait(self: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
        construct(self, *args, **kwargs)
        if self.device_type == "cuda":
            torch.cuda.default_stream().wait_stream(torch.cuda.current_stream())

    DistributedDataParallel.__init__ = construct_and_wait  # type: ignore[method-assign]


# ---- Fused attention -----------------------------------------------------------------------------
# Tensors have shape (batch, heads, seq_len, head_dim). The function signatures match ATen's.

_UNUSED = torch.empty(0)
_WINDOW = ("window_size_left", "window_size_right")
_LSE_ALIGNMENT = 32  # The memory-efficient kernel pads the log-sum-exp to a multiple of this.


class Attention:
    """An unfused reference implementation of attention, computed in float32.

    Args:
        query: The queries. The number of query heads must be a multiple of the number of key heads.
        key: The keys.
        value: The values.
        bias: A tensor that is added to the scores.
        dropout_p: Must be zero.
        diagonal: The last unmasked diagonal of the score matrix, or None for no mask.
        scale: The scaling factor for the scores. Defaults to ``head_dim ** -0.5``.
        first_diagonal: The first unmasked diagonal, if there's a sliding window.
    """

    def __init__(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        *,
        bias: Tensor | None = None,
        dropout_p: float,
        diagonal: int | None,
        scale: float | None,
        first_diagonal: int | None = None,
    ) -> None:
        if dropout_p:
            raise NotImplementedError("emulator: fused attention with dropout is not emulated")
        _check_aligned(query, key, value)
        self._group_size = query.size(1) // key.size(1)
        self._query = query.float()
        self._key = key.float().repeat_interleave(self._group_size, 1)
        self._value = value.float().repeat_interleave(self._group_size, 1)
        self._scale = query.size(3) ** -0.5 if scale is None else scale
        self._scores = self._query @ self._key.mT * self._scale
        if bias is not None:
            self._scores += bias
        if diagonal is not None:
            future = torch.ones_like(self._scores, dtype=torch.bool).triu(diagonal + 1)
            self._scores.masked_fill_(future, -torch.inf)
        if first_diagonal is not None:
            past = torch.ones_like(self._scores, dtype=torch.bool).tril(first_diagonal - 1)
            self._scores.masked_fill_(past, -torch.inf)

    def forward(self) -> tuple[Tensor, Tensor]:
        """Return the output and the log-sum-exp. Both are zero for fully masked queries."""
        lse = self._scores.logsumexp(3)
        return aten._safe_softmax(self._scores, 3) @ self._value, lse.where(~lse.isneginf(), 0)

    def backward(self, grad: Tensor, output: Tensor, lse: Tensor) -> tuple[Tensor, ...]:
        """Return the gradients of the query, key, value and bias."""
        _check_aligned(output)
        grad = grad.float()
        weights = (self._scores - lse[..., : self._query.size(2), None]).exp()
        grad_scores = weights * (grad @ self._value.mT - (grad * output).sum(3, keepdim=True))
        grad_query = grad_scores @ self._key * self._scale
        grad_key = self._sum_over_groups(grad_scores.mT @ self._query * self._scale)
        return grad_query, grad_key, self._sum_over_groups(weights.mT @ grad), grad_scores

    def _sum_over_groups(self, x: Tensor) -> Tensor:
        return torch.unflatten(x, 1, (-1, self._group_size)).sum(2)


def _check_aligned(*tensors: Tensor) -> None:
    """Raise an error on misaligned tensors, which would crash the fused kernels' 16-byte loads."""
    for x in tensors:
        strides = [x.stride(dim) * x.itemsize for dim in range(x.dim() - 1) if x.size(dim) > 1]
        if any(offset % 16 for offset in (x.data_ptr(), *strides)):
            raise RuntimeError(f"emulator: misaligned address, {x.storage_offset()=} {x.stride()=}")


def _flash_forward(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    _return_debug_mask: bool = False,
    *,
    scale: float | None = None,
) -> tuple[Tensor | int, ...]:
    # Flash attention aligns the causal mask with the last query, unlike the other kernels.
    diagonal = key.size(2) - query.size(2) if is_causal else None
    attention = Attention(query, key, value, dropout_p=dropout_p, diagonal=diagonal, scale=scale)
    return *attention.forward(), _UNUSED, _UNUSED, 0, 0, _UNUSED, _UNUSED, _UNUSED


def _flash_backward(*arguments: Any, scale: float | None = None) -> tuple[Tensor, ...]:
    grad, query, key, value, output, lse, *_, dropout_p, is_causal, _seed, _offset = arguments
    if not lse.is_contiguous() or lse.dtype != torch.float32:
        raise RuntimeError("emulator: flash attention reads logsumexp as contiguous float32")
    diagonal = key.size(2) - query.size(2) if is_causal else None
    attention = Attention(query, key, value, dropout_p=dropout_p, diagonal=diagonal, scale=scale)
    return attention.backward(grad, output, lse)[:3]


def _packed_sequences(
    qkv: tuple[Tensor, ...], layout: tuple[Any, ...], options: dict[str, Any]
) -> Iterator[tuple[slice, Attention]]:
    """Yield the query rows and an ``Attention`` for each sequence in a variable-length call.

    Here, tensors have shape (tokens, heads, head_dim), and lse has shape (heads, tokens).
    """
    query, key, value = qkv
    query_bounds, key_bounds, max_queries, max_keys, dropout_p, is_causal = layout
    if query_bounds is None or options.keys() - {"scale", *_WINDOW}:
        raise NotImplementedError("emulator: only plain variable-length attention is emulated")
    for bounds, x, longest in [(query_bounds, query, max_queries), (key_bounds, key, max_keys)]:
        lengths = bounds.diff()
        if bounds[0] != 0 or bounds[-1] != len(x) or lengths.min() < 0:
            raise RuntimeError(
                f"emulator: bounds {bounds.tolist()} don't partition {len(x)} tokens"
            )
        if lengths.max() > longest:  # The real kernel would leave the extra rows undefined.
            raise RuntimeError(
                f"emulator: a sequence in {bounds.tolist()} is longer than {longest}"
            )

    pairs = zip(pairwise(query_bounds.tolist()), pairwise(key_bounds.tolist()), strict=True)
    for query_range, key_range in pairs:
        rows = slice(*query_range)
        columns = slice(*key_range)
        inputs = [_as_batch(x) for x in (query[rows], key[columns], value[columns])]
        # Like the causal mask, a window is aligned with the last query. -1 means no limit.
        shift = inputs[1].size(2) - inputs[0].size(2)
        left, right = (options.get(name, -1) for name in _WINDOW)
        if is_causal:
            right = 0
        mask = {
            "first_diagonal": None if left < 0 else shift - left,
            "diagonal": None if right < 0 else shift + right,
        }
        yield rows, Attention(*inputs, dropout_p=dropout_p, scale=options.get("scale"), **mask)


def _as_batch(x: Tensor) -> Tensor:
    return x.transpose(0, 1)[None]


def _end_to_end(sequences: tuple[Tensor, ...]) -> Tensor:
    return torch.cat(sequences, 2)[0].transpose(0, 1)


def _packed_forward(*arguments: Any, **options: Any) -> tuple[Tensor, ...]:
    sequences = _packed_sequences(arguments[:3], arguments[3:9], options)
    outputs, lses = zip(*[attention.forward() for _, attention in sequences], strict=True)
    return _end_to_end(outputs), torch.cat(lses, 2)[0], _UNUSED, _UNUSED, _UNUSED


def _packed_backward(*arguments: Any, **options: Any) -> tuple[Tensor, ...]:
    grad, query, key, value, output, lse = arguments[:6]
    if not lse.is_contiguous() or lse.shape != (query.size(1), query.size(0)):
        raise RuntimeError("emulator: flash attention reads logsumexp as (heads, tokens)")
    grads = []
    for rows, attention in _packed_sequences((query, key, value), arguments[6:12], options):
        results = _as_batch(output[rows]), lse[None, :, rows]
        grads.append(attention.backward(_as_batch(grad[rows]), *results)[:3])
    return tuple(_end_to_end(parts) for parts in zip(*grads, strict=True))


# Maps each cuDNN backward plan's cache key to the strides of the output and its gradient. A plan
# only works for those strides, but PyTorch leaves them out of the key (see
# aten/src/ATen/native/cudnn/MHA.cpp).
_cudnn_plans: dict[object, object] = {}
# The head sizes above 128 for which cuDNN has a backward pass on Hopper. Its forward pass has more.
_WIDE_CUDNN_HEADS = [(192, 128), (256, 256)]


def _cudnn_attention(
    qkv: tuple[Tensor, ...], dropout_p: float, is_causal: bool, scale: float | None
) -> Attention:
    query, key, value = qkv
    if query.dtype not in _HALF_DTYPES or key.size(2) == 1:
        raise RuntimeError("emulator: cuDNN attention needs fp16 or bf16, and more than one key")
    diagonal = 0 if is_causal else None
    return Attention(query, key, value, dropout_p=dropout_p, diagonal=diagonal, scale=scale)


def _cudnn_forward(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    bias: Tensor | None,
    _compute_lse: bool,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    _return_debug_mask: bool = False,
    *,
    scale: float | None = None,
) -> tuple[Tensor | int, ...]:
    if bias is not None:
        raise NotImplementedError("emulator: cuDNN attention with a bias is not emulated")
    output, lse = _cudnn_attention((query, key, value), dropout_p, is_causal, scale).forward()
    if output.shape == query.shape:
        output = torch.empty_like(query).copy_(output)
    lengths = query.size(2), key.size(2)
    unused = _UNUSED, _UNUSED
    return output.to(query.dtype), lse[..., None], *unused, *lengths, *unused, _UNUSED


def _cudnn_backward(*arguments: Any, scale: float | None = None) -> tuple[Tensor, ...]:
    grad, query, key, value, output, lse, *_, dropout_p, is_causal = arguments
    if not lse.is_contiguous() or lse.shape != (*query.shape[:3], 1):
        raise RuntimeError("emulator: cuDNN reads logsumexp as (batch, heads, seq_len, 1)")
    if lse.data_ptr() % 16:
        raise RuntimeError(f"emulator: misaligned address, {lse.storage_offset()=}")
    head_dims = (query.size(3), value.size(3))
    if max(head_dims) > 128 and head_dims not in _WIDE_CUDNN_HEADS:
        raise RuntimeError(f"emulator: cuDNN has no backward pass for heads of size {head_dims}")
    qkv = (query, key, value)
    plan = (query.dtype, is_causal, *[(x.shape, x.stride()) for x in qkv])
    strides = [x.stride(dim) for x in (grad, output) for dim in range(4) if x.size(dim) > 1]
    if _cudnn_plans.setdefault(plan, strides) != strides:
        raise RuntimeError("emulator: cuDNN would reuse a plan built for different strides")
    _check_aligned(grad)
    grads = _cudnn_attention(qkv, dropout_p, is_causal, scale).backward(grad, output, lse[..., 0])
    if torch.backends.cudnn.version() < 92600 and not is_causal and key.size(2) % 128 == 64:
        # The last 64 keys are padded to 128 with scores of 0, and exp(0 - lse) can overflow. See
        # https://github.com/pytorch/pytorch/issues/196678.
        grads[0].add_(0 * (-lse).exp())
    return tuple(torch.empty_like(x).copy_(part) for x, part in zip(qkv, grads, strict=False))


def _efficient_forward(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    bias: Tensor | None,
    _compute_lse: bool,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
) -> tuple[Tensor, ...]:
    diagonal = 0 if is_causal else None
    output, lse = Attention(
        query, key, value, bias=bias, dropout_p=dropout_p, diagonal=diagonal, scale=scale
    ).forward()
    return output, pad(lse, (0, -query.size(2) % _LSE_ALIGNMENT), value=torch.inf), _UNUSED, _UNUSED


def _efficient_backward(
    grad: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    bias: Tensor | None,
    output: Tensor,
    lse: Tensor,
    _seed: Tensor,
    _offset: Tensor,
    dropout_p: float,
    _grad_input_mask: list[bool],
    is_causal: bool = False,
    *,
    scale: float | None = None,
) -> tuple[Tensor, ...]:
    diagonal = 0 if is_causal else None
    return Attention(
        query, key, value, bias=bias, dropout_p=dropout_p, diagonal=diagonal, scale=scale
    ).backward(grad, output, lse)


# ---- SyncBatchNorm kernels -----------------------------------------------------------------------
# These kernels follow aten/src/ATen/native/cuda/Normalization.cuh. They don't check dtypes, because
# the emulator first runs PyTorch's own CUDA code with kernel launches disabled.


def _by_channel(x: Tensor) -> Tensor:
    """Reshape ``x`` to one column per channel, in the accumulation dtype."""
    wide = x.to(torch.promote_types(x.dtype, torch.float32))
    return wide.movedim(1, -1).reshape(-1, x.size(1))


def _like_input(columns: Tensor, x: Tensor) -> Tensor:
    return columns.reshape(x.movedim(1, -1).shape).movedim(-1, 1)


def _check_vectors(x: Tensor, *vectors: Tensor | None) -> None:
    """Raise an error unless each vector is contiguous and has one element per channel.

    The real kernel assumes this without checking, so it would silently read the wrong values.
    """
    for vector in vectors:
        if vector is not None and (vector.shape != (x.size(1),) or not vector.is_contiguous()):
            raise RuntimeError(
                "emulator: batch norm expects contiguous vectors, one value per channel"
            )


def _batch_norm_stats(x: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    var, mean = torch.var_mean(_by_channel(x), 0, correction=0)
    return mean, torch.where(var + eps == 0, 0, (var + eps).rsqrt())


def _batch_norm_gather_stats(
    _input: Tensor,
    means: Tensor,
    invstds: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    momentum: float,
    eps: float,
    counts: Tensor,
) -> tuple[Tensor, Tensor]:
    _check_vectors(means, running_mean, running_var)
    mean = torch.zeros_like(means[0])
    squares = torch.zeros_like(mean)
    total = torch.zeros((), dtype=torch.int32)  # This can overflow, just like in the real kernel.
    # If the first rank has no elements, `share` is 0 / 0, which is NaN.
    for rank_mean, invstd, count in zip(means, invstds, counts.to(mean.dtype), strict=True):
        share = count / (total + count)
        squares += (invstd.pow(-2) - eps) * count + (mean - rank_mean).square() * total * share
        mean += (rank_mean - mean) * share
        total = (total + count).int()
    if running_mean is not None:
        running_mean.copy_((1 - momentum) * running_mean + momentum * mean)
    if running_var is not None:
        running_var.copy_((1 - momentum) * running_var + momentum * squares / (total - 1))
    return mean, (squares / total + eps).rsqrt()


def _batch_norm_elemt(
    x: Tensor, weight: Tensor | None, bias: Tensor | None, mean: Tensor, invstd: Tensor, _eps: float
) -> Tensor:
    _check_vectors(x, weight, bias, mean, invstd)
    y = (_by_channel(x) - mean) * invstd
    if weight is not None:
        y *= weight
    if bias is not None:
        y += bias
    return _like_input(y, x)


def _batch_norm_backward_reduce(
    grad: Tensor, x: Tensor, mean: Tensor, invstd: Tensor, weight: Tensor | None, *_wanted: bool
) -> tuple[Tensor, ...]:
    _check_vectors(x, mean, invstd, weight)
    sum_dy = _by_channel(grad).sum(0)
    sum_dy_xmu = (_by_channel(grad) * (_by_channel(x) - mean)).sum(0)
    return sum_dy, sum_dy_xmu, sum_dy_xmu * invstd, sum_dy


def _batch_norm_backward_elemt(
    grad: Tensor,
    x: Tensor,
    mean: Tensor,
    invstd: Tensor,
    weight: Tensor | None,
    sum_dy: Tensor,
    sum_dy_xmu: Tensor,
    counts: Tensor,
) -> Tensor:
    _check_vectors(x, mean, invstd, weight, sum_dy, sum_dy_xmu)
    total = counts.sum()
    slope = invstd.square() * sum_dy_xmu / total
    result = (_by_channel(grad) - sum_dy / total - (_by_channel(x) - mean) * slope) * invstd
    if weight is not None:
        result *= weight
    return _like_input(result, x)


# ---- cuDNN's batch norm and grid sampler ---------------------------------------------------------
# These can't be dry-run, so they check their own arguments, as in aten/src/ATen/native/cudnn.


def _check_cudnn_batch_norm(x: Tensor, *vectors: Tensor | None) -> None:
    _check_vectors(x, *vectors)
    dtype = torch.promote_types(x.dtype, torch.float32)
    if any(vector is not None and vector.dtype != dtype for vector in vectors):
        raise RuntimeError(f"emulator: cuDNN's batch norm expects {dtype} vectors for {x.dtype}")


def _cudnn_batch_norm(x: Tensor, *arguments: Any) -> tuple[Tensor, ...]:
    _check_cudnn_batch_norm(x, *arguments[:4])
    reserve = torch.empty(0, dtype=torch.uint8)
    return *aten.native_batch_norm(x, *arguments), reserve


def _cudnn_batch_norm_backward(x: Tensor, grad: Tensor, *arguments: Any) -> Any:
    *vectors, eps, _reserve = arguments
    _check_cudnn_batch_norm(x, *vectors)
    return aten.native_batch_norm_backward(
        grad, x, *vectors, train=True, eps=eps, output_mask=[True] * 3
    )


# PyTorch only uses cuDNN for bilinear sampling with zero padding and aligned corners.
_CUDNN_SAMPLING = {"interpolation_mode": 0, "padding_mode": 0, "align_corners": True}


def _cudnn_grid_sampler_backward(x: Tensor, grid: Tensor, grad: Tensor) -> Any:
    return aten.grid_sampler_2d_backward(grad, x, grid, **_CUDNN_SAMPLING, output_mask=[True] * 2)


# ---- cuDNN's RNNs --------------------------------------------------------------------------------
# cuDNN's dropout has its own random state, which we model with a CPU generator's state. PyTorch's
# own code decides when to reseed it (see get_dropout_state in aten/src/ATen/native/cudnn/RNN.cpp).

_RNN_MODES: list[Callable[..., Any]] = [torch.rnn_relu, torch.rnn_tanh, torch.lstm, torch.gru]


def _init_dropout_state(_dropout: float, _train: bool, seed: int, **_options: object) -> Tensor:
    return torch.Generator().manual_seed(seed).get_state()


def _run_rnn(
    inputs: list[Tensor], weights: list[Tensor], per_layer: int, options: list[Any], state: Tensor
) -> tuple[Tensor, ...]:
    """Run an RNN on ``[x, hx]`` or ``[x, hx, cx]``, and advance the dropout state in place."""
    mode, _hidden, _projected, layers, batch_first, dropout, train, bidirectional, sizes = options
    x, *hidden = inputs
    rnn = _RNN_MODES[mode]
    has_biases = per_layer >= 4
    hx = hidden if rnn is torch.lstm else hidden[0]
    common = (hx, weights, has_biases, layers, dropout, train, bidirectional)
    with torch.random.fork_rng(devices=[]):
        if len(state):
            torch.set_rng_state(state)
        results = rnn(x, torch.tensor(sizes), *common) if sizes else rnn(x, *common, batch_first)
        if len(state):
            state.copy_(torch.get_rng_state())
    return tuple(results)


def _rnn_forward(*arguments: Any) -> tuple[Tensor, ...]:
    x, weights, per_layer, _buffer, hx, cx, *options, state = arguments
    if state is None:
        state = torch.empty(0, dtype=torch.uint8)
    reserve = state.clone()  # cuDNN saves its masks here, so backward doesn't depend on the state.
    inputs = [tensor for tensor in (x, hx, cx) if tensor is not None]
    output, hy, *cy = _run_rnn(inputs, weights, per_layer, options, state)
    return output, hy, cy[0] if cy else _UNUSED, reserve, _UNUSED


def _rnn_backward(*arguments: Any) -> tuple[Any, ...]:
    x, weights, per_layer, _buffer, hx, cx, _output = arguments[:7]
    grads = arguments[7:10]
    *options, _state, reserve, _output_mask = arguments[10:]
    *_, train, _bidirectional, _sizes = options
    if not train:
        raise RuntimeError("cudnn RNN backward can only be called in training mode")

    def differentiate() -> tuple[Any, ...]:
        inputs = [tensor.detach().requires_grad_() for tensor in (x, hx, cx) if tensor is not None]
        leaves = [weight.detach().requires_grad_() for weight in weights]
        outputs = _run_rnn(inputs, leaves, per_layer, options, reserve.clone())
        pairs = zip(outputs, grads, strict=False)
        sum((y * grad).sum() for y, grad in pairs if grad is not None).backward()
        grad_x, grad_hx, *grad_cx = [tensor.grad for tensor in inputs]
        return grad_x, grad_hx, grad_cx[0] if grad_cx else None, [leaf.grad for leaf in leaves]

    with ThreadPoolExecutor(1) as pool:  # Autograd is disabled in the thread that runs a kernel.
        return pool.submit(differentiate).result()


# ---- Operators and dtype combinations that only CUDA supports -----------------------------------
# The results are rounded to the right dtype when the emulator copies them into the output tensors,
# which PyTorch's own CUDA code has already allocated.

_HALF_DTYPES = (torch.float16, torch.bfloat16)


def _upcast(argument: Any) -> Any:
    if isinstance(argument, Tensor) and argument.dtype in _HALF_DTYPES:
        return argument.float()
    if isinstance(argument, torch.dtype) and argument in _HALF_DTYPES:
        return torch.float32
    return argument


def _in_float32(function: Callable[..., object]) -> Callable[..., object]:
    return lambda *arguments: function(*map(_upcast, arguments))


def _mm_into(a: Tensor, b: Tensor, _out_dtype: torch.dtype, *, out: Tensor) -> Tensor:
    return out.copy_(a.float() @ b.float())


def _histc(x: Tensor, *arguments: Any) -> Tensor:
    values = x if x.is_floating_point() else x.double()  # The CPU kernel rejects integers.
    return values.histc(*arguments).to(x.dtype)


def _rms_norm_backward(
    grad: Tensor, x: Tensor, shape: list[int], rstd: Tensor, weight: Tensor | None, _mask: object
) -> tuple[Tensor, Tensor]:
    normalized, dims = x * rstd, list(range(-len(shape), 0))
    scaled = grad if weight is None else grad * weight
    grad_x = rstd * (scaled - normalized * (scaled * normalized).mean(dims, keepdim=True))
    return grad_x, (grad * normalized).reshape(-1, *shape).sum(0)


_REFERENCES: dict[str, Callable[..., object]] = {
    "_scaled_dot_product_flash_attention": _flash_forward,
    "_scaled_dot_product_flash_attention_backward": _flash_backward,
    "_flash_attention_forward": _packed_forward,
    "_flash_attention_backward": _packed_backward,
    "_scaled_dot_product_cudnn_attention": _cudnn_forward,
    "_scaled_dot_product_cudnn_attention_backward": _cudnn_backward,
    "_scaled_dot_product_efficient_attention": _efficient_forward,
    "_scaled_dot_product_efficient_attention_backward": _efficient_backward,
    "batch_norm_stats": _batch_norm_stats,
    "batch_norm_gather_stats_with_counts": _batch_norm_gather_stats,
    "batch_norm_elemt": _batch_norm_elemt,
    "batch_norm_backward_reduce": _batch_norm_backward_reduce,
    "batch_norm_backward_elemt": _batch_norm_backward_elemt,
    "cudnn_batch_norm": _cudnn_batch_norm,
    "cudnn_batch_norm_backward": _cudnn_batch_norm_backward,
    "cudnn_grid_sampler": lambda x, grid: aten.grid_sampler_2d(x, grid, **_CUDNN_SAMPLING),
    "cudnn_grid_sampler_backward": _cudnn_grid_sampler_backward,
    "_cudnn_init_dropout_state": _init_dropout_state,
    "_cudnn_rnn_flatten_weight": lambda *_: _UNUSED,
    "_cudnn_rnn": _rnn_forward,
    "_cudnn_rnn_backward": _rnn_backward,
    "histc": _histc,
    "_softmax": _in_float32(lambda x, dim, _half_to_float: x.softmax(dim)),
    "_log_softmax": _in_float32(lambda x, dim, _half_to_float: x.log_softmax(dim)),
    "_softmax_backward_data": _in_float32(aten._softmax_backward_data),
    "_log_softmax_backward_data": _in_float32(aten._log_softmax_backward_data),
    "native_layer_norm": _in_float32(aten.native_layer_norm),
    "native_layer_norm_backward": _in_float32(aten.native_layer_norm_backward),
    "_fused_rms_norm_backward": _in_float32(_rms_norm_backward),
    "mm.dtype": _in_float32(lambda a, b, _out_dtype: a @ b),
    "mm.dtype_out": _mm_into,
    "bmm.dtype": _in_float32(lambda a, b, _out_dtype: a @ b),
    # The CPU kernel needs a buffer that the CUDA forward leaves empty.
    "log_sigmoid_backward": _in_float32(lambda grad, x, _buffer: grad * (-x).sigmoid()),
}
