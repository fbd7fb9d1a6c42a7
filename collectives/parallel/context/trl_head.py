"""Runs TRL's chunked language-model head on each rank's own tokens.

The head is an ``autograd.Function`` that writes to plain buffers, so no rule of ``ShardedTensor``
sees it as a whole. Without this module it is exact too, but every rank computes all tokens.
"""

from __future__ import annotations

import inspect
import sys
from typing import Any

from torch import Tensor

from ...utils.compiler import disable_compile
from ..sharded.local import assemble, gather, localize, replicate
from ..sharded.tensor import is_split, layout_of

_PER_TOKEN = {"hidden", "targets", "support_ids", "score_ids"}
_WHOLE = {"weight", "bias"}


def intercept_trl_head() -> None:
    """Wrap the function if TRL is imported. Calls without a sharded tensor are not affected."""
    function = getattr(sys.modules.get("trl.kernels"), "ChunkedLogProbFunction", None)
    if function is not None and "apply" not in vars(function):
        function.apply = classmethod(_apply)


@disable_compile
def _apply(cls: Any, *args: Any, **kwargs: Any) -> Any:
    owner = sys.modules["trl.kernels"].ChunkedLogProbFunction
    apply = super(owner, cls).apply
    if kwargs or not is_split(args[0]) or set(layout_of(args[0]).splits) != {-2}:
        return apply(*args, **kwargs)
    named = inspect.signature(cls.forward).bind(None, *args).arguments
    # Another version of TRL may have tensors of which we do not know how to divide them.
    if any(isinstance(named[name], Tensor) for name in named.keys() - _PER_TOKEN - _WHOLE):
        return apply(*args)
    layout = layout_of(args[0])
    local = [
        localize(x, layout.moved({-2: -x.dim()}))
        if name in _PER_TOKEN and x is not None
        else replicate(x, layout)
        for name, x in list(named.items())[1:]
    ]
    # The results are a few numbers per token, which TRL scatters into plain tensors on a GPU.
    return tuple(
        y if y is None else gather(assemble(y, layout.moved({-2: -y.dim()}))) for y in apply(*local)
    )
