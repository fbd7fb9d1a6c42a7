"""The rules that keep operations sharded. Importing a module registers its rules.

``../dispatch.py`` explains how a rule is called, and ``../local.py`` has the tools to write one.

- ``along_dims`` handles operators that work along given dimensions, such as ``sort`` and FFTs.
- ``attention`` handles ``scaled_dot_product_attention``.
- ``indexing`` handles integer and boolean indices.
- ``interpolation`` handles ``interpolate``.
- ``linear`` handles matrix products, linear layers and embeddings.
- ``losses`` handles loss functions.
- ``normalization`` handles batch, group, instance and layer norm.
- ``pointwise`` handles elementwise operations.
- ``random`` handles dropout and random fills.
- ``reductions`` handles sums, means, extrema and other reductions.
- ``shapes`` handles operations that create or rearrange tensors, such as ``cat`` and ``flip``.
- ``stencils`` handles convolution, pooling and padding.
- ``views`` handles views.
- ``fallback`` runs every other operation on gathered tensors, so that it's still exact.

These modules only contain helpers:

- ``batch_norm_kernels`` implements the steps of a cross-rank batch norm.
- ``operands`` inspects a rule's arguments.
- ``reshapes`` finds the splits that let a reshape avoid communication.
- ``strides`` translates the arguments of ``as_strided``.
- ``tiles`` runs an operation on overlapping tiles.
- ``windows`` does the index arithmetic for convolution, pooling and padding.

All rules of one operator are in one module, so the order of the imports does not matter. In all
rules, dimensions are negative, as they are in a ``Layout``.
"""

from . import (  # noqa: F401
    along_dims,
    attention,
    fallback,
    indexing,
    interpolation,
    linear,
    losses,
    normalization,
    pointwise,
    random,
    reductions,
    shapes,
    stencils,
    views,
)
