"""Implements context parallelism, which shards a model's sequences across ranks."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any, get_args

from torch import Tensor, nn

from .. import Exchange
from ..errors import ArgumentError
from ._core import Method, disable_compile, pickled_class, rank_error
from .axes import Axis, as_axes
from .consistency import comparable_inputs
from .conversion import Attachment, find_conversions
from .encoder import convert_encoders
from .huggingface.fused_loss import check_fusable, fuse_loss
from .huggingface.hub_kernels import guard_kernels
from .huggingface.model import convert_model
from .huggingface.recognize import find_embedding, unwrap_peft
from .huggingface.state import TextConversion
from .huggingface.trl_head import intercept_trl_head
from .overrides import Override
from .sequence import SequenceConversion

# When choosing which dimension of a patch grid to shard, accept any dimension whose largest shard
# is within this factor of the smallest we could achieve.
_TOLERATED_IMBALANCE = 1.1


def context_parallel[M: nn.Module](
    model: M,
    exchange: Exchange,
    *,
    axis: Axis | tuple[Axis, Axis] = None,
    method: Method = "auto",
    embedding: nn.Module | None = None,
    fused_loss: bool = False,
) -> M:
    """Convert a transformer in place so that it shards each sequence across ranks.

    All ranks along ``axis`` call the model with the same full batch (see
    :func:`distributed_sampler`), and each one computes its own shard of the tokens. Per-token
    outputs, such as ``logits`` and ``hidden_states``, are :class:`ShardedTensor` objects with the
    full shape. Anything you compute from them, as well as the model's own ``loss``, matches what a
    single process would compute for the same batch. The parameter gradients also match, once DDP or
    FSDP2 has averaged them over all ranks.

    The parameters, ``state_dict`` keys and model config don't change. Before the first layer, every
    forward pass gives the ranks the same random state and triggers a device-to-host
    synchronization. Generation isn't sharded. That applies to ``generate``, passing a cache, and
    ``use_cache=True`` without ``labels``, and these calls trigger a warning during training.

    On the first forward pass, a transformers model runs its layers on a few test tokens to
    determine how each one can be sharded:

    - Attention runs the code of :func:`~collectives.nn.ring_attention` if the model uses
      ``attn_implementation="sdpa"`` with no dropout, softcap or attention sinks. The mask must hide
      only padding, or be causal with an optional sliding window. A causal mask can have padding or
      packed documents, but not both.
    - Otherwise, each rank calls the model's own attention function on the full sequence for some of
      the heads. If there are fewer heads than ranks, or it's a custom function, the ranks gather
      the keys and values instead. To avoid a dense mask on GPUs, use flash or flex attention (both
      are untested).
    - Short causal convolutions exchange halos, and recurrences are split by heads.
    - Any other layer runs on sharded tensors, which is slower. So does a layer with hooks or custom
      modules, which see full-size tensors. This applies to every layer if you override the
      backbone's ``forward`` without setting ``use_cache=False``.

    Liger's and the Hugging Face Hub's kernels run inside the layers, but modules that receive
    sharded tensors, such as the final norm, fall back to PyTorch. This is only tested on emulated
    GPUs, with Liger's RMSNorm and stand-ins for other kernels.

    Without a process group, the model runs unsharded. If you deep-copy or pickle the model, the
    copy is also converted. A copy of a submodule, such as a layer or the backbone, contains only
    that submodule and runs unsharded.

    To compile the model, call ``layer.compile()`` on each transformer layer, before or after
    converting. ``model.compile()`` also works, but the compiler then has more code to trace. If you
    use ``torch.compile(model)`` instead, convert the model first. You can't use ``fullgraph=True``,
    since the graph breaks at attention and around each block. The embedding, head, loss and any
    layers with your own hooks run eagerly. This is tested with Llama on CPUs, using the ``eager``
    and ``aot_eager`` backends.

    Args:
        model: A transformers decoder, encoder or vision-language model with any head, or a PEFT
            model that wraps one. Any other module works if you pass ``embedding``.
        exchange: An Exchange over the ranks that train the model. It isn't used until the first
            forward pass.
        axis: The mesh axis to shard sequences along. You can omit it if the topology has only one
            axis. If you pass two axes, keys and values go around a ring along the first, and the
            heads are divided along the second. In that case, keep ``method="auto"`` and pass both
            axes as the sampler's ``replicate``.
        method: The attention algorithm for a transformers text model, as in
            :func:`~collectives.nn.ring_attention`.
        embedding: The submodule that embeds the tokens as ``(batch_size, seq_len, features)``. Its
            output is sharded, and the rest of the model runs on sharded tensors. Attention stays
            sharded if it uses ``scaled_dot_product_attention``. Handwritten attention gathers what
            it needs, unless you split it by head with :func:`local_map`. Run decoding loops on all
            ranks, unless they're in a method named ``generate``. For an encoder-decoder model,
            choose the side to shard, e.g. ``model.model.decoder.embed_tokens``.
        fused_loss: Whether to compute the loss in chunks of tokens. This applies to calls with
            ``labels`` when the loss requires grad or the model is in training mode. The loss and
            its gradients are unchanged, but the returned ``logits`` have only a shape, and using
            their values raises an error. The result is exact with scaled or capped logits, a bias,
            LoRA on the head, ``num_items_in_batch``, or a custom ``loss_function`` that ends in
            ``cross_entropy``. Anything that needs the full logits, such as a z-loss, DoRA or a
            backward hook on the head, raises an ``ArgumentError``. The loss isn't fused if your
            subclass's label argument isn't named ``labels``, or if a transformers Trainer has
            ``label_smoothing_factor`` or ``compute_loss_func``.

    Returns:
        ``model``.

    Raises:
        ArgumentError: The arguments aren't valid for this model. Also raised during the forward
            pass if ``method="ring"`` can't reproduce the model's attention.
        ExchangeMismatch: Raised during the forward pass if the ranks along ``axis`` have different
            batches or weights.

    Example:
        >>> from transformers import LlamaConfig, LlamaForCausalLM
        >>> from collectives.parallel import to_local
        >>> config = LlamaConfig(vocab_size=16, hidden_size=64, num_hidden_layers=1)
        >>> def program(adapter):
        ...     torch.manual_seed(0)
        ...     model = context_parallel(LlamaForCausalLM(config), Exchange(Ring(), adapter))
        ...     with torch.no_grad():
        ...         logits = model(input_ids=torch.arange(12)[None]).logits
        ...     return logits.size(1), to_local(logits).size(1)
        >>> simulate(2, program)  # Each rank stores 6 of the 12 tokens.
        [(12, 6), (12, 6)]
    """
    base = unwrap_peft(model)
    axes = as_axes(axis)
    # Validate all arguments up front, so that the model is left untouched if we raise an error.
    _check_not_converted(base)
    _check_method(method, axes)
    if fused_loss:
        check_fusable(base)
    if embedding is None:
        embedding = find_embedding(base)
    if embedding is not None:
        _check_embedding(model, embedding, method, axes)

    conversion: SequenceConversion
    if embedding is None:
        conversion = TextConversion(base, exchange, axes, method)
    else:
        conversion = SequenceConversion(base, exchange, axes)
    if fused_loss:
        fuse_loss(conversion)
    if isinstance(conversion, TextConversion):
        convert_model(conversion)
    else:
        assert embedding is not None
        _EmbeddingHooks(conversion).register(embedding)
    convert_encoders(conversion)
    if hasattr(base, "generate"):
        conversion.add_override(_UnshardedMethod(conversion, "generate"))
    conversion.attach()
    return model


def _check_not_converted(model: nn.Module) -> None:
    for conversion in find_conversions(model):
        if isinstance(conversion, SequenceConversion) and conversion.model is model:
            raise ArgumentError(
                "context_parallel: the model is already converted. Convert it only once, or call"
                " remove_parallelism(model) first."
            )


def _check_method(method: Method, axes: Sequence[Axis]) -> None:
    if method not in get_args(Method.__value__):
        raise ArgumentError(
            f"context_parallel: method must be 'auto', 'ring' or 'ulysses', got {method!r}"
        )
    combines_methods = len(axes) == 2 and method == "auto"
    if len(axes) != 1 and not combines_methods:
        raise ArgumentError(
            f"context_parallel: expected one axis, or two with method='auto', got {axes!r} with"
            f" {method=}. To combine both methods, pass axis=(ring_axis, ulysses_axis) and"
            " method='auto'."
        )


def _check_embedding(
    model: nn.Module, embedding: nn.Module, method: Method, axes: Sequence[Axis]
) -> None:
    if embedding not in model.modules():
        raise ArgumentError(
            "context_parallel: expected a submodule of the model for embedding=, got"
            f" {embedding!r:.80}. Pass the module itself, e.g. embedding=model.wte."
        )
    if method != "auto" or len(axes) > 1:
        raise ArgumentError(
            "context_parallel: passing method= or two axes is only supported for transformers text"
            " models. Omit method= and pass a single axis. To split the heads of a custom"
            " attention layer across ranks, use local_map."
        )


@pickled_class("parallel.unsharded_method")
class _UnshardedMethod(Override):
    """Overrides a method, such as ``generate``, so that each rank runs it without sharding."""

    def __init__(self, conversion: SequenceConversion, name: str) -> None:
        super().__init__(conversion.model, name)
        self.conversion = conversion

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.conversion.unsharded(self.original, *args, **kwargs)


@pickled_class("parallel.embedding_hooks")
class _EmbeddingHooks(Attachment):
    """Hooks that shard an embedding's output, so the rest of the model runs on sharded tensors."""

    conversion: SequenceConversion

    def __init__(self, conversion: SequenceConversion) -> None:
        conversion.add_attachment(self)
        self.model_arguments: list[object] = []

    def register(self, embedding: nn.Module) -> None:
        model = self.conversion.model
        add_hook = self.conversion.add_hook
        add_hook(model.register_forward_pre_hook(self.before_model, with_kwargs=True))
        add_hook(embedding.register_forward_pre_hook(self.before_embedding, with_kwargs=True))
        add_hook(embedding.register_forward_hook(self.after_embedding))
        add_hook(model.register_forward_hook(self.after_model))

    @disable_compile
    def before_model(self, _: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Save the model's arguments, such as masks and labels, for :meth:`before_embedding`.

        That hook compares them across ranks together with the tokens, using a single device sync.
        """
        self.model_arguments = []
        if self.conversion.is_active():
            self.model_arguments = [*args, *kwargs.values()]

    @disable_compile
    def before_embedding(
        self, embedding: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        arguments = [*args, *kwargs.values(), *self.model_arguments]
        self.model_arguments = []
        if not self.conversion.is_active():
            return args, kwargs
        intercept_trl_head()  # TRL may have been imported after the model was converted.
        guard_kernels(self.conversion.model)
        self.conversion.begin_call(comparable_inputs(arguments, self.conversion.exchange.device))

        takes_tokens = isinstance(embedding, nn.Embedding) and args and args[0].dim() == 2
        if not takes_tokens:
            return args, kwargs
        # Shard the token IDs, so that even the embedding's output is never allocated at full size.
        tokens, *others = args
        return (self.conversion.shard(tokens), *others), kwargs

    @disable_compile
    def after_embedding(self, embedding: nn.Module, _args: object, output: object) -> object:
        if not self.conversion.is_active():
            return output
        if not isinstance(output, Tensor) or output.dim() < 3:
            given = tuple(output.shape) if isinstance(output, Tensor) else type(output).__name__
            raise rank_error(
                self.conversion.exchange,
                "context_parallel",
                f"expected {type(embedding).__name__} to return a tensor of shape (batch_size,"
                f" seq_len, features), got {given}",
                "Pass a module that returns this shape as embedding=.",
            )
        if isinstance(embedding, nn.Conv1d | nn.Conv2d | nn.Conv3d):
            # A convolution's output is channels-first, followed by the spatial dimensions that will
            # be flattened into tokens.
            return self.conversion.shard(output, dim=self._choose_position_dim(output))
        return self.conversion.shard(output, dim=1)

    def _choose_position_dim(self, patches: Tensor) -> int:
        """Return the first dimension of a patch grid that divides roughly evenly across ranks.

        For example, with 5 frames of 32 x 52 patches on 4 ranks, sharding by frame would give one
        rank 2 frames, or 40% of the tokens, so we shard the height instead. Earlier dimensions are
        preferred because they give each rank longer contiguous runs of tokens.
        """
        largest_shares = {}
        for dim in range(2, patches.dim()):
            split = self.conversion.split(patches.size(dim))
            largest_shares[dim] = 1.0 if split is None else max(split.counts) / split.size
        limit = _TOLERATED_IMBALANCE * min(largest_shares.values())
        return next(dim for dim, share in largest_shares.items() if share <= limit)

    @disable_compile
    def after_model(self, *_: object) -> None:
        # The embedding clears the arguments, even in a generate() that Fabric runs through forward.
        if self.model_arguments and not self.conversion.was_called:
            warnings.warn(
                "context_parallel: the model did not call its embedding module, so every rank"
                " computed the full sequence. Set embedding= to a module that the model calls in"
                " its forward pass.",
                stacklevel=2,
            )
