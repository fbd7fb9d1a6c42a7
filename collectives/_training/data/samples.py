"""Gathers the outputs of validation, test or prediction in the order of the dataset.

Each rank first works alone. It finds the dataset index of each of its rows (``replay.py``), and
concatenates each leaf of its outputs into a *column*. The ranks then share a *manifest*, which has
any error so far, so that they all raise or none does. Only then do indices and columns travel.

With 5 samples on 2 ranks, the indices are ``[0, 2, 4]`` and ``[1, 3, 0]``. Rank 1 does not send its
last row, whose index has occurred before. The rows arrive as 0, 2, 4, 1, 3, and are then sorted.

Types alone decide what is a row: the first dimension of a tensor, and the items of a list. Lengths
are only checked. The items of a list may be *records* with tensors of any shapes, which are packed
into one buffer for each dtype and device.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from ..._engine.autograd.arguments import checked
from ..._operations.pytrees.discovery import (
    CustomContainerError,
    decode_tree,
    decode_values,
    encode_structure,
    encode_tree,
    encode_values,
)
from ..._operations.pytrees.flatten import (
    flatten,
    is_tensor_or_array,
    is_value,
    may_hold_records,
    unflatten,
)
from ..._operations.pytrees.metadata import Subject, gather_bytes
from ..._operations.pytrees.send import flatten_checked
from ..._utils.classes import is_instance
from ..._utils.compiler import disable_compile
from ..._utils.reporting import rank_error
from ..._utils.torch_internals import pytree
from ...topology._group import whole_group
from .even_steps import loader_length
from .replay import (
    OWN_DATA_REMEDY,
    ReplicatedSampler,
    SampleError,
    describe_dataset,
    find_distributed_sampler,
    find_sampler,
    replay,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from numpy.typing import NDArray

    from ..._operations.pytrees.discovery import IncomingTree
    from ..._protocol.plan import Spec
    from ...exchange import Exchange

_NAME = "gather_samples"
_ONE_PER_BATCH = (
    "append one output per batch, or None to skip it, and clear the list before each pass, also"
    " after the sanity check. Under a Trainer, pass its loader, such as trainer.val_dataloaders"
)
_SAME_FORM = (
    "return the same keys and dtypes every time. For shapes that vary, return a list with a dict"
    " for each sample, as in [{'mask': mask} for mask in masks]"
)
_SAMPLES_OR_FIELDS = (
    "for samples, return a list of dicts, as in [{'mask': mask} for mask in masks] or"
    " list(targets). For fields, return a dict, or a tuple of tensors, as in tuple(batch)"
)
# The dtype for each kind of array that may hold strings. It leaves out the width, which varies.
_STRING_DTYPES = {"U": "str", "O": "object"}

_Column = Tensor | list[Any]


class _Form(NamedTuple):
    """What a column must have in common on all ranks.

    Args:
        kind: ``"list"``, ``"strings"`` for an array of them, ``"numpy"``, ``"cpu"`` or
            ``"accelerator"``.
        dtype: The name of a dtype in ``torch``, or in NumPy for strings. It is empty for a list.
        row_shape: The shape of one row. It is empty for a list.
    """

    kind: str
    dtype: str
    row_shape: list[int]


class _SampleManifest(NamedTuple):
    """What a rank tells the others before any rows travel.

    Args:
        error: The problem and the remedy, if this rank has failed.
        dataset: A description of the dataset.
        split: The options of the ``DistributedSampler``, if there is one.
        part: The ``rank`` and ``num_replicas`` of that sampler.
        is_replicated: Whether ranks with the same ``part`` are known to load the same samples.
        forms: The form of each column, by its path. ``None`` if this rank has no output.
        skeleton: An output whose leaves are their paths, unless that is not plain data.
    """

    error: tuple[str, str] | None = None
    dataset: str = ""
    split: str = "no DistributedSampler"
    part: tuple[int, int] | None = None
    is_replicated: bool = False
    forms: dict[str, _Form] | None = None
    skeleton: Any = None


class _Rows(NamedTuple):
    """This rank's dataset indices, its columns by their paths, and the skeleton of its outputs."""

    indices: list[int]
    columns: dict[str, _Column]
    skeleton: Any


class _RowOrder(NamedTuple):
    """Which of its rows this rank sends, and the indices that sort the rows of all ranks."""

    kept: NDArray[np.int64]
    order: NDArray[np.int64]


@disable_compile
@torch.no_grad()
def gather_samples(outputs: Sequence[Any], loader: Iterable[Any], exchange: Exchange) -> Any:
    """Return the outputs of all ranks, with one row per sample, in the order of the dataset.

    Use it at the end of validation, test or prediction. All ranks must call it, and all get the
    result. The ranks may have different numbers of batches, or none. A sample that was loaded more
    than once, as a sampler's padding or by the ranks that split it, gets the row of the lowest
    rank. A sample that no rank has evaluated, because of a batch limit or ``drop_last=True``, has
    no row.

    The rows are matched with their samples by replaying a copy of the sampler, which changes no
    random state. Therefore, call this before the next ``set_epoch`` of a shuffling sampler, and do
    not reorder the samples of a batch, for example in ``collate_fn``.

    Args:
        outputs: This rank's output for each batch since the start of the pass, or ``None`` for a
            step without one. An output is a tensor or a NumPy array of shape ``(batch, *)``, a list
            with one item per sample, a tuple with one string per sample, or a nested dict, tuple or
            namedtuple of those. An item is a string, a ``Path``, a number, or a plain dict, list or
            tuple that may also contain tensors and numeric arrays of any shapes, like the records
            of a detection model. A list of bare tensors and a tuple of dicts with the same keys are
            refused, because their items could be samples or fields. With ``batch_size=None``, an
            output is a single row, of shape ``(*)``.
        loader: The ``DataLoader`` that yielded the batches. Under a Trainer, that is
            ``trainer.val_dataloaders``, ``test_dataloaders`` or ``predict_dataloaders``. All ranks
            must have the same map-style dataset, and divide it with a ``DistributedSampler``, with
            :func:`~collectives.distributed_sampler`, or with samplers that do not overlap.
        exchange: An Exchange over the ranks that divide the dataset.

    Returns:
        The structure of one output. Tensors and arrays have the shape ``(samples, *)`` and stay on
        their kind of device. Lists have one item per sample. Nothing requires grad; for a
        differentiable result, use :meth:`Exchange.all_gather`.

    Raises:
        ArgumentError: On all ranks, if the outputs of any rank do not match its batches, differ in
            structure, dtype or the shape of a row, or contain a ``ShardedTensor``; if the order of
            a loader cannot be replayed; if ``even_steps`` has dropped batches; or if the ranks do
            not divide one dataset.
        ExchangeError: Communication failed.

    Example:
        >>> from torch.utils.data import DataLoader, DistributedSampler
        >>> dataset = [{"x": i, "file": f"{i}.png"} for i in range(5)]
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     sampler = DistributedSampler(dataset, exchange.size, exchange.rank)
        ...     loader = DataLoader(dataset, batch_size=2, sampler=sampler)
        ...     outputs = [(batch["x"] ** 2, batch["file"]) for batch in loader]
        ...     return gather_samples(outputs, loader, exchange)
        >>> simulate(2, program)[0]
        (tensor([ 0,  1,  4,  9, 16]), ['0.png', '1.png', '2.png', '3.png', '4.png'])

    Source: Accelerate's ``gather_for_metrics``, which also removes the padding, batch by batch.
    """
    group = whole_group(exchange.topology, exchange.rank)
    own = _Rows(indices=[], columns={}, skeleton=None)
    cause = None
    try:
        manifest, own = _prepare(outputs, loader, exchange)
    except SampleError as error:
        manifest = _SampleManifest(error=error.args)
    except Exception as error:  # noqa: BLE001 - The others would wait for a rank that raises alone.
        cause = error
        problem = f"cannot read the outputs or replay the sampler: {error!r}"
        manifest = _SampleManifest(error=(problem, ""))

    messages = gather_bytes(exchange, group, Subject(_NAME), _encode_manifest(manifest))
    manifests = [_decode_manifest(message, exchange) for message in messages]
    for rank, other in enumerate(manifests):
        if other.error is not None:
            problem, remedy = other.error
            raise rank_error(exchange, _NAME, f"on rank {rank}, {problem}", remedy) from cause
    _check_same_dataset(manifests, exchange)
    _check_all_parts(manifests, exchange)
    forms, skeleton = _find_structure(manifests, exchange)
    if own.skeleton is not None:
        skeleton = own.skeleton

    # Only a DistributedSampler is known to repeat a sample under the same index.
    may_overlap = manifest.part is not None
    row_order = _select_rows(own.indices, exchange, may_overlap=may_overlap)
    results: dict[str, object] = {}
    for path in sorted(forms):
        column = own.columns.get(path)
        form = forms[path]
        if form.kind == "list":
            results[path] = _gather_list(column, row_order, exchange)
        elif form.kind == "strings":
            results[path] = np.array(_gather_list(column, row_order, exchange), dtype=form.dtype)
        else:
            results[path] = _gather_tensor(column, form, row_order, exchange)
    return pytree.tree_map_only(str, results.__getitem__, skeleton)


# ---- what each rank does alone -------------------------------------------------------------------


def _prepare(
    outputs: Sequence[Any], loader: Any, exchange: Exchange
) -> tuple[_SampleManifest, _Rows]:
    """Return the manifest and the rows of this rank, without communicating."""
    sampler = find_sampler(loader)
    if not isinstance(outputs, (list, tuple)):
        problem = f"expected a list of outputs, got {type(outputs).__name__}"
        raise SampleError(problem, _ONE_PER_BATCH)
    dataset = loader.dataset
    limit = max(len(dataset), len(outputs)) + 1  # The sampler may be endless.
    steps = replay(sampler, dataset, limit, exchange.device)
    _check_count(outputs, len(steps), loader, exchange)
    _check_nothing_dropped(outputs, len(steps), loader)
    forms, rows = _concatenate(outputs, steps, exchange)

    manifest = _SampleManifest(dataset=describe_dataset(dataset), forms=forms)
    if is_value([rows.skeleton]):
        manifest = manifest._replace(skeleton=rows.skeleton)
    distributed = find_distributed_sampler(sampler)
    if distributed is not None:
        options = f"num_replicas={distributed.num_replicas}"
        if distributed.shuffle:
            options += f", seed={distributed.seed}, epoch={distributed.epoch}"
        manifest = manifest._replace(
            split=f"DistributedSampler({options})",
            part=(distributed.rank, distributed.num_replicas),
            is_replicated=isinstance(distributed, ReplicatedSampler),
        )
    return manifest, rows


def _check_count(outputs: Sequence[Any], count: int, loader: Any, exchange: Exchange) -> None:
    """Check the number of outputs, given that the sampler yields ``count`` batches."""
    # A loop may stop early. Only a runtime that runs the loop itself can tell where it does.
    count_batches = getattr(exchange._endpoint.settings.adapter, "count_batches", None)
    scheduled = None
    if count_batches is not None:
        scheduled = count_batches(loader)
    has_too_few = False
    if scheduled is not None:
        count = min(count, scheduled)
        has_too_few = len(outputs) < count
    surplus = outputs[count:]
    has_too_many = any(output is not None for output in surplus)
    if has_too_few or has_too_many:
        problem = f"there are {len(outputs)} outputs for {count} batches"
        raise SampleError(problem, _ONE_PER_BATCH)


def _check_nothing_dropped(outputs: Sequence[Any], count: int, loader: Any) -> None:
    """Raise if ``even_steps`` has ended the loop before the sampler's ``count`` batches."""
    if not outputs:
        return  # Before its first loop, the len() of such a loader would communicate.
    has_ended_early = len(outputs) < count
    if has_ended_early and len(outputs) == loader_length(loader):
        raise SampleError(
            f"even_steps has dropped {count - len(outputs)} of {count} batches",
            'pass when="last" to it, and answer a batch that is None by making the same exchanges'
            " with no rows",
        )


def _concatenate(
    outputs: Sequence[Any], steps: list[int | list[int]], exchange: Exchange
) -> tuple[dict[str, _Form] | None, _Rows]:
    """Return the forms of this rank's columns, and its rows."""
    indices: list[int] = []
    parts: defaultdict[str, list[_Column]] = defaultdict(list)
    first_forms = None
    skeleton = None
    for number, (output, step) in enumerate(zip(outputs, steps, strict=False)):
        if output is None:
            continue
        if isinstance(step, list):
            size = len(step)
            indices.extend(step)
        else:
            size = None  # With batch_size=None, a step is a single index.
            indices.append(step)
        leaves, skeleton = _flatten(output, is_batch=size is not None)
        forms = {}
        for path, leaf in leaves.items():
            name = f"outputs[{number}]{path}"
            form, part = _to_rows(leaf, size, name, exchange)
            forms[path] = form
            parts[path].append(part)
        if first_forms is None:
            first_forms = forms
        difference = _find_difference(forms, first_forms)
        if difference:
            problem = f"outputs[{number}]{difference} in the first output"
            raise SampleError(problem, _SAME_FORM)

    columns = {path: _join_parts(column) for path, column in parts.items()}
    return first_forms, _Rows(indices, columns, skeleton)


def _join_parts(parts: list[Any]) -> _Column:
    """Concatenate the rows of all batches, which are either tensors or lists."""
    if isinstance(parts[0], Tensor):
        return torch.cat(parts)
    return list(itertools.chain.from_iterable(parts))


def _flatten(output: Any, *, is_batch: bool) -> tuple[dict[str, Any], Any]:
    """Return the leaves of an output by their paths, and its skeleton. ``None`` is no leaf.

    ``{"y": y, "files": ("a", "b")}`` has the leaves ``y`` and ``("a", "b")``, and the skeleton
    ``{"y": "['y']", "files": "['files']"}``.
    """

    def is_leaf(node: Any) -> bool:
        if type(node) is not tuple:
            return isinstance(node, list)
        # default_collate may put the strings of a batch into a tuple. Other tuples hold fields,
        # except that one of records is kept whole, so that it can be refused.
        return is_batch and (is_value(node) or may_hold_records(node))

    leaves = {}

    def replace_with_path(keys: Any, leaf: Any) -> str | None:
        if leaf is None:
            return None
        path: str = pytree.keystr(keys)
        leaves[path] = leaf
        return path

    skeleton = pytree.tree_map_with_path(replace_with_path, output, is_leaf=is_leaf)
    return leaves, skeleton


def _to_rows(leaf: Any, size: int | None, name: str, exchange: Exchange) -> tuple[_Form, _Column]:
    """Return the form and the rows of a leaf for ``size`` samples, or for an unbatched one."""
    if _is_string_array(leaf):
        if size is None:
            leaf = leaf[np.newaxis]
        else:
            _check_rows(leaf, size, name)
        dtype = _STRING_DTYPES[leaf.dtype.kind]
        return _Form("strings", dtype, row_shape=list(leaf.shape[1:])), leaf.tolist()
    try:
        encode_structure(leaf)
    except CustomContainerError as error:
        raise SampleError(
            f"{name} has {error}",
            "return tensors, arrays, strings, paths and numbers, in plain dicts, lists and tuples."
            " Inside a list, convert an array of strings with tolist(). For other objects, use"
            " torch.distributed.all_gather_object, which keeps the sampler's padding",
        ) from None
    tensors = flatten(leaf, exchange, _NAME).tensors
    if any(is_instance(x, "ShardedTensor") for x in tensors):
        remedy = "call collectives.parallel.full_tensor on the output before you append it"
        raise SampleError(f"{name} has a ShardedTensor", remedy)
    tensors = [checked(exchange._endpoint.communicator, _NAME, x) for x in tensors]
    is_array = isinstance(leaf, np.ndarray)
    if is_tensor_or_array(leaf):
        (leaf,) = tensors

    if size is not None:
        _check_rows(leaf, size, name)
    elif isinstance(leaf, Tensor):
        leaf = leaf.unsqueeze(0)
    else:
        leaf = [leaf]
    if not isinstance(leaf, Tensor):
        leaf = list(leaf)
    return _find_form(leaf, is_array=is_array), leaf


def _is_string_array(leaf: Any) -> bool:
    if type(leaf) is not np.ndarray or leaf.dtype.kind not in _STRING_DTYPES:
        return False
    return is_value(tuple(leaf.flat))  # A tuple is a value only if all its items are strings.


def _find_form(rows: _Column, *, is_array: bool) -> _Form:
    if not isinstance(rows, Tensor):
        return _Form("list", dtype="", row_shape=[])
    if is_array:
        kind = "numpy"
    elif rows.is_cpu:
        kind = "cpu"
    else:
        kind = "accelerator"
    dtype = str(rows.dtype).removeprefix("torch.")
    return _Form(kind, dtype, row_shape=list(rows.shape[1:]))


def _check_rows(leaf: Any, size: int, name: str) -> None:
    has_no_dims = isinstance(leaf, (Tensor, np.ndarray)) and leaf.ndim == 0
    if has_no_dims or np.isscalar(leaf) or isinstance(leaf, Path):
        raise SampleError(
            f"{name} is one value for the whole batch",
            "return a tensor or a list with one per sample, for example with reduction='none', or"
            " leave it out",
        )
    if _may_hold_fields(leaf):
        kind = type(leaf).__name__
        problem = f"cannot tell whether the items of the {kind} {name} are samples or fields"
        raise SampleError(problem, _SAMPLES_OR_FIELDS)
    if len(leaf) != size:
        raise SampleError(
            f"{name} has {len(leaf)} rows, but its batch has {size} samples",
            f"return one row per sample, {_ONE_PER_BATCH}",
        )


def _may_hold_fields(leaf: Any) -> bool:
    """Return whether a leaf is a sequence whose items may as well be the fields of a batch."""
    if isinstance(leaf, (Tensor, np.ndarray)):
        return False
    if isinstance(leaf, tuple):
        return not is_value(leaf)
    # default_collate puts fields into a list: each is a tensor, or a tuple of strings.
    has_only_strings = all(type(item) is tuple and is_value(item) for item in leaf)
    return has_only_strings or not may_hold_records(leaf)


def _find_difference(forms: dict[str, _Form], others: dict[str, _Form]) -> str | None:
    """Return the first difference, as in ``['x'] is a list, but missing``."""
    for path in sorted(forms | others):
        form = forms.get(path)
        other = others.get(path)
        if form != other:
            return f"{path} is {_describe(form)}, but {_describe(other)}"
    return None


def _describe(form: _Form | None) -> str:
    if form is None:
        return "missing"
    if form.kind == "list":
        return "a list"
    return f"{form.dtype} ({form.kind}) with rows of shape {tuple(form.row_shape)}"


# ---- what all ranks do together ------------------------------------------------------------------


def _encode_manifest(manifest: _SampleManifest) -> bytes:
    """Encode a manifest as plain lists and tuples, because no class can travel."""
    fields = manifest._asdict()
    if manifest.forms is not None:
        fields["forms"] = {path: tuple(form) for path, form in manifest.forms.items()}
    return encode_values([list(fields.values())])


def _decode_manifest(message: bytes, exchange: Exchange) -> _SampleManifest:
    (fields,) = decode_values(exchange, _NAME, message, count=1)
    manifest = _SampleManifest(*cast("list[Any]", fields))
    if manifest.forms is None:
        return manifest
    forms = {path: _Form(*form) for path, form in manifest.forms.items()}
    return manifest._replace(forms=forms)


def _check_same_dataset(manifests: list[_SampleManifest], exchange: Exchange) -> None:
    """Check that an index means the same sample on all ranks."""
    first = manifests[0]
    for rank, other in enumerate(manifests):
        if other.dataset != first.dataset:
            raise rank_error(
                exchange,
                _NAME,
                f"the datasets differ: rank 0 has {first.dataset}, but rank {rank} has"
                f" {other.dataset}",
                "give all ranks the whole dataset, and pass each rank's indices as sampler=; or,"
                f" {OWN_DATA_REMEDY}",
            )
        if other.split != first.split:
            raise rank_error(
                exchange,
                _NAME,
                f"the samplers differ: rank 0 has {first.split}, but rank {rank} has {other.split}",
                "use the same seed and epoch on all ranks, or shuffle=False",
            )


def _check_all_parts(manifests: list[_SampleManifest], exchange: Exchange) -> None:
    """Check that no part of a ``DistributedSampler`` is missing, or is repeated by accident."""
    first = manifests[0]
    if first.part is None:
        return
    _, num_replicas = first.part
    parts = []
    for manifest in manifests:
        if manifest.part is not None:
            sampler_rank, _ = manifest.part
            parts.append(sampler_rank)
    if all(manifest.is_replicated for manifest in manifests):
        parts = list(set(parts))
    if sorted(parts) != list(range(num_replicas)):
        raise rank_error(
            exchange,
            _NAME,
            f"expected each rank of {first.split} once, got {parts!s:.80}",
            "pass an Exchange over the ranks that divide the dataset. If several ranks load the"
            f" same samples, use collectives.distributed_sampler; or, {OWN_DATA_REMEDY}",
        )


def _find_structure(
    manifests: list[_SampleManifest], exchange: Exchange
) -> tuple[dict[str, _Form], Any]:
    """Return the forms that all outputs share, and the skeleton for a rank that has no output."""
    forms_by_rank = {}
    idle_ranks = []
    for rank, manifest in enumerate(manifests):
        if manifest.forms is None:
            idle_ranks.append(rank)
        else:
            forms_by_rank[rank] = manifest.forms
    if not forms_by_rank:
        raise rank_error(exchange, _NAME, "no rank has an output", _ONE_PER_BATCH)

    first_rank = min(forms_by_rank)
    first_forms = forms_by_rank[first_rank]
    for rank, forms in forms_by_rank.items():
        difference = _find_difference(forms, first_forms)
        if difference:
            problem = f"on rank {rank}, output{difference} on rank {first_rank}"
            raise rank_error(exchange, _NAME, problem, _SAME_FORM)

    skeleton = manifests[first_rank].skeleton
    if skeleton is None and idle_ranks:
        idle = idle_ranks[0]
        problem = f"rank {idle} has no output, so it does not know the classes in those of others"
        raise rank_error(exchange, _NAME, problem, "return plain dicts and tuples")
    return first_forms, skeleton


def _select_rows(indices: list[int], exchange: Exchange, *, may_overlap: bool) -> _RowOrder:
    """Decide which rows travel, so that each sample arrives once, and how to sort them.

    A *row* is a position in the concatenated indices of all ranks. If rank 0 has the indices
    ``[0, 2, 4]`` and rank 1 has ``[1, 3, 0]``, the values are::

        all_indices  [0, 2, 4, 1, 3, 0]   the sample in each row
        owners       [0, 0, 0, 1, 1, 1]   the rank that has each row
        first_rows   [0, 3, 1, 4, 2]      the first row of each sample
        sent_rows    [0, 1, 2, 3, 4]      the same rows, in the order in which they arrive
        kept         [0, 1, 2] on rank 0, and [0, 1] on rank 1
        order        [0, 3, 1, 4, 2]      where each sample is among the rows that arrive
    """
    own = np.array(indices, dtype=np.int64)
    own_tensor = torch.from_numpy(own)
    gathered, counts = exchange.all_gather((own_tensor, len(own)))
    all_indices = gathered.numpy()
    ranks = np.arange(exchange.size)
    owners = np.repeat(ranks, counts)
    _, first_rows, sample_of_row = np.unique(all_indices, return_index=True, return_inverse=True)

    owner_of_sample = owners[first_rows]
    first_owners = owner_of_sample[sample_of_row]
    is_on_earlier_rank = first_owners != owners
    if not may_overlap and is_on_earlier_rank.any():
        row = np.argmax(is_on_earlier_rank)
        raise rank_error(
            exchange,
            _NAME,
            f"ranks {first_owners[row]} and {owners[row]} both loaded index {gathered[row]} without"
            " a DistributedSampler, so it may or may not be the same sample",
            "under a Trainer, pass its loader, such as trainer.val_dataloaders. If the ranks load"
            " the same samples, use collectives.distributed_sampler; or,"
            f" {OWN_DATA_REMEDY}",
        )

    sent_rows = np.sort(first_rows)
    is_own = owners[sent_rows] == exchange.rank
    first_own_row = np.searchsorted(owners, exchange.rank)
    kept = sent_rows[is_own] - first_own_row
    order = np.searchsorted(sent_rows, first_rows)
    return _RowOrder(kept=kept, order=order)


def _gather_list(column: Any, row_order: _RowOrder, exchange: Exchange) -> list[object]:
    """Gather a column of values or records, which is ``None`` on a rank without outputs."""
    own_rows = [column[row] for row in row_order.kept.tolist()]
    own = flatten_checked(exchange, _NAME, own_rows)
    # The description travels in a tensor, whose size has no limit. JSON contains no line break.
    own_line = encode_tree(own_rows, own) + b"\n"
    own_bytes = torch.frombuffer(bytearray(own_line), dtype=torch.uint8)
    all_bytes = exchange.all_gather(own_bytes)
    lines = all_bytes.numpy().tobytes().splitlines()
    trees = [decode_tree(exchange, _NAME, line, placeholder=own.spec) for line in lines]

    tensors = _gather_packed(own.tensors, trees, exchange)
    rows = []
    for tree in trees:
        rows.extend(unflatten(tree.spec, tensors, tree.values))
    return [rows[row] for row in row_order.order.tolist()]


def _gather_packed(
    own: list[Tensor], trees: list[IncomingTree], exchange: Exchange
) -> Iterator[Tensor]:
    """Return the tensors of all ``trees`` in turn, with one gather for each device and dtype."""
    own_parts = defaultdict(list)
    for x in own:
        own_parts[x.is_cpu, x.dtype].append(x.flatten())
    incoming: list[tuple[torch.device, Spec]] = []
    for tree in trees:
        incoming.extend(zip(tree.devices, tree.tensors, strict=True))
    lengths = defaultdict(list)
    for device, spec in incoming:
        lengths[device, spec.dtype].append(math.prod(spec.shape))

    pieces = {}
    for device, dtype in lengths:
        parts = own_parts[device.type == "cpu", dtype]
        if not parts:
            parts = [torch.empty(0, dtype=dtype, device=device)]
        buffer = exchange.all_gather(torch.cat(parts))
        pieces[device, dtype] = iter(buffer.split(lengths[device, dtype]))
    # Without the copy, saving one record would save the whole buffer.
    return (next(pieces[device, spec.dtype]).view(spec.shape).clone() for device, spec in incoming)


def _gather_tensor(
    column: Any, form: _Form, row_order: _RowOrder, exchange: Exchange
) -> Tensor | NDArray[Any]:
    """Gather a column of tensors or arrays, which is ``None`` on a rank without outputs."""
    if column is None:
        device = torch.device("cpu")
        if form.kind == "accelerator":
            device = exchange.device
        dtype = getattr(torch, form.dtype)
        column = torch.empty((0, *form.row_shape), dtype=dtype, device=device)
    kept = torch.from_numpy(row_order.kept)
    order = torch.from_numpy(row_order.order)
    rows: Tensor = exchange.all_gather(column[kept])
    rows = rows[order]
    if form.kind == "numpy":
        return rows.numpy()
    return rows
