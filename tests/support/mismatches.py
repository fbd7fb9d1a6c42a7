"""A table of what happens when one rank passes a different argument, for every operation.

Each row has a valid call, and lists other values for each of its parameters. For example::

    "all_reduce": Row({"tree": tensor()}, {"op": [Error("max", "options differ")], ...})

says that if one rank passes ``op="max"``, we get an error that contains "options differ". A value
can also be :class:`Harmless`, or fall under a documented :class:`Limit`.

We call the rank that passes the other value the *odd rank*. Each case makes the call twice, with a
different odd rank each time. A rank that wrongly skips a call does no visible harm until its next
call is matched with its peer's previous one.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, islice, product
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.functional import cross_entropy, logsigmoid, scaled_dot_product_attention
from torch.testing import assert_close
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Pending, Ring, Schedule, compat, functional, nn
from collectives.errors import CollectivesError
from collectives.testing import simulate
from collectives.topology import Cartesian

Arguments = dict[str, Any]

# Operations run along the last axis.
TOPOLOGIES: dict[str, Cartesian] = {
    "pair": Ring(2),
    "ring": Ring(3),
    "line": Ring(3, periodic=False),
    "mesh": Mesh((2, 3), axes=("y", "x"), periodic=(False, True)),
}
ALL = tuple(TOPOLOGIES)
RINGS = ("pair", "ring", "line")

# The mismatches that we can't detect. docs/rare_cases.md lists the same ones.
PEERS = "Calls with different peers"
VALUES = "Arguments that only affect the local computation"
BACKWARD_ONLY = "Calls that only communicate in backward"


# ---- building one rank's arguments ---------------------------------------------------------------


@dataclass
class Inputs:
    """Creates one rank's arguments for one call, and keeps the tensors that require grad."""

    topology: Cartesian
    rank: int
    call: int
    adapter: Any = None
    device: str | torch.device = "cpu"
    leaves: dict[int, Tensor] = field(default_factory=dict)

    @property
    def size(self) -> int:
        """The number of ranks along the axis."""
        return self.topology.shape[-1]

    @property
    def axis(self) -> str:
        return self.topology.axes[-1]

    @property
    def periodic(self) -> bool:
        return self.topology.periodic_axes[-1]

    def tensor(self, *shape: int, leaf: int = 0) -> Tensor:
        """Return values that differ for every rank, call and leaf."""
        generator = torch.Generator().manual_seed(100 * self.call + 10 * leaf + self.rank)
        x = torch.randn(shape or (6, 6), dtype=torch.float64, generator=generator)
        self.leaves[leaf] = x.to(self.device).requires_grad_()
        return self.leaves[leaf]

    def integers(self, *shape: int) -> Tensor:
        return torch.zeros(shape, dtype=torch.int64, device=self.device)

    def build(self, arguments: Arguments) -> Arguments:
        """Replace each function in ``arguments`` with its value on this rank."""
        return {name: x(self) if callable(x) else x for name, x in arguments.items()}


Value = Callable[[Inputs], Any]


def tensor(*shape: int, leaf: int = 0, then: Callable[[Tensor], Any] = lambda x: x) -> Value:
    return lambda inputs: then(inputs.tensor(*shape, leaf=leaf))


def in_dict(*shape: int, leaf: int = 0, then: Callable[[Tensor], Any] = lambda x: x) -> Value:
    return tensor(*shape, leaf=leaf, then=lambda x: {"a": then(x)})


def sizes(first: int) -> Value:
    """Split 6 rows so that the first rank gets ``first`` of them, and the last gets the rest."""
    return lambda inputs: [first, *[0] * (inputs.size - 2), 6 - first]


def all_rows(inputs: Inputs) -> list[int]:
    return [6] * inputs.size


def equal_sizes(inputs: Inputs) -> list[int]:
    return [6 // inputs.size] * inputs.size


def only_local(build: Value) -> Value:
    """Zero the sizes for the other ranks. This rank can't tell that they're wrong."""

    def zeroed(inputs: Inputs) -> list[int]:
        position = inputs.topology.coords(inputs.rank)[-1]
        return [size * (index == position) for index, size in enumerate(build(inputs))]

    return zeroed


def rotation(offset: int) -> Value:
    return lambda inputs: [(i, (i + offset) % inputs.size) for i in range(inputs.size)]


def neighbor(offset: int) -> Value:
    return lambda inputs: (inputs.rank + offset) % inputs.size


def exchange_named(name: str) -> Value:
    return lambda inputs: inputs.adapter and Exchange(inputs.topology, inputs.adapter, name=name)


# ---- the three kinds of outcome ------------------------------------------------------------------


class View(NamedTuple):
    """All ranks' arguments, as a single-process reference sees them from one rank."""

    everyone: Sequence[Arguments]
    topology: Cartesian
    rank: int

    def mine(self, name: str) -> Any:
        return self.everyone[self.rank].get(name)

    def along(self, name: str) -> list[Any]:
        """Return the argument from each rank along the axis."""
        ranks = self.topology.along(self.rank, self.topology.axes[-1])
        return [self.everyone[rank].get(name) for rank in ranks]

    @property
    def position(self) -> int:
        return self.topology.coords(self.rank)[-1]

    def sent_by(self, offset: int, name: str, *, like: str = "", axis: int = -1) -> Any:
        """Return a neighbor's argument, or this rank's fill if there is no such neighbor."""
        _, peer = self.topology._neighbors(self.rank, axis % len(self.topology.shape), offset)
        if peer is not None:
            return self.everyone[peer][name]
        fill = partial(torch.full_like, fill_value=self.mine("fill") or 0)
        return tree_map_only(Tensor, fill, self.mine(like or name))


Reference = Callable[[View], Any]


class Error(NamedTuple):
    """A value that must raise an error whose message matches ``pattern``."""

    value: Any
    pattern: str
    on: Sequence[str] = ALL
    needs_backward: bool = False


class Harmless(NamedTuple):
    """A value that may differ across ranks.

    The results and gradients must match ``reference``. Without one, they must be the same as if
    every rank had passed the usual value.
    """

    value: Any
    reference: Reference | None = None
    on: Sequence[str] = ALL


class Limit(NamedTuple):
    """A value that's a mistake, but may go unnoticed because of a documented limit."""

    value: Any
    limit: str
    on: Sequence[str] = ALL


Odd = Error | Harmless | Limit


class Row(NamedTuple):
    """A valid call, and the other values that one rank passes.

    Args:
        usual: The arguments that every rank passes, except for ``axis`` and ``periodic``, which
            follow from the topology. A function stands for its result.
        odd: The other values for each parameter, in addition to the ones in ``COMMON``.
    """

    usual: Arguments
    odd: dict[str, Sequence[Odd]]
    on: Sequence[str] = ALL


# ---- single-process references -------------------------------------------------------------------


def concatenated(trees: Sequence[Any]) -> Any:
    return tree_map(lambda *xs: torch.cat(xs), *trees)


def gathered(name: str) -> Reference:
    return lambda view: concatenated(view.along(name))


def gathered_on_first(name: str, elsewhere: Callable[[Any], Any]) -> Reference:
    def reference(view: View) -> Any:
        return elsewhere(view.mine(name)) if view.position else concatenated(view.along(name))

    return reference


def chunk_of(view: View, tree: Any, lengths: list[int] | None) -> Any:
    def chunk(x: Tensor) -> Tensor:
        chunks = x.split(lengths) if lengths else x.tensor_split(view.topology.shape[-1])
        return chunks[view.position]

    return tree_map_only(Tensor, chunk, tree)


def scattered(name: str) -> Reference:
    return lambda view: chunk_of(view, view.along(name)[0], view.along("sizes")[0])


def transposed(name: str) -> Reference:
    def reference(view: View) -> Any:
        sources = zip(view.along(name), view.along("sizes"), strict=True)
        return concatenated([chunk_of(view, tree, lengths) for tree, lengths in sources])

    return reference


def shifted(name: str) -> Reference:
    return lambda view: view.sent_by(-1, name)


def from_both_sides(view: View) -> Any:
    return [view.sent_by(-1, "to_right"), view.sent_by(1, "to_left")]


def rotated(name: str) -> Reference:
    return lambda view: view.along(name)[view.position - 1]


def passed_around(view: View) -> Any:
    trees = view.along("tree")
    blocks = [trees[view.position - hop] for hop in range(len(trees))]
    return blocks[: view.mine("num_blocks")]


def from_neighbors(view: View) -> list[Any]:
    axes = range(len(view.topology.shape))
    return [view.sent_by(offset, "tree", axis=axis) for axis in axes for offset in (-1, 1)]


def mixed(view: View) -> Any:
    trees = [view.mine("tree"), *from_neighbors(view)]
    terms = zip(view.mine("weights"), trees, strict=True)
    return {"a": sum(weight * tree["a"] for weight, tree in terms)}


def with_halo(view: View) -> Tensor:
    return torch.cat([view.sent_by(-1, "x")[-1:], view.mine("x"), view.sent_by(1, "x")[:1]])


def without_halo(view: View) -> Tensor:
    inner = view.mine("y")[1:-1]
    first = inner[:1] + view.sent_by(-1, "y")[-1:]
    last = inner[-1:] + view.sent_by(1, "y")[:1]
    return torch.cat([first, inner[1:-1], last])


def masked_mean(view: View) -> Tensor:
    ranks = zip(view.along("x"), view.along("mask"), strict=True)
    return torch.cat([x if mask is None else x[mask] for x, mask in ranks]).mean(0)


def attended(view: View) -> Tensor:
    keys = torch.cat(view.along("key"), dim=2)
    values = torch.cat(view.along("value"), dim=2)
    return scaled_dot_product_attention(view.mine("query"), keys, values)


def contrastive(view: View, *, is_sigmoid: bool) -> Tensor:
    """Return this rank's share of ``SigLipLoss`` or ``ClipLoss(symmetric=False)``."""
    images = view.along("image_features")
    negatives = [x for x in view.along("hard_negatives") if x is not None]
    texts = torch.cat(view.along("text_features") + negatives)
    logits = view.mine("logit_scale") * images[view.position] @ texts.T
    positives = sum(map(len, images[: view.position])) + torch.arange(len(logits))
    total = cross_entropy(logits, positives, reduction="sum")
    if is_sigmoid:
        signs = 2 * torch.eye(len(texts))[positives] - 1
        total = -logsigmoid(signs * logits).sum()
    return total * len(images) / sum(map(len, images))


# ---- the table -----------------------------------------------------------------------------------

OPTIONS = "options differ"
STRUCTURE = "pytrees differ in structure"
SHAPES = "shapes differ"
DTYPES = "dtypes differ"
TOPOLOGY = "topologies differ|topology mismatch"

EMPTY_TREES: list[Any] = [{}, {"a": None}, {"a": {}}]


def other_tensors(build: Callable[..., Value], uneven: Reference | None = None) -> list[Odd]:
    """Vary a (6, 6) tensor. If the number of rows may differ, ``uneven`` is the reference."""
    rows = [build(12, 6), build(0, 6)]
    return [
        *(Harmless(x, uneven) if uneven else Error(x, SHAPES) for x in rows),
        Error(build(6, 12), SHAPES),
        Error(build(then=Tensor.float), DTYPES),
        Harmless(build(then=Tensor.detach)),
        Harmless(build(then=lambda x: x.T.contiguous().T)),
    ]


def other_trees(uneven: Reference | None = None, *, leaf: int = 0) -> list[Odd]:
    """Vary the pytree ``{"a": x}``."""
    return [
        *other_tensors(partial(in_dict, leaf=leaf), uneven),
        *(Error(tree, STRUCTURE) for tree in EMPTY_TREES),
        Error(tensor(leaf=leaf, then=lambda x: {"b": x}), STRUCTURE),
        Error(tensor(leaf=leaf, then=lambda x: {"a": x, "b": x}), STRUCTURE),
        Error(tensor(leaf=leaf), STRUCTURE),
    ]


def neighbor_trees(leaf: int = 0) -> list[Odd]:
    return [
        *other_trees(leaf=leaf),
        Error(None, STRUCTURE),
        Error([], "Python value where"),
        Error({"a": 0.0}, "Python value where"),
    ]


def discovered_trees(reference: Reference, leaf: int = 0) -> list[Odd]:
    values = [in_dict(12, 3, leaf=leaf), in_dict(0, 6, leaf=leaf), tensor(leaf=leaf), None]
    return [Harmless(value, reference) for value in values + EMPTY_TREES]


def discovered_tensors(reference: Reference, leaf: int = 0) -> list[Odd]:
    values = [tensor(12, 3, leaf=leaf), tensor(0, 6, leaf=leaf)]
    return [Harmless(value, reference) for value in values]


# These apply to every row with such a parameter, unless the row lists its own values.
COMMON: dict[str, Sequence[Odd]] = {
    "axis": [Limit("y", PEERS, on=["mesh"])],
    "group": [Limit(lambda _: dist.new_group(), PEERS, on=[])],  # A simulation has no groups.
    "exchange": [Error(exchange_named("other"), "names differ")],
    "async_op": [Error(True, OPTIONS)],
    "dim": [Error(1, OPTIONS), Harmless(-2)],
    "op": [Error("mean", OPTIONS), Error("max", OPTIONS), Harmless(lambda _: dist.ReduceOp.SUM)],
    "same_loss": [Error(True, OPTIONS)],
    "src": [Error(1, OPTIONS)],
    "dst": [Error(1, OPTIONS)],
    "periodic": [Error(lambda inputs: not inputs.periodic, TOPOLOGY)],
    "offset": [Error(-1, OPTIONS), Error(0, "number of earlier shift exchanges differs")],
    "pairs": [Error(rotation(-1), OPTIONS, on=["ring", "line", "mesh"]), Limit([], PEERS)],
    "width": [Error(2, OPTIONS), Error(0, OPTIONS), Error((0, 1), OPTIONS), Harmless((1, 1))],
    "mode": [Error("replicate", f"mode|{TOPOLOGY}")],
    "step": [Harmless(1)],
}


def group_root(name: str) -> dict[str, Sequence[Odd]]:
    """Vary ``group_src=`` or ``group_dst=``, which replaces the argument called ``name``."""
    same, other = ({name: None, f"group_{name}": root} for root in (0, 1))
    return {f"{name}, group_{name}": [Error(other, OPTIONS), Harmless(same)]}


DISCOVER = [Error("discover", "shapes= differs")]
SAME = [Error("same", "shapes= differs")]
UNUSED_FILL = Error(7, "is never used", on=["ring"])
P2P: dict[str, Sequence[Odd]] = {"shapes": DISCOVER, "async_op": [Harmless(True)]}


def templates(build: Callable[[Any], Any] = lambda tree: tree) -> list[Odd]:
    """Vary ``like=``. ``build`` turns one pytree into the argument."""

    def like(tree: Any) -> Value:
        return lambda inputs: build(inputs.build({"tree": tree})["tree"])

    return [
        Harmless(like(in_dict(leaf=9, then=Tensor.detach))),
        Error(like(in_dict(3, 6, leaf=9)), SHAPES, on=["pair", "ring", "mesh"]),
        Error(like({}), STRUCTURE, on=["pair", "ring", "mesh"]),
    ]


def per_edge(tree: Any) -> Value:
    return lambda inputs: [inputs.build({"tree": tree})["tree"]] * 2 * len(inputs.topology.shape)


def on_every_edge(values: Sequence[Odd]) -> list[Odd]:
    return [odd._replace(value=per_edge(odd.value)) for odd in values]


def weights(own: float) -> Value:
    return lambda inputs: [own] + [0.25] * 2 * len(inputs.topology.shape)


def halo_mode(inputs: Inputs) -> str:
    return "circular" if inputs.periodic else "zeros"


def tiles(reference: Reference) -> list[Odd]:
    return [Harmless(tensor(12, 6), reference), *other_tensors(tensor)[2:]]


def halo_dims(dim: int) -> Value:
    return lambda inputs: {dim: inputs.axis}


def parameters(*shape: int, then: Callable[[Tensor], Any] = lambda x: [x]) -> Value:
    return tensor(*shape, then=lambda x: then(x.detach()))


def token_shard(leaf: int, length: int = 4, then: Callable[[Tensor], Any] = lambda x: x) -> Value:
    return tensor(1, 2, length, 4, leaf=leaf, then=then)


def attention_shard(length: int) -> Arguments:
    names = ("query", "key", "value")
    return {name: token_shard(leaf, length) for leaf, name in enumerate(names)}


def features(*shape: int, then: Callable[[Tensor], Any] = lambda x: x) -> Arguments:
    images = tensor(*shape, then=then)
    return {"image_features": images, "text_features": tensor(*shape, leaf=1, then=then)}


def loss_row(options: Arguments, odd: dict[str, Sequence[Odd]], *, is_sigmoid: bool) -> Row:
    reference = partial(contrastive, is_sigmoid=is_sigmoid)
    both_labels: Arguments = {
        "labels": lambda inputs: inputs.integers(6),
        "negative_labels": lambda inputs: inputs.integers(0),
    }
    return Row(
        {"exchange": exchange_named(""), **features(6, 6), "logit_scale": 2.0, **options},
        {
            "image_features, text_features": [
                Harmless(features(12, 6), reference),
                Harmless(features(0, 6), reference),
                Error(features(6, 12), "dim=12"),
                Error(features(6, 6, then=Tensor.float), DTYPES),
                Harmless(features(6, 6, then=Tensor.detach)),
            ],
            "logit_scale": [Limit(3.0, VALUES)],
            "logit_bias": [Limit(1.0, VALUES)],
            "output_dict": [Harmless(True)],
            "hard_negatives": [Harmless(tensor(n, 6, leaf=2), reference) for n in (0, 2)],
            "labels": [Error(lambda inputs: inputs.integers(6), "labels")],
            "labels, negative_labels": [Error(both_labels, "passed labels")],
            **odd,
        },
    )


TREE = {"tree": in_dict()}
X = {"x": tensor()}
SIDES = {"to_left": in_dict(), "to_right": in_dict(leaf=1)}
DISCOVERING = {"shapes": "discover"}
NOT_DISCOVERING = {"shapes": "same"}
EMPTY_SEQUENCES: list[Odd] = [Error([], STRUCTURE), Error((), STRUCTURE)]
NUMBER = Error({"a": 0.0}, "Python value where")
SKIPS_DISCOVERY = "shapes= differs"
GATHER_SIZES = [Error(all_rows, SKIPS_DISCOVERY)]
OTHER_SIZES = [Error(sizes(1), "sizes differ"), Error(sizes(0), "sizes differ")]
OTHER_PARAMETERS: list[Odd] = [
    Error(parameters(12, 6), "parameters or steps differ"),
    Error(parameters(then=lambda x: [x.float()]), "parameters or steps differ"),
    Error(parameters(then=lambda x: [x, x.clone()]), "parameters or steps differ"),
    Error(lambda _: [], "parameters|no tensors"),
    Error(lambda _: iter([]), "parameters|no tensors"),
    Harmless(parameters(then=lambda x: iter([x]))),
]


def until_backward(value: Any, pattern: str) -> list[Odd]:
    """Classify a value that isn't compared until the backward pass."""
    return [Limit(value, BACKWARD_ONLY), Error(value, pattern, needs_backward=True)]


REPLICATED = [
    Limit(tensor(then=Tensor.detach), BACKWARD_ONLY),  # It looks like an extra call for logging.
    *until_backward(tensor(12, 6), SHAPES),
    *until_backward(tensor(then=Tensor.float), DTYPES),
]

# A name after a comma is a variant of a row. It only runs the values that it lists.
TABLE: dict[str, Row] = {
    "shift": Row(TREE, {
        "tree": neighbor_trees(), "like": templates(), **P2P,
        "fill": [Harmless(7, shifted("tree"), on=["line"]), UNUSED_FILL],
    }),
    "shift, discovering": Row(TREE | DISCOVERING, {"tree": discovered_trees(shifted("tree"))}),
    "exchange": Row(SIDES, {
        "to_left": neighbor_trees(), "to_right": neighbor_trees(leaf=1), **P2P,
        "to_left, to_right": [Error({"to_left": None, "to_right": None}, STRUCTURE)],
        "like": templates(lambda tree: (tree, tree)),
        "fill": [Harmless(7, from_both_sides, on=["line"]), UNUSED_FILL],
    }),
    "exchange, one direction": Row(SIDES | {"to_left": None}, {
        "to_left": [Error(in_dict(), STRUCTURE)], "to_right": neighbor_trees(leaf=1),
    }),
    "exchange, discovering": Row(SIDES | DISCOVERING, {
        "to_left": discovered_trees(from_both_sides),
    }),
    "permute": Row(TREE | {"pairs": rotation(1)}, {
        "tree": neighbor_trees(), "like": templates(), "fill": [Harmless(7)], **P2P,
    }),
    "permute, discovering": Row(TREE | {"pairs": rotation(1)} | DISCOVERING, {
        "tree": discovered_trees(rotated("tree")),
    }),
    "ring_pass": Row(TREE, {
        "tree": neighbor_trees(), "shapes": DISCOVER,
        "num_blocks": [Harmless(0, passed_around), Harmless(1, passed_around)],
    }),
    "ring_pass, discovering": Row(TREE | DISCOVERING, {"tree": discovered_trees(passed_around)}),
    "halo_exchange": Row(X | {"dims": halo_dims(0), "mode": halo_mode}, {
        "x": tiles(with_halo),
        "dims": [Error(halo_dims(1), OPTIONS), Harmless(halo_dims(-2)), Limit({}, PEERS)],
        "out": [Error(tensor(8, 6, leaf=9, then=Tensor.detach), "out")],
    }),
    "halo_exchange, no gradient": Row(
        {"x": tensor(then=Tensor.detach), "dims": halo_dims(0), "mode": halo_mode},
        {"out": [Harmless(tensor(8, 6, leaf=9, then=Tensor.detach))]},
    ),
    "halo_exchange, two axes": Row(
        X | {"dims": {0: "y", 1: "x"}},
        {"width": [Error({0: 0, 1: 1}, OPTIONS), Error({0: 1, 1: 0}, OPTIONS), Error(0, OPTIONS)]},
        on=["mesh"],
    ),
    "halo_reduce": Row({"y": tensor(), "dims": halo_dims(0), "mode": halo_mode}, {
        "y": tiles(without_halo),
        "dims": [Error(halo_dims(1), OPTIONS), Harmless(halo_dims(-2)), Limit({}, PEERS)],
    }),
    "neighbor_all_gather": Row(TREE, {
        "tree": neighbor_trees(), "shapes": DISCOVER,
        "like": on_every_edge(templates()),
    }),
    "neighbor_all_gather, discovering": Row(TREE | DISCOVERING, {
        "tree": discovered_trees(from_neighbors),
    }),
    "neighbor_all_gather, schedule": Row(TREE | {"step": 0}, {
        "step": [Error(1, OPTIONS), Harmless(2)],
    }),
    "neighbor_all_to_all": Row({"trees": per_edge(in_dict())}, {
        "trees": on_every_edge(neighbor_trees()), "shapes": DISCOVER,
        "like": on_every_edge(templates()),
    }),
    "neighbor_all_reduce": Row(TREE | {"weights": weights(0.5)}, {
        "tree": [*other_trees(), Error(None, STRUCTURE)],
        "weights": [Harmless(weights(0), mixed), Harmless(weights(2), mixed)],
    }),
    "gossip_": Row({"params": parameters()}, {"params": OTHER_PARAMETERS}),
    "gossip_, schedule": Row({"params": parameters(), "step": 0}, {
        "step": [Error(1, "steps differ"), Harmless(2)],
    }),
    "consensus_distance": Row({"params": parameters()}, {"params": OTHER_PARAMETERS}),
    "all_gather": Row(TREE, {
        "tree": [*other_trees(gathered("tree")), NUMBER], "sizes": GATHER_SIZES, "shapes": SAME,
    }),
    "all_gather, same shapes": Row(TREE | NOT_DISCOVERING, {"tree": [*other_trees(), NUMBER]}),
    "all_gather, with sizes": Row(TREE | {"sizes": all_rows}, {
        "tree": [Error(tree, STRUCTURE) for tree in EMPTY_TREES],
        "sizes": [Error(only_local(all_rows), "sizes differ")],
    }),
    "gather": Row(TREE | {"dst": 0}, {
        "tree": [*other_trees(gathered_on_first("tree", lambda _: None)), NUMBER],
        "sizes": GATHER_SIZES, "shapes": SAME,
    }),
    "gather, same shapes": Row(TREE | {"dst": 0} | NOT_DISCOVERING, {"tree": other_trees()}),
    "all_reduce": Row(TREE, {"tree": [*other_trees(), NUMBER, Error([], "Python value")]}),
    "all_reduce, numbers": Row({"tree": {"a": 1.0}}, {
        "tree": [*(Error(tree, STRUCTURE) for tree in EMPTY_TREES), Error({"b": 1.0}, STRUCTURE)],
    }),
    "reduce_scatter": Row(TREE, {"tree": other_trees() + EMPTY_SEQUENCES, "sizes": OTHER_SIZES}),
    "all_to_all": Row(TREE, {
        "tree": other_trees(transposed("tree")) + EMPTY_SEQUENCES,
        "cat_dim": [Error(1, OPTIONS), Harmless(0)], "shapes": SAME,
        "sizes": [Error(sizes(1), "sizes")], "cat_sizes": [Error(equal_sizes, SKIPS_DISCOVERY)],
    }),
    "all_to_all, with sizes": Row(TREE | {"sizes": equal_sizes}, {
        "sizes": [Harmless(sizes(0), transposed("tree")), Harmless(sizes(6), transposed("tree"))],
    }),
    "all_to_all, with cat_sizes": Row(TREE | {"cat_sizes": equal_sizes}, {
        "tree": [Error(tree, STRUCTURE) for tree in EMPTY_TREES],
        "cat_sizes": [Error(only_local(equal_sizes), "(shapes|sizes) differ")],
    }),
    "all_to_all, same shapes": Row(TREE | NOT_DISCOVERING, {
        "tree": other_trees() + EMPTY_SEQUENCES,
    }),
    "broadcast": Row(TREE | {"src": 0}, {
        "tree": discovered_trees(lambda view: view.along("tree")[0]), "shapes": SAME,
    }),
    "broadcast, same shapes": Row(TREE | {"src": 0} | NOT_DISCOVERING, {"tree": other_trees()}),
    "scatter": Row(TREE | {"src": 0}, {
        "tree": discovered_trees(scattered("tree")), "shapes": SAME,
        "sizes": [Harmless(sizes(0), scattered("tree"))],
    }),
    "scatter, same shapes": Row(TREE | {"src": 0} | NOT_DISCOVERING, {
        "tree": other_trees(), "sizes": OTHER_SIZES,
    }),
    "functional.all_gather": Row(X, {
        "x": other_tensors(tensor, gathered("x")), "sizes": GATHER_SIZES, "shapes": SAME,
    }),
    "functional.gather": Row(X | {"dst": 0}, group_root("dst") | {
        "x": other_tensors(tensor, gathered_on_first("x", lambda x: x[:0])),
        "sizes": GATHER_SIZES, "shapes": SAME,
    }),
    "functional.all_reduce": Row(X, {"x": other_tensors(tensor)}),
    "functional.reduce_scatter": Row(X, {"x": other_tensors(tensor), "sizes": OTHER_SIZES}),
    "functional.all_to_all": Row(X, {
        "x": other_tensors(tensor, transposed("x")),
        "cat_dim": [Error(1, OPTIONS), Harmless(0)], "shapes": SAME,
        "sizes": [Error(sizes(1), "sizes")], "cat_sizes": [Error(equal_sizes, SKIPS_DISCOVERY)],
    }),
    "functional.broadcast": Row(X | {"src": 0}, group_root("src") | {
        "x": discovered_tensors(lambda view: view.along("x")[0]), "shapes": SAME,
    }),
    "functional.scatter": Row(X | {"src": 0}, group_root("src") | {
        "x": discovered_tensors(scattered("x")), "shapes": SAME,
        "sizes": [Harmless(sizes(0), scattered("x"))],
    }),
    "functional.split": Row(X, {
        "x": REPLICATED, "dim": [*until_backward(1, "dim=1"), Harmless(-2)],
        "sizes": until_backward(sizes(1), SHAPES),
    }),
    "functional.sum_gradient": Row(X, {"x": REPLICATED}),
    "functional.shift": Row(X, {"x": other_tensors(tensor), **P2P}),
    "functional.exchange": Row({"to_left": tensor(), "to_right": tensor(leaf=1)}, {
        "to_left": other_tensors(tensor), "to_right": other_tensors(partial(tensor, leaf=1)), **P2P,
    }),
    "functional.permute": Row(X | {"pairs": rotation(1)}, {"x": other_tensors(tensor), **P2P}),
    "functional.halo_exchange": Row(X | {"dim": 0, "mode": halo_mode}, {"x": tiles(with_halo)}),
    "functional.halo_reduce": Row({"y": tensor(), "dim": 0, "mode": halo_mode}, {
        "y": tiles(without_halo),
    }),
    "nn.global_mean": Row(X | {"exchange": exchange_named("")}, {
        "x": [
            *(Harmless(tensor(rows, 6), masked_mean) for rows in (12, 0)),
            Error(tensor(6, 12), SHAPES), Harmless(tensor(then=Tensor.detach)),
        ],
        "mask": [Harmless(lambda inputs: inputs.integers(6).bool(), masked_mean)],
    }),
    "nn.scan_states": Row(
        {"decay": tensor(1, 1), "state": tensor(leaf=1), "exchange": exchange_named("")},
        {
            "decay": [Error(tensor(), SHAPES), Harmless(tensor(1, 1, then=Tensor.detach))],
            "state": [Error(tensor(n, 6, leaf=1), SHAPES) for n in (12, 0)],
        },
    ),
    "nn.ring_attention": Row(attention_shard(4) | {"exchange": exchange_named("")}, {
        "query, key, value": [Harmless(attention_shard(n), attended) for n in (0, 6)],
        "query": [Harmless(token_shard(0, 6), attended)],
        "value": [
            Error(tensor(1, 2, 4, 8, leaf=2), f"{SHAPES}|{OPTIONS}"),
            Harmless(token_shard(2, then=Tensor.detach)),
        ],
        "is_causal": [Error(True, OPTIONS)], "zigzag": [Error(True, OPTIONS)],
        "window_size": [Error(2, OPTIONS)], "scale": [Error(1, OPTIONS)], "shapes": SAME,
        "document_ids": [Error(lambda inputs: inputs.integers(1, 4).cpu(), "document_ids")],
        "method": [Error("ring", OPTIONS), Error("ulysses", OPTIONS)],
    }),
    "nn.SigLipLoss": loss_row({}, {}, is_sigmoid=True),
    "nn.ClipLoss": loss_row(
        {"symmetric": False}, {"symmetric": [Error(True, OPTIONS)]}, is_sigmoid=False
    ),
}  # fmt: skip


def add_compat_rows(suffix: str, build: Callable[..., Value]) -> None:
    other_rank = [Limit(neighbor(0), PEERS)]
    TABLE[f"compat.neighbour_exchange{suffix}"] = Row(
        {"from_rank": neighbor(-1), "to_rank": neighbor(1), "tensor": build()},
        {"from_rank": other_rank, "to_rank": other_rank, "tensor": other_tensors(build)},
    )
    to_itself = {"left_rank": neighbor(0), "right_rank": neighbor(0)}
    TABLE[f"compat.neighbour_exchange_bidir{suffix}"] = Row(
        {
            "left_rank": neighbor(-1),
            "right_rank": neighbor(1),
            "tensor_to_left": build(),
            "tensor_to_right": build(leaf=1),
        },
        {
            "left_rank, right_rank": [Limit(to_itself, PEERS)],
            "tensor_to_left": other_tensors(build),
            "tensor_to_right": other_tensors(partial(build, leaf=1)),
        },
    )


def detached(*shape: int, leaf: int = 0, then: Callable[[Tensor], Any] = lambda x: x) -> Value:
    return tensor(*shape, leaf=leaf, then=lambda x: then(x.detach()))


add_compat_rows("", detached)
add_compat_rows("_with_grad", tensor)

# The odd rank may reject these before sending anything. Its peers then wait until it exits.
LOCAL = ("mode", "out", "params")

# ---- running a case ------------------------------------------------------------------------------

OWNERS: dict[str, Any] = {"": Exchange, "functional": functional, "nn": nn, "compat": compat}


def operation_of(row: str) -> Any:
    owner, _, name = row.partition(",")[0].rpartition(".")
    return getattr(OWNERS[owner], name)


def parameters_of(row: str) -> list[str]:
    """Return an operation's parameters. For a loss, these include its constructor's."""
    operation = operation_of(row)
    names = list(inspect.signature(operation).parameters)
    if row.endswith("Loss"):
        names += inspect.signature(operation.forward).parameters
    return [name for name in names if name != "self"]


def odd_values(row: str) -> dict[str, Sequence[Odd]]:
    """Return a row's values by parameter. Parameters that change together share a key."""
    if "," in row:
        return TABLE[row].odd
    common = {name: COMMON[name] for name in parameters_of(row) if name in COMMON}
    return common | TABLE[row].odd


def topologies_of(row: str) -> list[str]:
    """Return the topologies that a row runs on. Functions without an Exchange have no mesh."""
    on = RINGS if row.startswith(("functional", "compat")) else ALL
    return [name for name in TABLE[row].on if name in on]


class Outcome(NamedTuple):
    """One call's results and gradients on one rank."""

    results: list[Any]
    gradients: dict[int, Tensor | None]


def loss_of(results: Sequence[Any], rank: int, device: str | torch.device) -> Tensor:
    """Return a loss that weights each rank, each result and each element differently."""
    loss = torch.zeros((), dtype=torch.float64, device=device, requires_grad=True)
    for index, y in enumerate(results):
        if isinstance(y, Tensor) and y.requires_grad:
            scale = torch.linspace(1, 2 + rank + index, y.numel(), dtype=y.dtype, device=y.device)
            loss = loss + (scale.view(y.shape) * y).sum()
    return loss


@dataclass(frozen=True)
class Case:
    """Two calls to a row's operation, in each of which one rank passes the odd value.

    Args:
        first_odd_rank: The odd rank in the first call. In the second, it's the next rank.
        extra: Arguments that every rank passes in addition to the usual ones.
    """

    row: str
    topology_name: str
    parameter: str
    odd: Odd
    backward: bool = True
    first_odd_rank: int | None = 0
    extra: Arguments = field(default_factory=dict)

    def __str__(self) -> str:
        index = odd_values(self.row)[self.parameter].index(self.odd)
        return (
            f"{self.row} on {self.topology_name}, value {index} of {self.parameter},"
            f" backward={self.backward}, first_odd_rank={self.first_odd_rank}, extra={self.extra}"
        )

    @property
    def topology(self) -> Cartesian:
        return TOPOLOGIES[self.topology_name]

    def odd_rank(self, call: int) -> int | None:
        if self.first_odd_rank is None:
            return None
        return (self.first_odd_rank + call) % self.topology.shape[-1]

    def arguments(self, inputs: Inputs) -> Arguments:
        names = parameters_of(self.row)
        axis = inputs.axis if self.topology_name == "mesh" else None
        from_topology = {"axis": axis, "periodic": inputs.periodic}
        arguments = {name: value for name, value in from_topology.items() if name in names}
        arguments |= TABLE[self.row].usual | self.extra
        if inputs.rank == self.odd_rank(inputs.call):
            is_shared = "," in self.parameter
            arguments |= self.odd.value if is_shared else {self.parameter: self.odd.value}
        return inputs.build(arguments)

    def run(
        self,
        adapter: Adapter,
        finished: set[int],
        wrap: Callable[[Any], Any] = lambda function: function,
    ) -> list[Outcome]:
        """Make both calls on one rank, adding it to ``finished`` after the first.

        ``wrap`` is applied to the operation, e.g. to compile it.
        """
        topology: Any = self.topology
        if self.row.endswith("schedule"):
            topology = Schedule.cycle([self.topology] * 2)
        exchange = Exchange(topology, adapter)
        outcomes = []
        for call in range(2):
            inputs = Inputs(self.topology, exchange.rank, call, adapter, exchange.device)
            arguments = self.arguments(inputs)
            results = tree_leaves(call_row(self.row, exchange, arguments, wrap))
            if self.backward:
                exchange.join(loss_of(results, exchange.rank, exchange.device)).backward()
            gradients = {leaf: x.grad for leaf, x in inputs.leaves.items()}
            outcomes.append(Outcome(results, gradients))
            finished.add(exchange.rank)
        return outcomes

    def reference(self, compute: Reference) -> list[list[Outcome]]:
        """Return what :meth:`run` should return on each rank, computed in a single process."""
        ranks = range(self.topology.size)
        outcomes: list[list[Outcome]] = [[] for _ in ranks]
        for call in range(2):
            inputs = [Inputs(self.topology, rank, call) for rank in ranks]
            everyone = list(map(self.arguments, inputs))
            results = [tree_leaves(compute(View(everyone, self.topology, rank))) for rank in ranks]
            if self.backward:
                losses = [loss_of(results[rank], rank, "cpu") for rank in ranks]
                torch.autograd.backward(losses)
            for rank in ranks:
                gradients = {leaf: x.grad for leaf, x in inputs[rank].leaves.items()}
                outcomes[rank].append(Outcome(results[rank], gradients))
        return outcomes

    def expected(self) -> list[list[Outcome]]:
        """Return each rank's outcomes for a harmless value."""
        assert isinstance(self.odd, Harmless), f"{self} did not raise an error"
        if self.odd.reference is not None:
            return self.reference(self.odd.reference)
        usual = replace(self, first_odd_rank=None, extra={})
        return simulate(self.topology.size, usual.run, set[int]())

    def check_errors(self, messages: Sequence[str], finished: set[int]) -> None:
        """Check that the first call failed, and that some rank's error names the difference."""
        assert isinstance(self.odd, Error), f"{self} raised {messages}"
        problems = [message.splitlines()[0] for message in messages]
        assert any(re.search(self.odd.pattern, x) for x in problems), f"{self} raised {messages}"
        assert len(finished) < self.topology.size, f"{self} only failed in the second call"

    def check_outcomes(self, outcomes: Sequence[Sequence[Outcome]]) -> None:
        """Check every rank's outcomes for a harmless value."""
        close = partial(assert_close, check_device=False, msg=lambda text: f"{self}: {text}")
        for rank, expected in enumerate(self.expected()):
            for call, (results, gradients) in enumerate(expected):
                actual = outcomes[rank][call]
                close(actual.results, results)
                for leaf, gradient in gradients.items():
                    found = actual.gradients[leaf]
                    if found is not None and gradient is not None:
                        close(found, gradient)
                    elif found is not None:
                        assert not found.any(), self
                    elif gradient is not None and rank != self.odd_rank(call):  # It may detach.
                        assert not gradient.any(), self


def call_row(row: str, exchange: Exchange, arguments: Arguments, wrap: Callable[[Any], Any]) -> Any:
    """Call a row's operation, and return its result once it has finished."""
    operation = operation_of(row)
    if row.endswith("Loss"):
        names = arguments.keys() & inspect.signature(operation).parameters
        operation = operation(**{name: arguments.pop(name) for name in names})
    elif "." not in row:
        operation = partial(operation, exchange)
    num_blocks = arguments.pop("num_blocks", None)
    result = wrap(operation)(**arguments)
    if isinstance(result, Pending):
        return result.wait()
    if isinstance(result, Iterator):
        return [block for _, block in islice(result, num_blocks)]
    if row.startswith("gossip_"):
        return None
    return result


def cases_of(row: str, topology: str) -> Iterator[Case]:
    """Yield each of a row's values, with and without backward and with different odd ranks."""
    for parameter, values in odd_values(row).items():
        for odd in values:
            passes = [True] if isinstance(odd, Error) and odd.needs_backward else [True, False]
            if topology in odd.on:
                for backward, first_odd_rank in product(passes, [0, 1]):
                    yield Case(row, topology, parameter, odd, backward, first_odd_rank)


def check_in_simulation(case: Case) -> None:
    """Check a case that's either an error or harmless."""
    finished: set[int] = set()
    try:
        outcomes = simulate(case.topology.size, case.run, finished)
    except CollectivesError as error:
        case.check_errors([str(error)], finished)
    else:
        case.check_outcomes(outcomes)


def check_on_real_ranks(case: Case, wrap: Callable[[Any], Any] = lambda function: function) -> None:
    """Like :func:`check_in_simulation`, but called by every rank in the default group."""
    group: Any = dist.new_group()  # A mismatch makes its group unusable.
    if case.row.startswith(("functional", "compat")):
        case = replace(case, extra=case.extra | {"group": lambda _: group})
    finished: set[int] = set()
    outcomes = []
    messages = []
    try:
        outcomes = case.run(RawDDPAdapter(group=group), finished, wrap)
    except CollectivesError as error:
        messages.append(str(error))
    reports: list[Any] = [None] * dist.get_world_size()
    on_cpu = tree_map_only(Tensor, lambda x: x.detach().cpu(), outcomes)
    dist.all_gather_object(reports, (on_cpu, messages, finished))
    dist.destroy_process_group(group)
    all_outcomes, all_messages, all_finished = zip(*reports, strict=True)
    if any(all_messages):
        case.check_errors(list(chain(*all_messages)), set(chain(*all_finished)))
    else:
        case.check_outcomes(all_outcomes)


def detectable_cases(row: str, topology: str) -> list[Case]:
    """Return the cases to run on real ranks, which cost far more than simulated ones.

    This leaves out limits, which could hang, and mistakes that the odd rank rejects locally.
    """
    if topology not in topologies_of(row):
        return []
    cases = [case for case in cases_of(row, topology) if case.backward and not case.first_odd_rank]
    cases = [case for case in cases if not isinstance(case.odd, Limit)]
    return [case for case in cases if case.parameter not in LOCAL and case.odd is not UNUSED_FILL]


def async_cases(row: str) -> list[Case]:
    """Return a row's cases with ``async_op=True`` on every rank, if the operation has it."""
    if "async_op" not in parameters_of(row):
        return []
    cases = [replace(case, extra={"async_op": True}) for case in detectable_cases(row, "ring")]
    return [case for case in cases if case.parameter not in ("async_op", "same_loss")]


def is_empty(case: Case) -> bool:
    """Return whether the odd value is an empty pytree or a zero, so there's nothing to send."""
    if case.parameter in ("width", "num_blocks"):
        return bool(case.odd.value == 0)
    return case.odd.value in (*EMPTY_TREES, None, [], ())


ROWS_WITH_EMPTY_VALUES = [row for row in TABLE if any(map(is_empty, detectable_cases(row, "pair")))]
