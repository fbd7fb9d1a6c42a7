"""The rules that keep operations sharded. Importing a module registers its rules.

See ``../dispatch.py`` for how rules are called, and ``../local.py`` for helpers to write them.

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

All the rules for a given operator are in the same module, so import order doesn't matter. Rules
always refer to dimensions by negative index, like ``Layout`` does. When you write a rule:

- If a kernel rejects empty shards, use ``operands.without_empty_shards``, or build the empty result
  from ``layout.local_shape``.
- ``assemble`` returns a contiguous tensor. For PyTorch's strides, run the operator on
  ``geometry_of(x).meta()`` and pass the result as ``like=``.
- Operators with a leading underscore go in ``PrivateAten``, in ``parallel/torch_internals.py``.
- Keep the host overhead of stencils, batch norm and pointwise operators low, since they make up
  most of a CNN's step.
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
