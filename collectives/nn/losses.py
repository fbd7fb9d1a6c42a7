"""Contrastive losses over the global batch of all ranks.

Each rank keeps its image features while the text features travel around the ring, so it sees its
rows of the global logits one block at a time. The forward pass reduces each block to a few
statistics. The backward pass recomputes the blocks and returns the text gradients to their owners.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import logsigmoid

from ..autograd.absent import propagate_absence
from ..autograd.token import BackwardScope, apply_ordered, record_constant
from ..engine.flow import describe_lost_gradient
from ..errors import ExchangeMismatch
from ..operations.metadata import Subject, gather_sizes
from ..operations.ring import find_ring, refuse_create_graph
from ..utils.compiler import disable_compile
from ..utils.precision import upcast
from ..utils.reporting import rank_error
from ..utils.torch_internals import forward_ad_active, transforms_active
from ..utils.values import format_arguments, join_arguments

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from ..autograd.token import Link
    from ..engine.plan import Axis
    from ..exchange import Exchange
    from ..operations.send import Shapes
    from ..topology.group import Group


class _GlobalBatch(NamedTuple):
    """The layout of the global batch. The lists are indexed by position along the axis."""

    group: Group
    num_pairs: list[int]
    num_texts: list[int]  # Includes the hard negatives.
    requires_grad: bool  # Whether any input of any rank does.


class _Block(NamedTuple):
    """The texts of the rank at ``position``, and their logits with this rank's images."""

    position: int
    text: Tensor
    logits: Tensor


class _ContrastiveLoss(nn.Module, ABC):
    """The base class of losses that can be computed from one block of logits at a time."""

    def __init__(self, exchange: Exchange, *, axis: Axis = None) -> None:
        super().__init__()
        self.exchange = exchange
        self.axis = axis

    @disable_compile
    def forward(
        self,
        image_features: Tensor,
        text_features: Tensor,
        logit_scale: Tensor | float,
        logit_bias: Tensor | float | None = None,
        output_dict: bool = False,  # noqa: FBT001, FBT002 - open_clip's signature
        *,
        hard_negatives: Tensor | None = None,
    ) -> Tensor | dict[str, Tensor]:
        """Return this rank's share of the loss. Every rank must call this.

        The share is the sum over this rank's pairs divided by the average batch size, so its mean
        over the ranks is the loss of the global batch. DDP and FSDP average gradients in the same
        way, so no further scaling is needed. It requires grad only if an input of some rank does.
        Double backward is not supported.

        Args:
            image_features: L2-normalized image or query embeddings of shape ``(batch_size, dim)``.
                The batch size may differ between ranks and may be zero.
            text_features: The matching text or document embeddings, of the same shape.
            logit_scale: The inverse temperature (not its logarithm), equal on all ranks.
            logit_bias: A scalar that is added to the logits, equal on all ranks.
            output_dict: Whether to return ``{"contrastive_loss": loss}``.
            hard_negatives: Additional text embeddings of shape ``(num_negatives, dim)``, which are
                negatives for the images of all ranks. Their number may differ between ranks.

        Returns:
            A scalar in at least float32, which is zero for an empty batch.

        Raises:
            ArgumentError: If the shapes or dtypes are inconsistent, or the axis is not periodic.
            ExchangeError: If communication fails or the calls of two ranks do not match.
        """
        group = find_ring(self.exchange, self.axis, type(self).__name__)
        image, text = self._prepare_features(image_features, text_features, hard_negatives)
        scale = self._prepare_scalar("logit_scale", logit_scale, image)
        bias = self._prepare_scalar("logit_bias", 0.0 if logit_bias is None else logit_bias, image)
        inputs = (image, text, scale, bias)
        batch = self._gather_layout(group, *inputs)
        with torch.set_grad_enabled(batch.requires_grad):
            loss = self._compute(batch, inputs)
        if torch.is_grad_enabled() and not batch.requires_grad:
            record_constant(self.exchange._communicator, image.device)
        return {"contrastive_loss": loss} if output_dict else loss

    def _compute(self, batch: _GlobalBatch, inputs: Sequence[Tensor]) -> Tensor:
        if transforms_active() or forward_ad_active():  # These differentiate the plain loop.
            stats = self._reduce(batch, _logits(*inputs), self._remote_blocks(batch, *inputs))
        else:
            stats = apply_ordered(_ReduceBlocks, self.exchange._communicator, self, batch, *inputs)
        total = self._sum_over_pairs(batch, stats)
        return total * len(batch.group.ranks) / max(sum(batch.num_pairs), 1)

    @abstractmethod
    def _reduce(self, batch: _GlobalBatch, local: Tensor, remote: Iterator[_Block]) -> list[Tensor]:
        """Reduce the local logits and the remote blocks to the statistics that the loss needs."""

    @abstractmethod
    def _reduce_backward(
        self, batch: _GlobalBatch, block: _Block, stats: Sequence[Tensor], grads: Sequence[Tensor]
    ) -> Tensor:
        """Return the gradient of a block of logits, given the gradients of the statistics."""

    @abstractmethod
    def _sum_over_pairs(self, batch: _GlobalBatch, stats: Sequence[Tensor]) -> Tensor:
        """Return the summed loss of this rank's pairs."""

    def _prepare_features(
        self, image: Tensor, text: Tensor, negatives: Tensor | None
    ) -> tuple[Tensor, Tensor]:
        """Apply autocast, validate the features, and append the hard negatives to the texts."""
        features = [image, text] if negatives is None else [image, text, negatives]
        if torch.is_autocast_enabled(image.device.type) and image.dtype != torch.float64:
            features = [x.to(torch.get_autocast_dtype(image.device.type)) for x in features]
        image, *texts = features
        consistent = len({(x.shape[1:], x.dtype, x.device) for x in features}) == 1
        paired = image.dim() == 2 and image.shape == text.shape
        if not (consistent and paired and image.is_floating_point()):
            actual = ", ".join(f"{tuple(x.shape)} {x.dtype} on {x.device}" for x in features)
            raise rank_error(
                self.exchange,
                type(self).__name__,
                "expected image and text features of the same shape (batch_size, dim),"
                f" floating-point dtype and device, got {actual}",
                "pass unpaired texts as hard_negatives= with shape (num_negatives, dim)",
            )
        return image, torch.cat(texts)

    def _prepare_scalar(self, name: str, value: Tensor | float, image: Tensor) -> Tensor:
        dtype = torch.promote_types(image.dtype, torch.float32)
        if not isinstance(value, Tensor):
            return image.new_full((), value, dtype=dtype)
        if value.numel() != 1:
            problem = (
                f"{name} must be a number or a tensor with one element, got shape"
                f" {tuple(value.shape)}"
            )
            raise rank_error(self.exchange, type(self).__name__, problem)
        return value.reshape(()).to(image.device, dtype)

    def _gather_layout(
        self, group: Group, image: Tensor, text: Tensor, *scalars: Tensor
    ) -> _GlobalBatch:
        """Agree with the other ranks on the batch sizes, and on whether the loss requires grad."""
        grad_enabled = torch.is_grad_enabled()
        # Under vmap, a tensor does not tell whether it requires grad.
        may_require_grad = transforms_active() or any(
            x.requires_grad for x in (image, text, *scalars)
        )
        num_pairs, num_texts, grad_modes, wants_grad = self._gather_columns(
            group,
            format_arguments(dim=image.size(1), dtype=image.dtype),
            [len(image), len(text), grad_enabled, grad_enabled and may_require_grad],
        )
        if any(wants_grad) and not all(grad_modes):
            debtor = group.ranks[grad_modes.index(False)]
            creditor = group.ranks[wants_grad.index(True)]
            raise rank_error(
                self.exchange,
                type(self).__name__,
                describe_lost_gradient(f"rank {debtor}", f"rank {creditor}"),
                "use the same grad mode on all ranks, or detach all inputs",
                kind=ExchangeMismatch,
            )
        return _GlobalBatch(group, num_pairs, num_texts, requires_grad=any(wants_grad))

    def _gather_columns(self, group: Group, arguments: str, row: list[int]) -> list[list[int]]:
        """Return, for each integer of ``row``, its counterpart on each rank."""
        subject = Subject(type(self).__name__, join_arguments(self.extra_repr(), arguments))
        rows = gather_sizes(self.exchange, group, subject, row)
        return [list(column) for column in zip(*rows, strict=True)]

    def _remote_blocks(
        self, batch: _GlobalBatch, image: Tensor, text: Tensor, scale: Tensor, bias: Tensor
    ) -> Iterator[_Block]:
        """Start passing the texts around the ring, and iterate over the other ranks' blocks."""
        shapes: Shapes = "same" if len(set(batch.num_texts)) == 1 else "discover"
        ring = self.exchange.ring_pass(text, axis=self.axis, shapes=shapes)
        next(ring)  # This skips the local texts and starts the first transfer.
        return (
            _Block(batch.group.ranks.index(source), received, _logits(image, received, scale, bias))
            for source, received in ring
        )


class SigLipLoss(_ContrastiveLoss):
    """The pairwise sigmoid loss between the images and texts of all ranks.

    It takes the same inputs as open_clip's ``SigLipLoss`` and returns the same loss and gradients.
    It also supports unequal batch sizes and hard negatives. A rank holds only a few
    ``(batch_size, batch_size)`` blocks of logits at a time, regardless of the number of ranks.

    Args:
        exchange: The Exchange over the ranks that share the global batch.
        axis: The periodic mesh axis that the batch is sharded along. Optional if there is only one.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     loss = SigLipLoss(exchange)
        ...     features = torch.eye(4).chunk(2)[exchange.rank]
        ...     return round(loss(features, features, logit_scale=10.0, logit_bias=-5.0).item(), 4)
        >>> simulate(2, program)
        [0.0269, 0.0269]

    Source: Zhai et al. 2023, "Sigmoid loss for language image pre-training".
    """

    def _reduce(self, batch: _GlobalBatch, local: Tensor, remote: Iterator[_Block]) -> list[Tensor]:
        signed = -local
        signed.diagonal().neg_()  # The positive pairs.
        loss = -logsigmoid(signed).sum()
        for block in remote:
            loss = loss - logsigmoid(-block.logits).sum()
        return [loss]

    def _reduce_backward(
        self, batch: _GlobalBatch, block: _Block, stats: Sequence[Tensor], grads: Sequence[Tensor]
    ) -> Tensor:
        grad = block.logits.sigmoid()
        if block.position == batch.group.position:
            grad.diagonal().copy_(-torch.sigmoid(-block.logits.diagonal()))
        return grad.mul_(grads[0])

    def _sum_over_pairs(self, batch: _GlobalBatch, stats: Sequence[Tensor]) -> Tensor:
        return stats[0]


class ClipLoss(_ContrastiveLoss):
    """The softmax contrastive loss (InfoNCE) between the images and texts of all ranks.

    It takes the same inputs as open_clip's ``ClipLoss(local_loss=True, gather_with_grad=True)`` and
    returns the same loss and feature gradients. The gradients of the scale and bias are the same
    once averaged over the ranks. It also supports unequal batch sizes and hard negatives. A rank
    holds a few ``(batch_size, batch_size)`` blocks of logits at a time and, for the symmetric loss,
    a few floats per pair of the global batch.

    Args:
        exchange: The Exchange over the ranks that share the global batch.
        axis: The periodic mesh axis that the batch is sharded along. Optional if there is only one.
        symmetric: If ``True``, average the image-to-text and text-to-image cross-entropies. If
            ``False``, use only image-to-text (query-to-document), as is usual for text embeddings.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     loss = ClipLoss(exchange)
        ...     features = torch.eye(4).chunk(2)[exchange.rank]
        ...     return round(loss(features, features, logit_scale=2.0).item(), 4)
        >>> simulate(2, program)
        [0.3408, 0.3408]

    Source: Radford et al. 2021, "Learning transferable visual models from natural language
    supervision".
    """

    def __init__(self, exchange: Exchange, *, axis: Axis = None, symmetric: bool = True) -> None:
        super().__init__(exchange, axis=axis)
        self.symmetric = bool(symmetric)

    def extra_repr(self) -> str:
        """Return the options to show in ``repr``."""
        return f"symmetric={self.symmetric}"

    def _reduce(self, batch: _GlobalBatch, local: Tensor, remote: Iterator[_Block]) -> list[Tensor]:
        """Return the positive logits, and the log-sum-exp of the negatives by row and by column.

        There is one column result per block. Excluding the positives from the log-sum-exp avoids
        cancellation when the loss is small.
        """
        positives = local.diagonal().clone()
        local = local.clone()
        local.diagonal().fill_(torch.finfo(local.dtype).min)  # -inf could give NaN gradients.
        row_lse = local.logsumexp(1)
        column_lse = {}
        if self.symmetric:
            column_lse[batch.group.position] = local[:, : len(local)].logsumexp(0)
        for position, _, logits in remote:
            row_lse = row_lse.logaddexp(logits.logsumexp(1))
            if self.symmetric:
                column_lse[position] = logits[:, : batch.num_pairs[position]].logsumexp(0)
        return [positives, row_lse, *[column_lse[i] for i in sorted(column_lse)]]

    def _reduce_backward(
        self, batch: _GlobalBatch, block: _Block, stats: Sequence[Tensor], grads: Sequence[Tensor]
    ) -> Tensor:
        _, row_lse, *column_lse = stats
        grad_positives, grad_row_lse, *grad_column_lse = grads
        position, _, logits = block
        grad = (logits - row_lse[:, None]).exp_().mul_(grad_row_lse[:, None])
        if self.symmetric:
            paired = slice(batch.num_pairs[position])
            softmax = (logits[:, paired] - column_lse[position]).exp_()
            grad[:, paired].addcmul_(softmax, grad_column_lse[position])
        if position == batch.group.position:
            grad.diagonal().copy_(grad_positives)
        return grad

    def _sum_over_pairs(self, batch: _GlobalBatch, stats: Sequence[Tensor]) -> Tensor:
        positives, row_lse, *column_lse = stats
        image_to_text = -logsigmoid(positives - row_lse).sum()
        if not self.symmetric:
            return image_to_text
        # Each rank has reduced the columns over its own images. A text's owner combines the parts.
        parts = self.exchange.all_to_all(
            torch.cat(column_lse), axis=self.axis, sizes=batch.num_pairs, shapes="same"
        )
        text_to_image = -logsigmoid(
            positives - parts.view(len(batch.group.ranks), -1).logsumexp(0)
        ).sum()
        return (image_to_text + text_to_image) / 2


class _ReduceBlocks(torch.autograd.Function):
    """Computes the statistics of a loss, and saves only the local block of logits for backward."""

    @staticmethod
    def forward(
        ctx: Any,
        link: Link,
        _: Tensor,
        loss: _ContrastiveLoss,
        batch: _GlobalBatch,
        *inputs: Tensor,
    ) -> tuple[Tensor | None, ...]:
        ctx.loss = loss
        ctx.batch = batch
        remote = loss._remote_blocks(batch, *inputs)
        local = _logits(*inputs)
        stats = loss._reduce(batch, local, remote)
        ctx.scope = BackwardScope(loss.exchange._communicator)
        return link.finish_forward(ctx, stats, save=[*inputs, local, *stats])

    @staticmethod
    @disable_compile
    def backward(ctx: Any, _: Tensor | None, *grads: Tensor | None) -> tuple[Tensor | None, ...]:
        loss: _ContrastiveLoss = ctx.loss
        batch: _GlobalBatch = ctx.batch
        image, text, scale, bias, local, *stats = ctx.link.begin_backward(ctx)
        has_grad = any(grad is not None for grad in grads)
        if grads[0] is None:
            propagate_absence(ctx)
        needs_text_grad = ctx.needs_input_grad[-3]
        # Only the local loss uses the first statistic. With verify=False, the others receive zeros
        # from their peers even if no rank uses its loss.
        with ctx.scope:
            flags = loss._gather_columns(
                batch.group, "backward", [grads[0] is not None, needs_text_grad]
            )
        any_has_grad, any_needs_text_grad = map(any, flags)
        if not any_has_grad:
            return (None,) * len(ctx.needs_input_grad)
        refuse_create_graph(type(loss).__name__, loss.exchange)
        dense = [torch.zeros_like(x) if g is None else g for x, g in zip(stats, grads, strict=True)]
        # The feature gradients are accumulated in at least float32, and scaled at the end.
        grad_image = scale.new_zeros(image.shape)
        grad_bias = torch.zeros_like(bias)
        # In fp16, a block's gradient can underflow before it is scaled, or overflow afterwards.
        dtype = torch.float32 if image.dtype == torch.float16 else image.dtype

        def backward_block(block: _Block) -> Tensor:
            """Accumulate the image and bias gradients of a block, and return its text gradient."""
            if has_grad:
                grad_logits = loss._reduce_backward(batch, block, stats, dense)
                grad_bias.add_(grad_logits.sum())
                grad_logits = grad_logits.to(dtype)
                grad_image.add_(grad_logits @ block.text.to(dtype))
                if any_needs_text_grad:
                    return upcast(grad_logits.T @ image.to(dtype))
            return torch.zeros_like(block.text, dtype=scale.dtype)

        remote = loss._remote_blocks(batch, image, text, scale, bias)
        grad_text = backward_block(_Block(batch.group.position, text, local))
        # A block's gradient follows it around the ring, and the last hop delivers it to the owner.
        pending = None
        for block in remote:
            grad_block = backward_block(block)
            if pending is not None:
                grad_block += pending.wait()
            if any_needs_text_grad:
                like = grad_block.new_empty(batch.num_texts[block.position - 1], text.size(1))
                pending = loss.exchange.start_shift(grad_block, axis=loss.axis, like=like)
        if pending is not None:
            grad_text += pending.wait()
        if not has_grad:  # The losses of the other ranks depend only on this rank's texts.
            return None, None, None, None, None, scale * grad_text, None, None
        grad_scale = (grad_image * image).sum()
        return None, None, None, None, scale * grad_image, scale * grad_text, grad_scale, grad_bias


def _logits(image: Tensor, text: Tensor, scale: Tensor, bias: Tensor) -> Tensor:
    """Return the logits of all pairs of an image and a text, in at least float32."""
    return torch.addcmul(bias, upcast(image @ text.T), scale)
