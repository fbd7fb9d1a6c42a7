"""Gathers validation, test or prediction outputs from all ranks, with one row per sample.

Each rank starts by working locally. It splits its outputs into *columns* (``columns.py``) and finds
each row's id, which is either passed by the caller or taken from the dataset index
(``loader_indices.py``). Next, the ranks exchange *manifests* that describe their outputs and
include any errors so far, so that all ranks can raise them together. Only then are the ids and
columns sent.

For example, with 5 samples on 2 ranks, the ids are ``[0, 2, 4]`` and ``[1, 3, 0]``. Rank 1 doesn't
send its last row, because that id is a duplicate. The rows arrive in the order 0, 2, 4, 1, 3 and
are then sorted (``deduplicate.py``). Finally, rank 1 checks that its last row matches row 0 of the
result (``row_equality.py``). If ``dst`` is given, only that rank has the result, so rank 1 sends
the duplicate there for comparison.

List items can be *records* that contain tensors of any shape. Records are sent field by field
(``packing.py``), using one buffer per dtype and device.
"""

from __future__ import annotations

import math
import warnings
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple, SupportsIndex, cast, overload

import numpy as np
import torch
from torch import Tensor

from .._operations.collective_call import CollectiveCall
from .._operations.host_values import CallKey, gather_bytes, gather_integers
from .._operations.pytrees.discovery import (
    IncomingTree,
    decode_tree,
    decode_values,
    encode_tree,
    encode_values,
)
from .._operations.pytrees.encoding import find_end
from .._operations.pytrees.flatten import too_deep, unflatten
from .._operations.pytrees.send import flatten_checked
from .._operations.relay import relay_gather
from .._utils.compiler import disable_compile
from .._utils.precision import cat
from .._utils.reporting import rank_error
from .._utils.values import format_arguments
from ..exchange import Exchange
from .columns import NAME, Column, Columns, FieldSpec, SampleError, merge_specs, rebuild
from .deduplicate import ID_PER_ROW_HINT, RowSelection, Vector, find_padding, read_ids, select_rows
from .loader_indices import PASS_IDS_HINT, SEE_IDS, describe_dataset, find_indices
from .packing import pack, unpack
from .row_equality import match_rows
from .sampler import ReplicatedSampler


class _SampleManifest(NamedTuple):
    """The summary that each rank sends to the others before sending any rows.

    Args:
        error: The problem and a hint, if this rank failed.
        dataset: A description of the loader's dataset.
        sampler: The ``DistributedSampler``'s options, if there is one.
        shard: That sampler's ``rank`` and ``num_replicas``.
        is_replicated: Whether ranks with the same ``shard`` are known to load the same samples.
        specs: Maps each path in an output to its spec. Empty if this rank has no outputs.
        skeleton: An output's container structure, if it's plain data.
        num_rows: The number of rows.
        has_int64_ids: Whether the ids can be sent as a tensor.
    """

    error: tuple[str, str] | None = None
    dataset: str = "ids="
    sampler: str = "no DistributedSampler"
    shard: tuple[int, int] | None = None
    is_replicated: bool = False
    specs: Mapping[str, FieldSpec] = {}
    skeleton: Any = None
    num_rows: int = 0
    has_int64_ids: bool = True


# fmt: off
@overload
def gather_samples(
    outputs: Sequence[Any], exchange: Exchange, *, ids: Iterable[Any] | None = ...,
    loader: Iterable[Any] | None = ..., padding_value: float | Mapping[Any, float] | None = ...,
    keep: Literal["first"] | None = ..., dst: None = ...,
) -> Any: ...
@overload
def gather_samples(
    outputs: Sequence[Any], exchange: Exchange, *, ids: Iterable[Any] | None = ...,
    loader: Iterable[Any] | None = ..., padding_value: float | Mapping[Any, float] | None = ...,
    keep: Literal["first"] | None = ..., dst: SupportsIndex,
) -> Any | None: ...
# fmt: on
@disable_compile
@torch.no_grad()
def gather_samples(
    outputs: Sequence[Any],
    exchange: Exchange,
    *,
    ids: Iterable[Any] | None = None,
    loader: Iterable[Any] | None = None,
    padding_value: float | Mapping[Any, float] | None = None,
    keep: Literal["first"] | None = None,
    dst: SupportsIndex | None = None,
) -> Any:
    """Gather outputs from all ranks, with one row per sample, sorted by id or dataset index.

    Call this on every rank at the end of validation, testing or prediction, passing either ``ids``
    or ``loader``. The ranks can have different numbers of batches, or none at all. If a sample
    appears more than once (e.g. because the sampler padded the dataset), its first row on the
    lowest rank is kept, and the duplicates are checked against that row. Samples that weren't
    evaluated on any rank don't appear in the result.

    To collect outputs during training, create their list in ``__init__`` as well, because Lightning
    skips ``on_train_epoch_start`` when it resumes mid-epoch. With millions of samples, store the
    ids and outputs in tensors, since strings, lists and ``loader`` all add per-sample overhead.

    Args:
        outputs: This rank's outputs, one per batch. Use ``None`` for a step with no output. Each
            output can be a tensor or NumPy array of shape ``(batch, *)``, a list with one item per
            sample, a tuple with one string per sample, or any nesting of these in mappings, tuples,
            dataclasses or registered pytrees. A list item can be a string, a ``Path``, a number, or
            a plain dict, list or tuple. These containers may also include tensors and numeric
            arrays of any shape, e.g. a detection model's predictions for one image. Lists of bare
            tensors, and tuples of dicts that all have the same keys, are rejected because their
            items could be either samples or fields.
        exchange: An Exchange over the ranks that the samples are split across.
        ids: An integer or string for each row that uniquely identifies its sample **across all
            ranks**. Pass a list, tensor or array, or a list with one of these per batch. This works
            with any data source. If you want the sorted ids back, include them in the outputs.
            Signed integer tensors and arrays are the fastest.
        loader: The ``DataLoader`` that produced the batches. Its dataset indices are used as the
            ids. It must either be one of a Trainer's ``val_dataloaders``, ``test_dataloaders`` or
            ``predict_dataloaders``, or have completed a full pass. All ranks must have the same
            map-style dataset, and split it using a ``DistributedSampler``,
            :func:`~collectives.global_batch_sampler`, :func:`~collectives.distributed_sampler` or
            non-overlapping lists of indices. Without a Trainer, shuffling is only supported if the
            sampler's epoch stays at 0, which rules out shuffled loaders that were set up by Fabric.
            Neither ``collate_fn`` nor your step may reorder the samples within a batch. With
            ``batch_size=None``, each output is a single row of shape ``(*)``.
        padding_value: If the rows of a tensor or numeric array have different shapes across batches
            or ranks, pad the end of each dimension with this value. To set it per field, pass a
            dict indexed by each field's innermost key, e.g.
            ``{"input_ids": pad_id, "attention_mask": 0}``.
        keep: Pass ``"first"`` on all ranks to skip the duplicate check and allow rows with the same
            id to differ. By default, they must be equal, with NaNs treated as equal. A
            floating-point value may differ from the first row's value ``y`` by up to
            ``tolerance * (abs(y) + scale)``, where ``scale`` is the largest magnitude in that row,
            capped at 1. The tolerance is 1.6e-2 for bfloat16, 2e-3 for float16, 1e-4 for float32
            and 1e-12 for float64. Each Python float is compared separately, and is treated as
            float32 if float32 can represent it exactly.
        dst: Only return the result on this rank, numbered as in :meth:`Exchange.gather`. By
            default, every rank gets the result. The other ranks still receive the ids, and get the
            same errors and warnings as ``dst``. With more than 3 ranks, some of them also relay
            rows from up to half of the ranks. Unless ``keep="first"``, ``dst`` also receives the
            duplicate rows so that it can compare them. On GPUs, NCCL's connections to ``dst`` take
            up memory, which you can avoid by keeping the outputs on the CPU.

    Returns:
        An object with the same structure as a single output, or ``None`` if no rank has any
        outputs. Tensors and arrays have shape ``(samples, *)`` and stay on the same type of device.
        Lists have one item per sample. The result doesn't require grad, so use
        :meth:`Exchange.all_gather` if you need it to be differentiable. If ``dst`` is given, all
        other ranks get ``None``.

    Raises:
        ArgumentError: If ``keep`` is invalid or ``dst`` is out of range. This is raised before
            anything is sent.
        ArgumentError: If any rank's outputs don't match its ids or batches, contain a
            ``ShardedTensor``, or are inconsistent in structure, dtype or row shape. Also if one
            rank has no outputs while the others use containers other than dicts and tuples. Raised
            on all ranks.
        ArgumentError: If the order of ``loader``'s samples can't be determined, ``even_steps``
            dropped some of its batches, or the ranks' loaders have different samplers or dataset
            lengths. Raised on all ranks.
        ArgumentError: If two rows with the same id differ, unless one could be a sampler's padding,
            which repeats a rank's first rows at the end of a rank. Also if at least a third of all
            rows are duplicates, and at least as many of them differ as there are ranks. Raised on
            all ranks.
        ExchangeError: If communication fails, or if ``keep`` or ``dst`` differs across ranks.

    Warns:
        UserWarning: If padding rows don't match their first row, e.g. with a stochastic model.
            They're dropped. To allow for TF32 and autocast, a few duplicates count as equal if
            their float32 and 16-bit values would match with a ``tolerance`` of 0.05 (see ``keep``).
            For example, the tensor ``[0.95, 0.05]`` matches ``[0.99, 0.01]``. Two whole numbers
            still use the strict tolerance.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring(), adapter)
        ...     ids = [["c", "a"], ["b"]][exchange.rank]
        ...     tokens = torch.tensor([[[5, 6], [1, 2]], [[3]]][exchange.rank])
        ...     return gather_samples([(ids, tokens)], exchange, ids=ids, padding_value=0)
        >>> ids, tokens = simulate(2, program)[0]
        >>> ids, tokens.tolist()
        (['a', 'b', 'c'], [[1, 2], [3, 0], [5, 6]])

        >>> def program(adapter):
        ...     exchange = Exchange(Ring(), adapter)
        ...     ids = torch.tensor([0, 2]) + exchange.rank
        ...     return gather_samples([10 * ids], exchange, ids=ids, dst=0)
        >>> simulate(2, program)
        [tensor([ 0, 10, 20, 30]), None]

    Source: Accelerate's ``gather_for_metrics``, which also removes padding, but one batch at a
    time.
    """
    if keep not in (None, "first"):
        raise rank_error(exchange, NAME, f"keep must be None or 'first', got {keep!r}")
    if dst is not None:
        dst = CollectiveCall(exchange, NAME, None, None).check_root("dst", dst)
    columns = Columns(exchange, padding_value)
    local_ids = read_ids([])
    cause = None
    try:
        manifest, local_ids = _read_local_outputs(outputs, ids, loader, columns, exchange)
    except SampleError as error:
        manifest = _SampleManifest(error=error.args)
    except RecursionError:
        manifest = _SampleManifest(error=too_deep("the outputs or ids"))
    except Exception as error:  # noqa: BLE001 - Raising on just this rank would hang the others.
        cause = error
        problem = f"cannot read the arguments: {type(error).__name__}: {error}"
        manifest = _SampleManifest(error=(problem, ""))

    call_key = CallKey(NAME, format_arguments(keep=keep, dst=dst))
    messages = gather_bytes(exchange, call_key, _encode_manifest(manifest))
    manifests = [_decode_manifest(message, exchange) for message in messages]
    try:
        _check_manifests(manifests)
        specs, skeleton = _find_structure(manifests)
        counts = [other.num_rows for other in manifests]
        selection = select_rows(
            _gather_ids(local_ids, manifests, counts, exchange), counts, exchange.rank
        )
        # An index that appears on two ranks is only guaranteed to be the same sample if it came
        # from a DistributedSampler.
        if loader is not None and manifest.shard is None:
            _check_no_overlap(selection)
    except SampleError as error:
        raise rank_error(exchange, NAME, *error.args) from cause

    del local_ids  # If the rows are small, the ids take up much of the memory.
    is_receiver = dst in (None, exchange.rank)
    should_compare = keep is None and len(selection.duplicate_ids) > 0
    results = {}
    differences: dict[int, str] = {}
    large_differences: dict[int, str] = {}
    # Gather the widest column first to reduce peak memory. That way, its temporary copies don't
    # coexist with the other columns' results.
    for path, spec in sorted(specs.items(), key=lambda item: -math.prod(item[1].row_shape)):
        if spec.kind == "container":
            continue
        # Reassign `rows` at each step, so that the previous copy is freed.
        rows = columns.concatenate(path, spec)
        duplicates = _take(rows, np.flatnonzero(~selection.is_first))
        if len(duplicates) > 0:
            rows = _take(rows, np.flatnonzero(selection.is_first))
        rows = _gather(rows, exchange, dst, selection.kept_counts)
        if is_receiver:
            rows = _take(rows, selection.order)
        if should_compare:
            differing, far_apart = _compare_duplicates(duplicates, rows, selection, exchange, dst)
            differences |= dict.fromkeys(differing, path)
            large_differences |= dict.fromkeys(far_apart, path)
        is_array = spec.kind in ("numpy", "strings")
        results[path] = np.asarray(rows, dtype=spec.dtype) if is_array else rows
    if should_compare:
        _report_differences(differences, large_differences, selection, exchange)
    return (
        rebuild(columns.template if columns.specs else skeleton, results) if is_receiver else None
    )


# ---- local steps ---------------------------------------------------------------------------------


def _read_local_outputs(
    outputs: Sequence[Any], ids: object, loader: Any, columns: Columns, exchange: Exchange
) -> tuple[_SampleManifest, Vector]:
    """Append the outputs to ``columns``, and return this rank's manifest and row ids."""
    if not isinstance(outputs, (list, tuple)):
        problem = f"expected a list of outputs, got {type(outputs).__name__}"
        raise SampleError(
            problem, "Append one output per batch to a list, or wrap a single output as [output]."
        )
    if (ids is None) == (loader is None):
        raise SampleError("expected either ids= or loader=", "Pass exactly one of them.")
    if loader is None:
        manifest = _SampleManifest()
        local_ids = _read_with_ids(outputs, ids, columns)
    else:
        manifest, local_ids = _read_with_loader(outputs, loader, columns, exchange)
    manifest = manifest._replace(
        specs=columns.specs,
        skeleton=columns.skeleton(),
        num_rows=len(local_ids),
        has_int64_ids=local_ids.dtype == np.int64,
    )
    return manifest, local_ids


def _read_with_ids(outputs: Sequence[Any], ids: object, columns: Columns) -> Vector:
    local_ids = read_ids(ids)
    count = 0
    for number, output in enumerate(outputs):
        if output is not None:
            count += columns.append(output, f"outputs[{number}]", is_batch=True)
    if len(local_ids) != count:
        raise SampleError(
            f"got {len(local_ids)} ids for {count} samples",
            f"{ID_PER_ROW_HINT} {SEE_IDS}",
        )
    return local_ids


def _read_with_loader(
    outputs: Sequence[Any], loader: Any, columns: Columns, exchange: Exchange
) -> tuple[_SampleManifest, Vector]:
    steps, distributed = find_indices(outputs, loader, exchange._adapter)
    indices: list[int] = []
    for number, (output, step) in enumerate(zip(outputs, steps, strict=False)):
        if output is None:
            continue
        # With batch_size=None, a step is a single index.
        count = columns.append(output, f"outputs[{number}]", is_batch=isinstance(step, list))
        batch = step if isinstance(step, list) else [step]
        if count != len(batch):
            problem = f"outputs[{number}] has {count} rows, but its batch has {len(batch)} samples"
            raise SampleError(problem, f"Return one row per sample, or {PASS_IDS_HINT}.")
        indices += batch

    manifest = _SampleManifest(dataset=describe_dataset(loader.dataset))
    if distributed is not None:
        options = f"num_replicas={distributed.num_replicas}"
        if distributed.shuffle:
            options += f", seed={distributed.seed}, epoch={distributed.epoch}"
        manifest = manifest._replace(
            sampler=f"DistributedSampler({options})",
            shard=(distributed.rank, distributed.num_replicas),
            is_replicated=isinstance(distributed, ReplicatedSampler),
        )
    return manifest, read_ids(indices)


# ---- collective steps ----------------------------------------------------------------------------


def _encode_manifest(manifest: _SampleManifest) -> bytes:
    """Encode a manifest as plain lists and tuples, since we can't send custom classes."""
    specs = {path: tuple(spec) for path, spec in manifest.specs.items()}
    return encode_values([list(manifest._replace(specs=specs))])  # type: ignore[arg-type]


def _decode_manifest(message: bytes, exchange: Exchange) -> _SampleManifest:
    (fields,) = decode_values(exchange, NAME, message, count=1)
    manifest = _SampleManifest(*cast("list[Any]", fields))
    specs = {path: FieldSpec(*spec) for path, spec in manifest.specs.items()}
    return manifest._replace(specs=specs)


def _check_manifests(manifests: list[_SampleManifest]) -> None:
    """Check that no rank failed, and that dataset indices refer to the same samples everywhere."""
    first = manifests[0]
    for rank, other in enumerate(manifests):
        if other.error is not None:
            problem, hint = other.error
            raise SampleError(f"on rank {rank}, {problem}", hint)
        if other.dataset != first.dataset:
            raise SampleError(
                f"the datasets differ: rank 0 has {first.dataset}, but rank {rank} has"
                f" {other.dataset}",
                "Build the same dataset on all ranks, e.g. by giving random_split the same seed."
                f" {SEE_IDS}",
            )
        if other.sampler != first.sampler:
            raise SampleError(
                f"the samplers differ: rank 0 has {first.sampler}, but rank {rank} has"
                f" {other.sampler}",
                "Use the same seed and epoch on all ranks, or set shuffle=False.",
            )
    if first.shard is None:
        return

    # Every DistributedSampler shard must be present, with no accidental duplicates.
    _, num_replicas = first.shard
    shards = [manifest.shard[0] for manifest in manifests if manifest.shard is not None]
    if all(manifest.is_replicated for manifest in manifests):
        shards = list(set(shards))
    if sorted(shards) == list(range(num_replicas)):
        return
    problem = f"expected each rank of {first.sampler} to appear exactly once, got {shards!s:.80}"
    hint = "Pass an Exchange over the ranks that the dataset is split across"
    if len(set(shards)) < num_replicas:  # Don't suggest ids=, which would hide missing samples.
        raise SampleError(
            f"{problem}, so samples are missing",
            f"{hint}, and make sure all {num_replicas} of them are launched and that their"
            " samplers have different ranks. Under SLURM, --ntasks-per-node must equal devices=.",
        )
    raise SampleError(problem, f"{hint}, or {PASS_IDS_HINT}.")


def _find_structure(manifests: list[_SampleManifest]) -> tuple[Mapping[str, FieldSpec], Any]:
    """Return the merged specs for all outputs, and a skeleton for ranks with no outputs."""
    specs: Mapping[str, FieldSpec] = {}
    skeleton = None
    idle_ranks = []
    for rank, manifest in enumerate(manifests):
        if manifest.specs:
            specs = merge_specs(manifest.specs, specs, f"on rank {rank}, output", "on lower ranks")
            skeleton = manifest.skeleton
        else:
            idle_ranks.append(rank)
    if specs and idle_ranks and skeleton is None:
        raise SampleError(
            f"rank {idle_ranks[0]} has no outputs, so it cannot rebuild the container types that"
            " the other ranks use",
            "Return plain dicts and tuples, or use ids= and give that rank an output with zero"
            " samples.",
        )
    return specs, skeleton


def _gather_ids(
    local_ids: Vector, manifests: list[_SampleManifest], counts: list[int], exchange: Exchange
) -> Vector:
    """Concatenate the ids from all ranks."""
    if all(manifest.has_int64_ids for manifest in manifests):
        return relay_gather(exchange, NAME, torch.from_numpy(local_ids), counts, dst=None).numpy()
    ids = _gather_list(local_ids.tolist(), exchange, dst=None)
    examples = dict(zip(map(type, ids), ids, strict=True))
    if len(examples) > 1:
        problem = f"the ids mix integers and strings, such as {examples[int]} and {examples[str]!r}"
        raise SampleError(
            problem, "Use the same type for all of them. Note that strings sort '10' before '2'."
        )
    return np.array(ids, dtype=object)


def _check_no_overlap(selection: RowSelection) -> None:
    is_shared = selection.first_ranks != selection.duplicate_ranks
    if is_shared.any():
        duplicate = is_shared.argmax()
        raise SampleError(
            f"ranks {selection.first_ranks[duplicate]} and {selection.duplicate_ranks[duplicate]}"
            f" both loaded index {selection.duplicate_ids[duplicate]} without a DistributedSampler,"
            " so it may or may not be the same sample",
            f"Pass the Trainer's loader (e.g. trainer.val_dataloaders), or {PASS_IDS_HINT}.",
        )


def _compare_duplicates(
    duplicates: Column, result: Column, selection: RowSelection, exchange: Exchange, dst: int | None
) -> tuple[Vector, Vector]:
    """Compare this rank's share of the duplicates with their first rows.

    Returns:
        The indices of all mismatches, and of the ones that low precision can't explain.
    """
    comparing_ranks = selection.duplicate_ranks
    if dst is not None:
        comparing_ranks = np.full_like(comparing_ranks, dst)
        duplicates = _gather(duplicates, exchange, dst, counts=None)
    indices = np.flatnonzero(comparing_ranks == exchange.rank)
    first_rows = _take(result, selection.positions[indices])
    matches = match_rows(duplicates, first_rows, low_precision=False)
    rough_matches = matches
    if not all(matches):
        rough_matches = match_rows(duplicates, first_rows, low_precision=True)
    return indices[np.logical_not(matches)], indices[np.logical_not(rough_matches)]


def _report_differences(
    differences: dict[int, str],
    large_differences: dict[int, str],
    selection: RowSelection,
    exchange: Exchange,
) -> None:
    """Raise an error or warn on all ranks if any duplicate doesn't match its first row.

    ``differences`` maps each mismatched duplicate's index to the path of a field that differs.
    ``large_differences`` only has the mismatches that low precision can't explain.
    """
    count = exchange.all_reduce(len(differences))
    # Accelerate pads by up to one batch per rank, which is usually a small fraction of all rows.
    duplicates_per_id = len(selection.duplicate_ids) / len(selection.order)
    is_error = count >= exchange.size and duplicates_per_id >= 0.5  # I.e. a third of all rows.
    if count > 0 and not is_error:
        # Padding samples are often in a smaller batch, where TF32 or autocast rounds differently.
        differences = large_differences
        # Padding only gets a warning, since it can give different results with a stochastic model
        # or a different batch width.
        is_padding = find_padding(selection) & (exchange.size > 1)
        is_error = exchange.all_reduce(sum(not is_padding[index] for index in differences)) > 0
        count = exchange.all_reduce(len(differences))
    if count == 0:
        return

    duplicate, path = min(exchange.all_gather(sorted(differences.items())[:1]))
    key = selection.duplicate_ids.item(duplicate)
    example = f"id {key!r} in output{path} on rank {selection.duplicate_ranks[duplicate]}"
    error = rank_error(
        exchange,
        NAME,
        f"rows with the same id differ (e.g. {example}), so keeping only the first row for each id"
        f" loses {count} of them",
        "Pass ids= that identify each sample in the full dataset, such as f'{video}/{clip}', and"
        " clear the outputs before each pass. If these rows are the same sample, e.g. with a random"
        f' model, pass keep="first". {SEE_IDS}',
    )
    if is_error:
        raise error
    warnings.warn(str(error), stacklevel=1)


def _take(column: Column, rows: Vector) -> Column:
    if isinstance(column, list):
        return list(map(column.__getitem__, rows.tolist()))
    index = torch.from_numpy(rows)
    if column.is_cpu and column.dim() > 1:  # index_select rejects 1-D tensors of uint16, etc.
        return column.index_select(0, index)  # Much faster, since it copies entire rows.
    return column[index]


def _gather(rows: Column, exchange: Exchange, dst: int | None, counts: list[int] | None) -> Column:
    """Concatenate the rows from all ranks. If ``dst`` is given, the other ranks get no rows."""
    if isinstance(rows, list):
        return _gather_list(rows, exchange, dst)
    return _gather_tensor(rows, exchange, dst, counts)


def _gather_tensor(
    rows: Tensor, exchange: Exchange, dst: int | None, counts: list[int] | None = None
) -> Tensor:
    """Concatenate a tensor's rows. Passing each rank's row count saves a round on the CPU."""
    if dst is None and not rows.is_cpu:
        return exchange.all_gather(rows)  # NCCL's all-gather avoids connecting every pair of ranks.
    if counts is None:
        (counts,) = gather_integers(exchange, CallKey(NAME), [len(rows)])
    return relay_gather(exchange, NAME, rows, counts, dst)


def _gather_messages(message: bytes, exchange: Exchange, dst: int | None) -> list[bytes]:
    """Gather one message from each rank. We send it as a tensor to avoid any size limit."""
    payload = torch.frombuffer(bytearray(message), dtype=torch.uint8)
    combined = _gather_tensor(payload, exchange, dst).numpy().tobytes()
    messages = []
    start = 0
    while start < len(combined):
        end = find_end(combined, start)
        messages.append(combined[start:end])
        start = end
    return messages


def _gather_list(local_rows: list[Any], exchange: Exchange, dst: int | None) -> list[Any]:
    """Concatenate the values or records from all ranks."""
    packed = pack(local_rows)
    flat = flatten_checked(exchange, NAME, packed)
    messages = _gather_messages(encode_tree(packed, flat), exchange, dst)
    trees = [decode_tree(exchange, NAME, message, placeholder=flat.spec) for message in messages]
    tensors = _gather_packed(flat.tensors, trees, exchange, dst)
    rows = []
    for tree in trees:
        rows += unpack(*unflatten(tree.spec, tensors, tree.values))
    return rows


def _gather_packed(
    tensors: list[Tensor], trees: list[IncomingTree], exchange: Exchange, dst: int | None
) -> Iterator[Tensor]:
    """Gather the tensors for the incoming pytrees, using one gather per device and dtype.

    The tensors are returned in the order they appear in ``trees``.
    """
    local_tensors = defaultdict(list)
    for x in tensors:
        local_tensors[x.is_cpu, str(x.dtype)].append(x.flatten())
    incoming = []
    lengths = defaultdict(list)
    for tree in trees:
        for device, spec in zip(tree.devices, tree.tensors, strict=True):
            kind = (device.type == "cpu", str(spec.dtype))
            incoming.append((kind, spec.shape))
            lengths[kind].append(math.prod(spec.shape))

    pieces = {}
    # Every rank has to participate in the gather for every dtype, even if it doesn't receive any
    # trees.
    kinds = list(lengths) if dst is None else exchange.all_gather(list(local_tensors))
    for kind in sorted(set(kinds)):
        is_cpu, dtype_name = kind
        dtype = getattr(torch, dtype_name.removeprefix("torch."))
        empty = torch.empty(0, dtype=dtype, device="cpu" if is_cpu else exchange.device)
        buffer = _gather_tensor(cat([empty, *local_tensors[kind]]), exchange, dst)
        pieces[kind] = iter(buffer.split_with_sizes(lengths[kind]))
    # Clone the views. Otherwise, saving a single record would save the entire buffer.
    return (next(pieces[kind]).view(shape).clone() for kind, shape in incoming)
