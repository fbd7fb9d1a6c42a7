"""Gathers the outputs of validation, test or prediction, with one row per sample.

Each rank first works alone. It splits its outputs into *columns* (``columns.py``), and finds the id
of each row, which the caller gives or which is its dataset index (``loader_indices.py``). The ranks
then share a *manifest*, which includes any error so far, so that all ranks raise together. Only
then do ids and columns travel.

With 5 samples on 2 ranks, the ids are ``[0, 2, 4]`` and ``[1, 3, 0]``. Rank 1 does not send its
last row, whose id has occurred before. The rows arrive as 0, 2, 4, 1, 3, and are then sorted
(``deduplicate.py``). Finally, rank 1 compares its last row with row 0 of the result
(``row_equality.py``). With ``dst``, only that rank has the result, so rank 1 sends the row there to
be compared.

The items of a list may be *records* with tensors of any shapes. They travel by field
(``packing.py``), in one buffer for each dtype and device.
"""

from __future__ import annotations

import json
import math
import warnings
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, SupportsIndex, cast, overload

import numpy as np
import torch
from torch import Tensor

from .._operations.collective_call import CollectiveCall
from .._operations.host_values import CallKey, gather_bytes
from .._operations.pytrees.discovery import decode_tree, decode_values, encode_tree, encode_values
from .._operations.pytrees.flatten import unflatten
from .._operations.pytrees.send import flatten_checked
from .._operations.relay import relay_gather
from .._utils.compiler import disable_compile
from .._utils.precision import cat
from .._utils.reporting import rank_error
from .._utils.values import format_arguments
from .columns import NAME, Column, Columns, FieldSpec, SampleError, merge_specs, rebuild
from .deduplicate import ID_PER_ROW_HINT, RowSelection, Vector, read_ids, select_rows
from .loader_indices import PASS_IDS_HINT, describe_dataset, find_indices
from .packing import pack, unpack
from .row_equality import match_rows
from .sampler import ReplicatedSampler

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from .._operations.pytrees.discovery import IncomingTree
    from ..exchange import Exchange


class _SampleManifest(NamedTuple):
    """What a rank tells the others before any rows travel.

    Args:
        error: The problem and a hint, if this rank has failed.
        dataset: A description of the loader's dataset.
        sampler: The options of the ``DistributedSampler``, if there is one.
        shard: The ``rank`` and ``num_replicas`` of that sampler.
        is_replicated: Whether ranks with the same ``shard`` are known to load the same samples.
        specs: The spec of each node of an output, by its path. Empty if this rank has no output.
        skeleton: The containers of an output, if they are plain data.
        num_rows: The number of rows.
        has_int64_ids: Whether the ids can travel as a tensor.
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
    """Return the outputs of all ranks, with one row per sample, sorted by id or dataset index.

    Use it at the end of validation, test or prediction, with either ``ids`` or ``loader``. All
    ranks must call it. They may have different numbers of batches, or none.
    A sample that occurs more than once, for example as a sampler's padding, gets its first row on
    the lowest rank, and its other rows are compared with that row. A sample that no rank has
    evaluated has no row.

    Args:
        outputs: This rank's output for each batch, or ``None`` for a step without an output. An
            output is a tensor or a NumPy array of shape ``(batch, *)``, a list with one item per
            sample, a tuple with one string per sample, or a nested mapping, tuple, dataclass or
            registered pytree of those. An item is a string, a ``Path``, a number, or a plain dict,
            list or tuple that may also contain tensors and numeric arrays of any shapes, like the
            records of a detection model. A list of bare tensors and a tuple of dicts with the same
            keys are refused, because their items could be samples or fields.
        exchange: An Exchange over the ranks that divide the samples.
        ids: An integer or a string for each row, which identifies its sample **among those of all
            ranks**. Pass a list, a tensor or an array, or a list with one of those for each batch.
            This works with any source of data. To get the sorted ids, put them into the outputs.
            Tensors and arrays of signed integers are the fastest.
        loader: The ``DataLoader`` that yielded the batches, whose dataset indices then are the ids.
            It must be a Trainer's ``val_dataloaders``, ``test_dataloaders`` or
            ``predict_dataloaders``, or have made a full pass. All ranks must have the same
            map-style dataset, and divide it with a ``DistributedSampler``, with
            :func:`~collectives.distributed_sampler`, or with lists of indices that do not overlap.
            Without a Trainer, the sampler may shuffle only if its epoch stays 0, which rules out a
            loader that Fabric has set up. Neither ``collate_fn`` nor the step may reorder the
            samples of a batch. With ``batch_size=None``, an output is a single row, of shape
            ``(*)``.
        padding_value: If the rows of a tensor or a numeric array differ in shape between batches
            or ranks, fill the end of each dimension with this value. A dict gives a value for each
            field, by its innermost key, as in ``{"input_ids": pad_id, "attention_mask": 0}``.
        keep: With ``"first"`` on all ranks, rows with the same id may differ, and are not
            compared. By default, the rows must be equal, and NaN equals NaN. A floating-point
            number ``x`` may be off by ``tolerance * (abs(x) + scale)``, where ``scale`` is the
            largest magnitude in its row, but at most 1. The tolerance is 1.6e-2 for bfloat16, 2e-3
            for float16, 1e-4 for float32 and 1e-12 for float64. Python floats count as float32 if
            that dtype holds them exactly.
        dst: The only rank that gets the result, counted as in :meth:`Exchange.gather`. By default,
            every rank gets it. The other ranks still receive the ids, and they raise errors or warn
            together with ``dst``. With more than 3 ranks, some of them also forward the rows of up
            to half of the ranks. Unless ``keep="first"``, ``dst`` also receives the duplicate rows
            so that it can compare them.

    Returns:
        The structure of one output, or ``None`` if no rank has an output. Tensors and arrays have
        the shape ``(samples, *)`` and stay on their kind of device. Lists have one item per sample.
        Nothing requires grad; for a differentiable result, use :meth:`Exchange.all_gather`.
        With ``dst``, all other ranks get ``None``.

    Raises:
        ArgumentError: Before anything is sent, if ``keep`` is invalid or ``dst`` is out of range.
        ArgumentError: On all ranks, if the outputs of any rank do not match its ids or batches,
            differ in structure, dtype or the shape of a row, or contain a ``ShardedTensor``; if a
            rank has no output, and the outputs of other ranks have containers other than dicts and
            tuples; if the order of ``loader`` is not certain; if ``even_steps`` has dropped some of
            its batches; if the loaders differ in their samplers or in the lengths of their
            datasets; or if at least a third of all rows repeat an id, and at least as many rows as
            there are ranks differ from the first row of their id.
        ExchangeError: Communication failed, or the ranks differ in ``keep`` or ``dst``.

    Warns:
        UserWarning: In all other cases in which rows differ from the first row of their id. Such
            rows may be padding, under a random model or in a wider batch, and are dropped.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     ids = [["c", "a"], ["b"]][exchange.rank]
        ...     tokens = torch.tensor([[[5, 6], [1, 2]], [[3]]][exchange.rank])
        ...     return gather_samples([(ids, tokens)], exchange, ids=ids, padding_value=0)
        >>> ids, tokens = simulate(2, program)[0]
        >>> ids, tokens.tolist()
        (['a', 'b', 'c'], [[1, 2], [3, 0], [5, 6]])

        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     ids = torch.tensor([0, 2]) + exchange.rank
        ...     return gather_samples([10 * ids], exchange, ids=ids, dst=0)
        >>> simulate(2, program)
        [tensor([ 0, 10, 20, 30]), None]

    Source: Accelerate's ``gather_for_metrics``, which also removes the padding, batch by batch.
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
    except Exception as error:  # noqa: BLE001 - The others would wait for a rank that raises alone.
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
        selection = select_rows(_gather_ids(local_ids, manifests, exchange), counts, exchange.rank)
        # Only a DistributedSampler is known to repeat a sample under the same index.
        if loader is not None and manifest.shard is None:
            _check_no_overlap(selection)
    except SampleError as error:
        raise rank_error(exchange, NAME, *error.args) from cause

    del local_ids  # For narrow rows, the ids are a large share of the memory.
    is_receiver = dst in (None, exchange.rank)
    should_compare = keep is None and len(selection.duplicate_ids) > 0
    results = {}
    differences: dict[int, str] = {}
    # The widest column goes first, so that its copies do not add to the results of the others.
    for path, spec in sorted(specs.items(), key=lambda item: -math.prod(item[1].row_shape)):
        if spec.kind == "container":
            continue
        # Each step replaces the rows, which frees the copy before it.
        rows = columns.concatenate(path, spec)
        duplicates = _take(rows, np.flatnonzero(~selection.is_first))
        if len(duplicates) > 0:
            rows = _take(rows, np.flatnonzero(selection.is_first))
        rows = _gather(rows, exchange, dst)
        if is_receiver:
            rows = _take(rows, selection.order)
        if should_compare:
            differing = _compare_duplicates(duplicates, rows, selection, exchange, dst)
            differences |= dict.fromkeys(differing, path)
        is_array = spec.kind in ("numpy", "strings")
        results[path] = np.asarray(rows, dtype=spec.dtype) if is_array else rows
    if should_compare:
        _report_differences(differences, selection, exchange)
    return (
        rebuild(columns.template if columns.specs else skeleton, results) if is_receiver else None
    )


# ---- what each rank does alone -------------------------------------------------------------------


def _read_local_outputs(
    outputs: Sequence[Any], ids: object, loader: Any, columns: Columns, exchange: Exchange
) -> tuple[_SampleManifest, Vector]:
    """Append the outputs to ``columns``, and return this rank's manifest and the id of each row."""
    if not isinstance(outputs, (list, tuple)):
        problem = f"expected a list of outputs, got {type(outputs).__name__}"
        raise SampleError(problem, "append one output per batch, or pass a single one as [output]")
    if (ids is None) == (loader is None):
        raise SampleError("expected either ids= or loader=", "pass exactly one of them")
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
            f"there are {len(local_ids)} ids for {count} rows",
            f"{ID_PER_ROW_HINT}, and join the parts of an id into one string. Each output counts"
            " as a batch; if it is a dict for one sample, pass them all as [outputs]",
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
            raise SampleError(problem, f"return one row per sample, or {PASS_IDS_HINT}")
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


# ---- what all ranks do together ------------------------------------------------------------------


def _encode_manifest(manifest: _SampleManifest) -> bytes:
    """Encode a manifest as plain lists and tuples, because no class can travel."""
    fields = manifest._asdict()
    fields["specs"] = {path: tuple(spec) for path, spec in manifest.specs.items()}
    return encode_values([list(fields.values())])


def _decode_manifest(message: bytes, exchange: Exchange) -> _SampleManifest:
    (fields,) = decode_values(exchange, NAME, message, count=1)
    manifest = _SampleManifest(*cast("list[Any]", fields))
    specs = {path: FieldSpec(*spec) for path, spec in manifest.specs.items()}
    return manifest._replace(specs=specs)


def _check_manifests(manifests: list[_SampleManifest]) -> None:
    """Check that no rank has failed, and that an index means the same sample on all of them."""
    first = manifests[0]
    for rank, other in enumerate(manifests):
        if other.error is not None:
            problem, hint = other.error
            raise SampleError(f"on rank {rank}, {problem}", hint)
        if other.dataset != first.dataset:
            raise SampleError(
                f"the datasets differ: rank 0 has {first.dataset}, but rank {rank} has"
                f" {other.dataset}",
                f"on all ranks, {PASS_IDS_HINT}",
            )
        if other.sampler != first.sampler:
            raise SampleError(
                f"the samplers differ: rank 0 has {first.sampler}, but rank {rank} has"
                f" {other.sampler}",
                "use the same seed and epoch on all ranks, or shuffle=False",
            )
    if first.shard is None:
        return

    # Each of the DistributedSampler's shards must be present, and not duplicated by accident.
    _, num_replicas = first.shard
    shards = [manifest.shard[0] for manifest in manifests if manifest.shard is not None]
    if all(manifest.is_replicated for manifest in manifests):
        shards = list(set(shards))
    if sorted(shards) == list(range(num_replicas)):
        return
    problem = f"expected each rank of {first.sampler} once, got {shards!s:.80}"
    hint = "pass an Exchange over the ranks that divide the dataset"
    if len(manifests) < num_replicas:  # With ids=, the missing samples would go unnoticed.
        raise SampleError(
            f"{problem}, so samples are missing",
            f"{hint}, and start all {num_replicas} of them. Under SLURM, --ntasks-per-node must"
            " equal devices=",
        )
    raise SampleError(problem, f"{hint}, or {PASS_IDS_HINT}")


def _find_structure(manifests: list[_SampleManifest]) -> tuple[Mapping[str, FieldSpec], Any]:
    """Return the specs that cover all outputs, and the skeleton for a rank that has no output."""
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
            f"rank {idle_ranks[0]} has no output, so it does not know the classes of the others",
            "return plain dicts and tuples, or use ids= and give that rank an output with no rows",
        )
    return specs, skeleton


def _gather_ids(local_ids: Vector, manifests: list[_SampleManifest], exchange: Exchange) -> Vector:
    """Concatenate the ids of all ranks."""
    if all(manifest.has_int64_ids for manifest in manifests):
        return _gather_tensor(torch.from_numpy(local_ids), exchange, dst=None).numpy()
    lines = _gather_json_lines(json.dumps(local_ids.tolist()).encode(), exchange, dst=None)
    ids = [key for line in lines for key in json.loads(line)]
    examples = {type(key): key for key in ids}
    if len(examples) > 1:
        problem = f"the ids mix integers and strings, such as {examples[int]} and {examples[str]!r}"
        raise SampleError(problem, "convert all of them with str()")
    return np.array(ids, dtype=object)


def _check_no_overlap(selection: RowSelection) -> None:
    is_shared = selection.first_ranks != selection.duplicate_ranks
    if is_shared.any():
        duplicate = is_shared.argmax()
        raise SampleError(
            f"ranks {selection.first_ranks[duplicate]} and {selection.duplicate_ranks[duplicate]}"
            f" both loaded index {selection.duplicate_ids[duplicate]} without a DistributedSampler,"
            " so it may or may not be the same sample",
            f"pass the Trainer's loader, such as trainer.val_dataloaders, or {PASS_IDS_HINT}",
        )


def _compare_duplicates(
    duplicates: Column, result: Column, selection: RowSelection, exchange: Exchange, dst: int | None
) -> list[int]:
    """Return the indices of the duplicates that this rank compared and found to differ."""
    comparing_ranks = selection.duplicate_ranks
    if dst is not None:
        comparing_ranks = np.full_like(comparing_ranks, dst)
        duplicates = _gather(duplicates, exchange, dst)
    indices = np.flatnonzero(comparing_ranks == exchange.rank)
    matches = match_rows(duplicates, _take(result, selection.positions[indices]))
    return list(indices[np.logical_not(matches)])


def _report_differences(
    differences: dict[int, str], selection: RowSelection, exchange: Exchange
) -> None:
    """Raise or warn on all ranks if a duplicate differs. ``differences`` maps indices to paths."""
    count = exchange.all_reduce(len(differences))
    if count == 0:
        return

    duplicate, path = min(exchange.all_gather(sorted(differences.items())[:1]))
    key = selection.duplicate_ids.item(duplicate)
    example = f"{key!r} in output{path} on rank {selection.duplicate_ranks[duplicate]}"
    error = rank_error(
        exchange,
        NAME,
        f"rows with the same id differ, as for {example}, so keeping the first row of each"
        f" id loses {count} of them",
        "pass ids= that no other row has on any rank, such as f'{video}/{clip}' or"
        " f'{shard}/{key}', and clear the outputs before each pass. If samples do repeat, and"
        ' differ only by chance or rounding, pass keep="first"',
    )
    # Padded rows differ under a random model, or in a batch of another width. Accelerate pads up to
    # a batch for each rank, which is usually a small share of all rows.
    duplicates_per_id = len(selection.duplicate_ids) / len(selection.order)
    if count >= exchange.size and duplicates_per_id >= 0.5:  # A third of the rows are duplicates.
        raise error
    warnings.warn(str(error), stacklevel=1)


def _take(column: Column, rows: Vector) -> Column:
    if isinstance(column, list):
        return [column[row] for row in rows.tolist()]
    index = torch.from_numpy(rows)
    if column.is_cpu and column.dim() > 1:  # index_select refuses vectors of uint16 and the like.
        return column.index_select(0, index)  # This copies whole rows, which is much faster.
    return column[index]


def _gather(rows: Column, exchange: Exchange, dst: int | None) -> Column:
    """Concatenate the rows of all ranks. With ``dst``, the other ranks get no rows."""
    if isinstance(rows, list):
        return _gather_list(rows, exchange, dst)
    return _gather_tensor(rows, exchange, dst)


def _gather_tensor(rows: Tensor, exchange: Exchange, dst: int | None) -> Tensor:
    if dst is None and not rows.is_cpu:
        return exchange.all_gather(rows)  # NCCL's own all-gather doesn't connect every pair.
    return relay_gather(exchange, NAME, rows, dst)


def _gather_json_lines(line: bytes, exchange: Exchange, dst: int | None) -> list[bytes]:
    """Return the JSON of each rank, which has no line break. In a tensor, it may have any size."""
    payload = torch.frombuffer(bytearray(line + b"\n"), dtype=torch.uint8)
    return _gather_tensor(payload, exchange, dst).numpy().tobytes().splitlines()


def _gather_list(local_rows: list[Any], exchange: Exchange, dst: int | None) -> list[Any]:
    """Concatenate the values or records of all ranks."""
    packed = pack(local_rows)
    flat = flatten_checked(exchange, NAME, packed)
    lines = _gather_json_lines(encode_tree(packed, flat), exchange, dst)
    trees = [decode_tree(exchange, NAME, line, placeholder=flat.spec) for line in lines]
    tensors = _gather_packed(flat.tensors, trees, exchange, dst)
    rows = []
    for tree in trees:
        rows += unpack(*unflatten(tree.spec, tensors, tree.values))
    return rows


def _gather_packed(
    tensors: list[Tensor], trees: list[IncomingTree], exchange: Exchange, dst: int | None
) -> Iterator[Tensor]:
    """Return the tensors of all ``trees`` in turn, with one gather for each device and dtype."""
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
    # A rank that receives no trees must also join the gathers for the dtypes of the other ranks.
    for kind in sorted(set(exchange.all_gather(list(local_tensors)))):
        is_cpu, dtype_name = kind
        dtype = getattr(torch, dtype_name.removeprefix("torch."))
        empty = torch.empty(0, dtype=dtype, device="cpu" if is_cpu else exchange.device)
        buffer = _gather_tensor(cat([empty, *local_tensors[kind]]), exchange, dst)
        pieces[kind] = iter(buffer.split_with_sizes(lengths[kind]))
    # Without the copy, saving one record would save the whole buffer.
    return (next(pieces[kind]).view(shape).clone() for kind, shape in incoming)
