"""Determines which layers can run on local tensors, by testing them on a few tokens.

We call the text model once without sharding. Each time the call reaches a module, we run that
module three extra times, replacing attention so that each token attends only to itself:

1. With one token set to NaN. If the NaN spreads to another token, the module mixes tokens.
2. With the original arguments.
3. With half of the tokens, in reverse order. If a token's result differs from the second run, the
   module depends on the token positions or the sequence length.

This doesn't rely on a list of architectures. If a module fails a test for any reason, it runs on
sharded tensors, which is always correct.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...errors import ExchangeError
from .._core import tensor_version
from ..arguments import CallArguments, Parameters
from ..torch_internals import preserve_fsdp_forward_order
from .allowlist import user_hooks
from .attention import AttentionCall, LocalMask, Projections
from .masks import LazyMask
from .state import ProbedForward, TextConversion, TokenArguments, running

# Transforms a tensor, given its token dimension.
type TokenChange = Callable[[Tensor, int], Tensor]

# Other layer types, such as compressed attention, may mix tokens only in long sequences, which the
# probe wouldn't detect.
_KNOWN_LAYER_TYPES = {
    "attention",
    "chunked_attention",
    "conv",
    "full_attention",
    "hybrid",
    "linear_attention",
    "mamba",
    "mlp",
    "moe",
    "sliding_attention",
}


def probe(conversion: TextConversion, device: torch.device) -> None:
    """Run the model on a few tokens, and set ``token_arguments`` for each module that passes."""
    model = conversion.text_model
    # Use an odd length, which is unlikely to match the size of another dimension. Every rank must
    # get at least one token, or the masks won't be lazy.
    seq_len = 4 * len(conversion.group.ranks) + 9
    positions = torch.arange(seq_len, device=device)
    tokens = (7 * positions[None] + 11) % model.config.vocab_size
    # Poison a different token on each rank, so that a layer that sums across ranks (e.g. with
    # tensor parallelism) produces multiple NaNs and fails the test. Tokens 1 to 8 always exist and
    # have neighbors on both sides, regardless of the number of ranks.
    poisoned_token = conversion.group.position % 8 + 1
    tester = _LayerTester(conversion, seq_len, poisoned_token)

    with (
        force_eager(),  # Otherwise, each test would count toward a layer's recompile limit.
        _probing(model, device),
        preserve_fsdp_forward_order(model),
        running(conversion),
        ExitStack() as hooks,
    ):
        for forward in (*conversion.layers, *conversion.sublayers):
            forward.token_arguments = None
            hook = partial(tester.check_module, forward)
            hooks.enter_context(forward.module.register_forward_pre_hook(hook, with_kwargs=True))
        _succeeds(partial(_call_model, model, tokens))


def _call_model(model: nn.Module, tokens: Tensor) -> object:
    """Call a text model with no cache, allowing for subclasses that have a different signature."""
    parameters = Parameters.of(model.forward)
    options = {}
    if parameters.accepts("use_cache"):
        options["use_cache"] = False
    if "input_ids" in parameters.keywords:
        return model(input_ids=tokens, **options)
    return model(tokens, **options)


def _succeeds(test: Callable[[], object]) -> bool:
    """Run ``test``, and return False if it returns False or raises an exception.

    Exceptions count as failures because a model may reject the probe's unusual inputs.
    Communication and out-of-memory errors are re-raised.
    """
    try:
        return test() is not False
    except ExchangeError, torch.OutOfMemoryError:
        raise
    except Exception:  # noqa: BLE001
        return False


class _LayerTester:
    """Tests each module just as it's called, since that's when FSDP has gathered its parameters."""

    def __init__(self, conversion: TextConversion, seq_len: int, poisoned_token: int) -> None:
        self._conversion = conversion
        self._seq_len = seq_len
        self._poisoned_token = poisoned_token
        self._is_busy = False

    def check_module(
        self,
        forward: ProbedForward,
        _module: nn.Module,
        args: tuple[object, ...],
        kwargs: dict[str, object],
    ) -> None:
        """Test a module. This method is registered as the module's forward pre-hook."""
        if self._is_busy:
            return  # We're in the middle of testing a layer, and this is one of its blocks.
        arguments = forward.bind(args, kwargs)
        self._update_seq_len(arguments)
        self._is_busy = True
        try:
            is_independent = _succeeds(partial(self._is_independent, forward, arguments))
        finally:
            self._is_busy = False
        if not is_independent:
            return
        token_arguments = self._token_arguments(arguments)
        if not self._may_mix_in_other_calls(forward, token_arguments):
            forward.token_arguments = token_arguments

    def _update_seq_len(self, arguments: CallArguments) -> None:
        """Take the sequence length from the hidden states, since models like Longformer pad it."""
        tensors = [x for x in arguments.values() if isinstance(x, Tensor)]
        if tensors and tensors[0].dim() == 3:
            self._seq_len = max(self._seq_len, tensors[0].size(1))

    def _token_arguments(self, arguments: CallArguments) -> TokenArguments:
        rows = set()
        masks = set()
        for name, argument in arguments.items():
            tensors: list[Tensor] = []
            _map_tensors(tensors.append, argument)
            if not any(self._seq_len in x.shape for x in tensors):
                continue
            if isinstance(argument, LazyMask):
                masks.add(name)
            else:
                rows.add(name)
        return TokenArguments(rows=frozenset(rows), masks=frozenset(masks))

    def _may_mix_in_other_calls(self, forward: ProbedForward, arguments: TokenArguments) -> bool:
        """Detect token mixing that wouldn't show up in a short test in eval mode."""
        modules = list(forward.module.modules())
        if any(isinstance(module, nn.BatchNorm1d | nn.SyncBatchNorm) for module in modules):
            return True  # Batch norm only mixes tokens in training mode.
        if forward in self._conversion.sublayers:
            # If a block takes per-token inputs besides the hidden states, it might mix tokens in
            # longer sequences.
            return len(arguments.rows | arguments.masks) != 1
        layer_types = getattr(self._conversion.text_model.config, "layer_types", None) or ()
        if not _KNOWN_LAYER_TYPES.issuperset(layer_types):
            return True
        return any(_depends_on_length(module) for module in modules)

    def _is_independent(self, forward: ProbedForward, arguments: CallArguments) -> bool:
        """Test that only attention mixes tokens, and that token positions don't matter."""
        if self._spreads_nan(forward, arguments):
            return False
        return self._is_position_independent(forward, arguments)

    def _spreads_nan(self, forward: ProbedForward, arguments: CallArguments) -> bool:
        """Return whether one token affects another.

        Checking for NaN doesn't require a tolerance, so it works even in bf16 or with
        zero-initialized weights.
        """

        def poison(x: Tensor, dim: int) -> Tensor:
            if not x.is_floating_point():
                return x
            x = x.clone()
            x.select(dim, self._poisoned_token).fill_(torch.nan)
            return x

        for activation in self._run(forward, arguments, poison, rows=self._seq_len):
            is_poisoned = activation.isnan().any(dim=1)
            if is_poisoned.sum() > 1:
                return True
        return False

    def _is_position_independent(self, forward: ProbedForward, arguments: CallArguments) -> bool:
        """Return whether a token's result stays the same at another position in a shorter input."""
        half = self._seq_len // 2

        def keep(x: Tensor, _dim: int) -> Tensor:
            return x.clone()  # The module may write to its arguments.

        def reverse_and_halve(x: Tensor, dim: int) -> Tensor:
            return x.flip(dim).narrow(dim, 0, half)

        originals = self._run(forward, arguments, keep, rows=self._seq_len)
        moved = self._run(forward, arguments, reverse_and_halve, rows=half)
        coarsest = min(originals, key=Tensor.element_size)
        for actual, original in zip(moved, originals, strict=True):
            expected = reverse_and_halve(original, 0)
            if not _is_close(actual, expected, coarsest.dtype):
                return False
        return True

    def _run(
        self, forward: ProbedForward, arguments: CallArguments, change: TokenChange, rows: int
    ) -> list[Tensor]:
        """Run a module on modified arguments, with each token attending only to itself.

        Returns:
            The attention inputs and the module's outputs, each of shape (rows, features).
        """
        activations: list[Tensor] = []

        def attend(call: AttentionCall, qkv: Projections) -> Tensor:
            if not call.is_independent_along_heads:
                raise ValueError(
                    "one of the attention function's options may contain per-token data"
                )
            activations.extend(x.transpose(1, 2) for x in qkv)
            queries_per_key = qkv.query.size(1) // qkv.value.size(1)
            output = qkv.value.repeat_interleave(queries_per_key, dim=1)
            return output.transpose(1, 2).contiguous()

        def prepare(x: Tensor) -> object:
            if isinstance(x, LazyMask):
                return LocalMask(attend)
            if self._seq_len not in x.shape:
                return x
            if x.shape.count(self._seq_len) > 1:
                raise ValueError("an argument relates tokens to each other")
            return change(x, x.shape.index(self._seq_len))

        changed = arguments.replace(_map_tensors(prepare, arguments))
        outputs = forward.call_original(changed)
        if type(outputs) not in (tuple, list):
            outputs = [outputs]
        activations.extend(x for x in outputs if x is not None)
        for x in activations:
            if x.dim() < 3 or x.shape[:2] != (1, rows):
                raise ValueError("the module returns something other than one row per token")
        return [x.reshape(rows, -1) for x in activations]


def _depends_on_length(module: nn.Module) -> bool:
    """Detect options that depend on sequence length but only kick in after thousands of tokens."""
    if getattr(module, "attn_temperature_tuning", False):
        return True
    rope_type = str(getattr(module, "rope_type", ""))
    return "dynamic" in rope_type or "longrope" in rope_type


def _map_tensors(function: Callable[[Tensor], object], tree: Any) -> Any:
    """Apply ``function`` to every tensor in nested tuples, lists and mappings.

    Unlike ``tree_map``, this also copies custom dict types, which layers may write to.
    """
    if type(tree) in (tuple, list):
        return type(tree)(_map_tensors(function, x) for x in tree)
    if isinstance(tree, Mapping):
        return {key: _map_tensors(function, x) for key, x in tree.items()}
    if isinstance(tree, Tensor):
        return function(tree)
    return tree


@contextmanager
def _probing(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Temporarily switch to eval mode and disable gradients and the user's hooks."""
    # Disable autocast's weight cache. If the training step reused casts that were cached under
    # no_grad, those weights wouldn't get gradients.
    uses_autocast = torch.is_autocast_enabled(device.type)
    autocast = torch.autocast(device.type, enabled=uses_autocast, cache_enabled=False)
    weights = [p for p in model.parameters() if not p.is_inference()]
    versions = [tensor_version(weight) for weight in weights]

    # We always restore children, buffers, training modes and hooks. Other attributes are only
    # restored if the weights haven't changed.
    with ExitStack() as undo, ExitStack() as undo_attributes, torch.no_grad(), autocast:
        for module in model.modules():
            attributes = vars(module)
            undo_attributes.callback(attributes.update, attributes.copy())
            _isolate(module, undo)
        for hooks, key in list(user_hooks(list(model.modules()))):
            undo.callback(hooks.__setitem__, key, hooks[key])
            hooks[key] = _ignore_call
        yield
        # Some models, such as RWKV, rescale their weights for evaluation and record that in an
        # attribute, which we must not reset.
        has_changed_weights = [tensor_version(weight) for weight in weights] != versions
        if has_changed_weights:
            undo_attributes.pop_all()


def _isolate(module: nn.Module, undo: ExitStack) -> None:
    """Put one module in eval mode, and add callbacks to ``undo`` that restore its state."""
    for name, child in module.named_children():
        undo.callback(setattr, module, name, child)  # BigBird swaps out its attention module.
    for name, buffer in module.named_buffers(recurse=False):
        # Use a copy, so that the probe doesn't affect stateful modules like quantization observers.
        undo.callback(setattr, module, name, buffer)
        setattr(module, name, buffer.clone())
    undo.callback(setattr, module, "training", module.training)
    module.training = False


def _ignore_call(*_args: object) -> None:
    """Do nothing. This replaces the user's hooks during the probe."""


def _is_close(actual: Tensor, expected: Tensor, dtype: torch.dtype) -> bool:
    """Return whether the median per-token relative error is small for ``dtype``.

    Using the median ignores the occasional token that's routed to a different expert because of
    rounding error.
    """
    difference = actual.float() - expected.float()
    magnitudes = expected.float().norm(dim=1).clamp(min=1e-30)
    errors = difference.norm(dim=1) / magnitudes
    tolerance = max(torch.finfo(dtype).eps ** 0.5, 1e-3)
    return bool(errors.median() < tolerance)


class _EagerThreads:
    """Counts the threads inside :func:`force_eager`, since the compiler stance is process-wide."""

    lock = threading.Lock()
    count = 0
    stance = ExitStack()


@contextmanager
def force_eager() -> Iterator[None]:
    """Disable ``torch.compile`` in this block, even for modules that were compiled individually."""
    with _EagerThreads.lock:
        if _EagerThreads.count == 0:
            _EagerThreads.stance.enter_context(torch.compiler.set_stance("force_eager"))
        _EagerThreads.count += 1
    try:
        yield
    finally:
        with _EagerThreads.lock:
            _EagerThreads.count -= 1
            if _EagerThreads.count == 0:
                _EagerThreads.stance.close()
