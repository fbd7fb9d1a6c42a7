"""Makes ``nn.TransformerEncoder`` treat padded tokens the same way with and without sharding.

During inference, PyTorch's fast path drops the padded tokens and returns zeros in their place. It
skips that path for tensor subclasses, so a sharded input would get other values at those positions.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from ._core import pickled_class
from .conversion import Conversion
from .overrides import Override
from .sharded import ShardedTensor, full_tensor


def convert_encoders(conversion: Conversion) -> None:
    """Override every module in the model that runs ``nn.TransformerEncoder``'s own ``forward``."""
    for module in conversion.model.modules():
        if not isinstance(module, nn.TransformerEncoder):
            continue
        if type(module).forward is nn.TransformerEncoder.forward and "forward" not in vars(module):
            conversion.add_override(_EncoderForward(module, "forward"))


@pickled_class("parallel.encoder_forward")
class _EncoderForward(Override):
    """Zeroes a sharded input's padded tokens whenever the fast path would."""

    module: nn.TransformerEncoder

    def __call__(
        self,
        src: Tensor,
        mask: Tensor | None = None,
        src_key_padding_mask: Tensor | None = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        padding = self._dropped_tokens(src, src_key_padding_mask) if mask is None else None
        if padding is None:
            return self.original(src, mask, src_key_padding_mask, *args, **kwargs)
        x = src
        for layer in self.module.layers:
            x = layer(x, src_key_padding_mask=padding)
        x = x.masked_fill(padding[..., None], 0)
        return x if self.module.norm is None else self.module.norm(x)

    def _dropped_tokens(self, src: Tensor, padding_mask: Tensor | None) -> Tensor | None:
        """Return a mask of the tokens that the fast path would drop, or None if it doesn't apply.

        These conditions mirror the ones in ``nn.TransformerEncoder.forward``.
        """
        encoder = self.module
        first = encoder.layers[0]
        if not isinstance(src, ShardedTensor) or padding_mask is None:
            return None
        if not torch.backends.mha.get_fastpath_enabled() or not encoder.use_nested_tensor:
            return None
        if first.training or src.dim() != 3 or torch.is_autocast_enabled():
            return None
        if torch.is_grad_enabled() and any(x.requires_grad for x in (src, *first.parameters())):
            return None
        if encoder.mask_check and torch.compiler.is_compiling():
            return None
        # The fast path only uses each sequence's length, as if all padding came last.
        padding = full_tensor(padding_mask).bool()
        trailing = padding.sort().values
        if encoder.mask_check and not trailing.equal(padding):
            return None
        return trailing
