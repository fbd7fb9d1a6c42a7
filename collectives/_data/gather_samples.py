"""Gathers the outputs of validation, test or prediction, with one row per sample.

Each rank first works alone. It splits its outputs into *columns* (``columns.py``), and finds the id
of each row, which the caller gives or which is its dataset index (``indices.py``). The ranks then
share a *manifest*, which includes any error so far, so that all ranks raise together. Only then do
ids and columns travel.

With 5 samples on 2 ranks, the ids are ``[0, 2, 4]`` and ``[1, 3, 0]``. Rank 1 does not send its
last row, whose id has occurred before. The rows arrive as 0, 2, 4, 1, 3, and are then sorted
(``ids.py``). Finally, rank 1 compares its last row with row 0 of the result (``repeats.py``). With
``dst``, only that rank has the result, so rank 1 sends the row there to be compared.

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
from .columns import NAME, Column, Columns, Form, SampleError, merge_forms, rebuild
from .deduplicate import ID_PER_ROW, Selection, Vector, read_ids, select_rows
from .loader_indices import PASS_IDS, describe_dataset, find_indices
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
        error: The problem and the remedy, if this rank has failed.
        dataset: A description of the loader's dataset.
        split: The options of the ``DistributedSampler``, if there is one.
        part: The ``rank`` and ``num_replicas`` of that sampler.
        is_replicated: Whether ranks with the same ``part`` are known to load the same samples.
        forms: The form of each node of an output, by its path. Empty if this rank has no output.
        skeleton: The containers of an output, if they are plain data.
        num_rows: The number of rows.
        has_int64_ids: Whether the ids can travel as a tensor.
    """

    error: tuple[str, str] | None = None
    dataset: str = "ids="
    split: str = "no DistributedSampler"
    part: tuple[int, int] | None = None
    is_replicated: bool = False
    forms: Mapping[str, Form] = {}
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
        keep: With ``"first"`` on all ranks, the rows of a repeated id may differ, and are not
            compared. By default, the rows must be equal, and NaN equals NaN. A floating-point
            number ``x`` may be off by ``tolerance * (abs(x) + scale)``, where ``scale`` is the
            largest magnitude in its row, but at most 1. The tolerance is 1.6e-2 for bfloat16, 2e-3
            for float16, 1e-4 for float32 and 1e-12 for float64. Python floats count as float32 if
            that dtype holds them exactly.
        dst: The only rank that gets the result, counted as in :meth:`Exchange.gather`. By default,
            every rank gets it. The other ranks still receive the ids, and they raise errors or warn
            together with ``dst``. With more than 3 ranks, some of them also forward the rows of up
            to half of the ranks. Unless ``keep="first"``, ``dst`` also receives the repeated rows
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
    own = Columns(exchange, padding_value)
    own_ids = read_ids([])
    cause = None
    try:
        manifest, own_ids = _read(outputs, ids, loader, own, exchange)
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
        forms, skeleton = _find_structure(manifests)
        counts = [other.num_rows for other in manifests]
        selection = select_rows(_gather_ids(own_ids, manifests, exchange), counts, exchange.rank)
        # Only a DistributedSampler is known to repeat a sample under the same index.
        if loader is not None and manifest.part is None:
            _check_no_overlap(selection)
    except SampleError as error:
        raise rank_error(exchange, NAME, *error.args) from cause

    del own_ids  # For narrow rows, the ids are a large share of the memory.
    is_receiver = dst in (None, exchange.rank)
    compares = keep is None and len(selection.repeat_ids) > 0
    results = {}
    differences: dict[int, str] = {}
    # The widest column goes first, so that its copies do not add to the results of the others.
    for path, form in sorted(forms.items(), key=lambda item: -math.prod(item[1].row_shape)):
        if form.kind == "container":
            continue
        # Each step replaces the rows, which frees the copy before it.
        rows = own.join(path, form)
        repeats = _take(rows, np.flatnonzero(~selection.is_first))
        if len(repeats) > 0:
            rows = _take(rows, np.flatnonzero(selection.is_first))
        rows = _gather(rows, exchange, dst)
        if is_receiver:
            rows = _take(rows, selection.order)
        if compares:
            differing = _compare_repeats(repeats, rows, selection, exchange, dst)
            differences |= dict.fromkeys(differing, path)
        is_array = form.kind in ("numpy", "strings")
        results[path] = np.asarray(rows, dtype=form.dtype) if is_array else rows
    if compares:
        _report_differences(differences, selection, exchange)
    return rebuild(own.template if own.forms else skeleton, results) if is_receiver else None


# ---- what each rank does alone -------------------------------------------------------------------


def _read(
    outputs: Sequence[Any], ids: object, loader: Any, own: Columns, exchange: Exchange
) -> tuple[_SampleManifest, Vector]:
    """Append the outputs to ``own``, and return this rank's manifest and the id of each row."""
    if not isinstance(outputs, (list, tuple)):
        problem = f"expected a list of outputs, got {type(outputs).__name__}"
        raise SampleError(problem, "append one output per batch, or pass a single one as [output]")
    if (ids is None) == (loader is None):
        raise SampleError("expected either ids= or loader=", "pass exactly one of them")
    if loader is None:
        manifest = _SampleManifest()
        own_ids = _read_with_ids(outputs, ids, own)
    else:
        manifest, own_ids = _read_with_loader(outputs, loader, own, exchange)
    manifest = manifest._replace(
        forms=own.forms,
        skeleton=own.skeleton(),
        num_rows=len(own_ids),
        has_int64_ids=own_ids.dtype == np.int64,
    )
    return manifest, own_ids


def _read_with_ids(outputs: Sequence[Any], ids: object, own: Columns) -> Vector:
    own_ids = read_ids(ids)
    count = 0
    for number, output in enumerate(outputs):
        if output is not None:
            count += own.append(output, f"outputs[{number}]", is_batch=True)
    if len(own_ids) != count:
        raise SampleError(
            f"there are {len(own_ids)} ids for {count} rows",
            f"{ID_PER_ROW}, and join the parts of an id into one string. Each output counts as a"
            " batch; if it is a dict for one sample, pass them all as [outputs]",
        )
    return own_ids


def _read_with_loader(
    outputs: Sequence[Any], loader: Any, own: Columns, exchange: Exchange
) -> tuple[_SampleManifest, Vector]:
    steps, distributed = find_indices(outputs, loader, exchange._adapter)
    indices: list[int] = []
    for number, (output, step) in enumerate(zip(outputs, steps, strict=False)):
        if output is None:
            continue
        # With batch_size=None, a step is a single index.
        count = own.append(output, f"outputs[{number}]", is_batch=isinstance(step, list))
        batch = step if isinstance(step, list) else [step]
        if count != len(batch):
            problem = f"outputs[{number}] has {count} rows, but its batch has {len(batch)} samples"
            raise SampleError(problem, f"return one row per sample, or {PASS_IDS}")
        indices += batch

    manifest = _SampleManifest(dataset=describe_dataset(loader.dataset))
    if distributed is not None:
        options = f"num_replicas={distributed.num_replicas}"
        if distributed.shuffle:
            options += f", seed={distributed.seed}, epoch={distributed.epoch}"
        manifest = manifest._replace(
            split=f"DistributedSampler({options})",
            part=(distributed.rank, distributed.num_replicas),
            is_replicated=isinstance(distributed, ReplicatedSampler),
        )
    return manifest, read_ids(indices)


# ---- what all ranks do together ------------------------------------------------------------------


def _encode_manifest(manifest: _SampleManifest) -> bytes:
    """Encode a manifest as plain lists and tuples, because no class can travel."""
    fields = manifest._asdict()
    fields["forms"] = {path: tuple(form) for path, form in manifest.forms.items()}
    return encode_values([list(fields.values())])


def _decode_manifest(message: bytes, exchange: Exchange) -> _SampleManifest:
    (fields,) = decode_values(exchange, NAME, message, count=1)
    manifest = _SampleManifest(*cast("list[Any]", fields))
    forms = {path: Form(*form) for path, form in manifest.forms.items()}
    return manifest._replace(forms=forms)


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
                f"on all ranks, {PASS_IDS}",
            )
        if other.split != first.split:
            raise SampleError(
                f"the samplers differ: rank 0 has {first.split}, but rank {rank} has {other.split}",
                "use the same seed and epoch on all ranks, or shuffle=False",
            )
    if first.part is None:
        return

    # No part of a DistributedSampler may be missing, or be repeated by accident.
    _, num_replicas = first.part
    parts = [manifest.part[0] for manifest in manifests if manifest.part is not None]
    if all(manifest.is_replicated for manifest in manifests):
        parts = list(set(parts))
    if sorted(parts) == list(range(num_replicas)):
        return
    problem = f"expected each rank of {first.split} once, got {parts!s:.80}"
    hint = "pass an Exchange over the ranks that divide the dataset"
    if len(manifests) < num_replicas:  # With ids=, the missing samples would go unnoticed.
        raise SampleError(
            f"{problem}, so samples are missing",
            f"{hint}, and start all {num_replicas} of them. Under SLURM, --ntasks-per-node must"
            " equal devices=",
        )
    raise SampleError(problem, f"{hint}, or {PASS_IDS}")


def _find_structure(manifests: list[_SampleManifest]) -> tuple[Mapping[str, Form], Any]:
    """Return the forms that hold all outputs, and the skeleton for a rank that has no output."""
    forms: Mapping[str, Form] = {}
    skeleton = None
    idle_ranks = []
    for rank, manifest in enumerate(manifests):
        if manifest.forms:
            forms = merge_forms(manifest.forms, forms, f"on rank {rank}, output", "on lower ranks")
            skeleton = manifest.skeleton
        else:
            idle_ranks.append(rank)
    if forms and idle_ranks and skeleton is None:
        raise SampleError(
            f"rank {idle_ranks[0]} has no output, so it does not know the classes of the others",
            "return plain dicts and tuples, or use ids= and give that rank an output with no rows",
        )
    return forms, skeleton


def _gather_ids(own: Vector, manifests: list[_SampleManifest], exchange: Exchange) -> Vector:
    """Concatenate the ids of all ranks."""
    if all(manifest.has_int64_ids for manifest in manifests):
        return _gather_tensor(torch.from_numpy(own), exchange, dst=None).numpy()
    lines = _gather_json_lines(json.dumps(own.tolist()).encode(), exchange, dst=None)
    ids = [key for line in lines for key in json.loads(line)]
    examples = {type(key): key for key in ids}
    if len(examples) > 1:
        problem = f"the ids mix integers and strings, such as {examples[int]} and {examples[str]!r}"
        raise SampleError(problem, "convert all of them with str()")
    return np.array(ids, dtype=object)


def _check_no_overlap(selection: Selection) -> None:
    is_shared = selection.first_ranks != selection.repeat_ranks
    if is_shared.any():
        repeat = is_shared.argmax()
        raise SampleError(
            f"ranks {selection.first_ranks[repeat]} and {selection.repeat_ranks[repeat]} both"
            f" loaded index {selection.repeat_ids[repeat]} without a DistributedSampler, so it may"
            " or may not be the same sample",
            f"pass the Trainer's loader, such as trainer.val_dataloaders, or {PASS_IDS}",
        )


def _compare_repeats(
    repeats: Column, result: Column, selection: Selection, exchange: Exchange, dst: int | None
) -> list[int]:
    """Return the indices of the repeats that this rank finds to differ from the result."""
    checkers = selection.repeat_ranks
    if dst is not None:
        checkers = np.full_like(checkers, dst)
        repeats = _gather(repeats, exchange, dst)
    indices = np.flatnonzero(checkers == exchange.rank)
    matches = match_rows(repeats, _take(result, selection.positions[indices]))
    return list(indices[np.logical_not(matches)])


def _report_differences(own: dict[int, str], selection: Selection, exchange: Exchange) -> None:
    """Raise or warn on all ranks if a repeat differs. ``own`` has the path of each index."""
    count = exchange.all_reduce(len(own))
    if count == 0:
        return

    repeat, path = min(exchange.all_gather(sorted(own.items())[:1]))
    key = selection.repeat_ids.item(repeat)
    example = f"{key!r} in output{path} on rank {selection.repeat_ranks[repeat]}"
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
    repeats_per_id = len(selection.repeat_ids) / len(selection.order)
    if count >= exchange.size and repeats_per_id >= 0.5:  # A third of the rows repeat.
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


def _gather_json_lines(own: bytes, exchange: Exchange, dst: int | None) -> list[bytes]:
    """Return the JSON of each rank, which has no line break. In a tensor, it may have any size."""
    own_bytes = torch.frombuffer(bytearray(own + b"\n"), dtype=torch.uint8)
    return _gather_tensor(own_bytes, exchange, dst).numpy().tobytes().splitlines()


def _gather_list(own_rows: list[Any], exchange: Exchange, dst: int | None) -> list[Any]:
    """Concatenate the values or records of all ranks."""
    packed = pack(own_rows)
    own = flatten_checked(exchange, NAME, packed)
    lines = _gather_json_lines(encode_tree(packed, own), exchange, dst)
    trees = [decode_tree(exchange, NAME, line, placeholder=own.spec) for line in lines]
    tensors = _gather_packed(own.tensors, trees, exchange, dst)
    rows = []
    for tree in trees:
        rows += unpack(*unflatten(tree.spec, tensors, tree.values))
    return rows


def _gather_packed(
    own: list[Tensor], trees: list[IncomingTree], exchange: Exchange, dst: int | None
) -> Iterator[Tensor]:
    """Return the tensors of all ``trees`` in turn, with one gather for each device and dtype."""
    own_parts = defaultdict(list)
    for x in own:
        own_parts[x.is_cpu, str(x.dtype)].append(x.flatten())
    incoming = []
    lengths = defaultdict(list)
    for tree in trees:
        for device, spec in zip(tree.devices, tree.tensors, strict=True):
            kind = (device.type == "cpu", str(spec.dtype))
            incoming.append((kind, spec.shape))
            lengths[kind].append(math.prod(spec.shape))

    pieces = {}
    # A rank that receives no trees must also join the gathers for the dtypes of the other ranks.
    for kind in sorted(set(exchange.all_gather(list(own_parts)))):
        is_cpu, dtype_name = kind
        dtype = getattr(torch, dtype_name.removeprefix("torch."))
        empty = torch.empty(0, dtype=dtype, device="cpu" if is_cpu else exchange.device)
        buffer = _gather_tensor(cat([empty, *own_parts[kind]]), exchange, dst)
        pieces[kind] = iter(buffer.split_with_sizes(lengths[kind]))
    # Without the copy, saving one record would save the whole buffer.
    return (next(pieces[kind]).view(shape).clone() for kind, shape in incoming)
