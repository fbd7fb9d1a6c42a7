"""Checks that a duplicate row matches the first row with its id, so it's safe to drop.

When a sample is evaluated twice, it's usually in batches of different sizes, and the kernels for
those sizes round differently. That's why floating-point values are compared with a tolerance.

A result's dtype doesn't always show how precise it is. On a GPU, float32 convolutions use TF32 by
default, and results computed under autocast are often cast to float32. Their rounding errors also
add up over the layers, so there's a second, much larger tolerance for low-precision computations.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from .._utils.precision import upcast
from .columns import Column

_TOLERANCES = {
    torch.bfloat16: 1.6e-2,
    torch.float16: 2e-3,
    torch.float32: 1e-4,
    torch.complex64: 1e-4,
    torch.float64: 1e-12,
    torch.complex128: 1e-12,
}
# With simulated rounding, changing the summation order moved a pretrained ResNet-50's logits by
# 4e-3 in TF32 and by 2.4e-2 in bfloat16.
_LOW_PRECISION_TOLERANCE = 5e-2
_LOW_PRECISION_DTYPES = (torch.bfloat16, torch.float16, torch.float32)


def match_rows(rows: Column, others: Any, *, low_precision: bool) -> list[bool]:
    """Compare each row with its counterpart in ``others``, up to rounding. NaNs count as equal.

    With ``low_precision``, also allow for the rounding errors of a model in TF32 or 16 bits.
    """
    if isinstance(rows, list):
        return list(map(partial(_match_item, low_precision=low_precision), rows, others))
    if rows.numel() == 0:
        return [True] * len(rows)
    # Compare on the CPU, since the temporaries might not fit in GPU memory.
    x, y = (upcast(column.cpu()).reshape(len(rows), -1) for column in (rows, others))
    matches = x == y
    if rows.dtype in _TOLERANCES:
        sizes = y.abs().nan_to_num(posinf=0)
        # An element near zero can have as much rounding error as the larger elements in its row. We
        # cap that allowance so that one huge element, such as a masked logit, can't hide
        # differences in the rest of the row.
        sizes += sizes.amax(1, keepdim=True).clamp(max=1)
        distances = (x - y).abs()
        matches |= distances <= _TOLERANCES[rows.dtype] * sizes
        if low_precision and rows.dtype in _LOW_PRECISION_DTYPES:
            # Two different integers are more likely to be labels or counts than rounded results.
            has_fraction = (x.frac() != 0) | (y.frac() != 0)
            matches |= has_fraction & (distances <= _LOW_PRECISION_TOLERANCE * sizes)
        matches |= x.isnan() & y.isnan()
    return matches.all(1).tolist()


def _match_item(x: Any, y: Any, *, low_precision: bool) -> bool:
    """Compare an item from this rank's list with a gathered item."""
    compare = partial(_match_item, low_precision=low_precision)
    match x, y:
        case np.generic(), _:
            return compare(x.item(), y)
        case dict(), dict():
            return x.keys() == y.keys() and all(compare(x[key], y[key]) for key in x)
        case list() | tuple(), list() | tuple():
            return len(x) == len(y) and all(map(compare, x, y))
        case np.ndarray(), np.ndarray():
            return compare(torch.from_numpy(x.copy()), torch.from_numpy(y))
        case Tensor(), Tensor():
            is_comparable = x.shape == y.shape and x.dtype == y.dtype
            return is_comparable and all(match_rows(x[None], y[None], low_precision=low_precision))
        case float(), float() if x != y:
            # A Python float that came from a float32 tensor only has float32 precision, but for
            # other floats (e.g. timestamps) every digit matters. So only use the float32 tolerance
            # if both values are exactly representable in float32.
            pair = torch.tensor([x, y], dtype=torch.float64, device="cpu")
            if pair.float().tolist() == [x, y]:
                pair = pair.float()
            return compare(*pair)
    return type(x) is type(y) and x == y
