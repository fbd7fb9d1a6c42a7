"""Tests that inspect or patch private modules that flatten and encode pytrees."""

from __future__ import annotations

import pickle
import random
import struct
import zlib
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives._operations import collective_call, host_values
from collectives._operations.pytrees import discovery, send
from collectives._operations.pytrees.discovery import encode_values
from collectives._operations.pytrees.encoding import decode, encode
from collectives._operations.pytrees.flatten import check_rows, flatten, unflatten
from collectives._rank_local.provenance import PROVENANCE_KEY
from collectives._utils.reporting import RankAndSize
from collectives.errors import ArgumentError, ExchangeError
from collectives.testing import simulate
from tests.support.python_values import Color, Name, alone, count_calls
from tests.support.samples import on_ranks
from tests.support.size_limits import MAX_MESSAGE_BYTES, MOVES, on_three_ranks
from tests.support.trees import common_trees, make_batch

# ---- descriptions that cannot be trusted ---------------------------------------------------------


def description(structure: object = "tensor", tensors: object = (), values: object = None) -> bytes:
    tensors = tensors or [tensor(2)]
    return encode([encode(structure), encode(tensors), values or []])


def tensor(*shape: object) -> tuple[object, ...]:
    return ("torch.float32", True, *shape)


BAD_DESCRIPTIONS = {
    "petabytes": (description(tensors=[tensor(2**50)]), r"need 4\.194e\+06 GiB"),
    "two tensors": (
        description(structure=["list", ["tensor"] * 2], tensors=[tensor(2**50)] * 2),
        r"need 8\.389e\+06 GiB",
    ),
    "overflow": (description(tensors=[tensor(2**62, 4, 0)]), "impossible shape"),
    "negative size": (description(tensors=[tensor(-1)]), "impossible shape"),
    "too many dims": (description(tensors=[tensor(*[1] * 99)]), "impossible shape"),
    "float size": (description(tensors=[tensor(2.0)]), "malformed"),
    "no dtype": (description(tensors=[("torch.load", True, 2)]), "malformed"),
    "no device": (description(tensors=[("torch.float32", "meta", 2)]), "malformed"),
    "no value": (description(["list", ["tensor", "value"]], values=[b""]), "malformed"),
    "a class": (description(structure=["os.system", ["value"]]), "malformed"),
    "too few tensors": (description(structure=["list", ["tensor", "tensor"]]), "malformed"),
    "too deep": (b"[" * 100_000, "malformed"),
    "a pickle": (pickle.dumps({"structure": "tensor"}), "malformed"),
}


@pytest.mark.parametrize("operation", ["shift", "broadcast"])
@pytest.mark.parametrize("case", BAD_DESCRIPTIONS)
def test_bad_description_is_rejected_before_anything_is_allocated(
    case: str, operation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    message, problem = BAD_DESCRIPTIONS[case]
    for module in (send, collective_call):
        monkeypatch.setattr(module, "encode_tree", lambda *_: message)
    with pytest.raises(ExchangeError, match=rf"{operation}.*{problem}.*\(rank . of 2\)"):
        simulate(
            2, lambda a: getattr(Exchange(Ring, a), operation)(torch.ones(2), 1, shapes="discover")
        )


@pytest.mark.ranks(2, 3)
def test_sender_of_a_bad_description_fails_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collective_call, "encode_tree", lambda *_: BAD_DESCRIPTIONS["petabytes"][0])
    ring = Exchange(Ring, RawDDPAdapter())
    with pytest.raises(ExchangeError, match="GiB"):
        _ = ring.broadcast(torch.ones(2), 0)


@pytest.mark.parametrize("operation", ["shift", "all_gather"])
def test_length_of_python_values_is_bounded(
    operation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def program(adapter: Adapter) -> None:
        getattr(Exchange(Ring, adapter), operation)("x" * 300_000)  # More than an envelope holds.

    monkeypatch.setattr(host_values, "MAX_MESSAGE_BYTES", 1000)
    with pytest.raises(ArgumentError, match="limited to 1000 bytes"):
        simulate(2, program)
    monkeypatch.setattr(host_values, "_check_local_length", lambda *_: None)
    with pytest.raises(ExchangeError, match=r"announced a description of 3000\d\d bytes"):
        simulate(2, program)


def mutate(node: Any, rng: random.Random) -> Any:
    """Replace, drop or repeat one random part of a description."""
    junk: list[object] = [None, True, -1, 2**80, 0.5, [], {}, [[]], {"dict": [[[], 1]]}]
    junk += ["", "tensor", "value", "custom", "dict"]
    node = list(node) if isinstance(node, tuple) else node
    if not node or not isinstance(node, list | dict) or rng.random() < 0.1:
        return rng.choice(junk)
    key: Any = rng.choice(list(node) if isinstance(node, dict) else range(len(node)))
    if rng.random() < 0.1:
        del node[key]
    elif isinstance(node, list) and rng.random() < 0.1:
        node.append(node[key])
    else:
        node[key] = mutate(node[key], rng)
    return node


def test_mutated_descriptions_are_read_or_rejected_clearly() -> None:
    batch = make_batch(2)
    rng = random.Random(0)
    for _ in range(1000):
        exchange = Exchange(Ring, RawDDPAdapter(alone=True, device="cpu"))
        flat = flatten(batch, exchange, "test")
        structure, specs, values = decode(discovery.encode_tree(batch, flat))
        fields = [decode(structure), decode(specs), values]
        index = rng.randrange(len(fields))
        fields[index] = mutate(fields[index], rng)
        with suppress(ExchangeError):
            incoming = discovery.decode_tree(exchange, "test", description(*fields), flat.spec)
            tensors = [torch.empty(shape, dtype=dtype) for shape, dtype in incoming.tensors]
            unflatten(incoming.spec, tensors, incoming.values)


def state_dict(size, device):
    names = [f"model.language_model.layers.{i:03}.self_attn.q_proj.weight" for i in range(size)]
    return {name: torch.ones(4, device=device, requires_grad=True) for name in names}


def test_equal_signatures_are_compared_in_constant_time():
    """Every leaf's transfer refers to the signature, and cache lookups compare all transfers."""
    first, second = [flatten(state_dict(3, "cpu"), RankAndSize(0, 1), "test") for _ in range(2)]
    assert first.spec.signature is second.spec.signature


def test_ranks_may_differ_in_rank_local_metadata_and_in_activations() -> None:
    @on_ranks(2)
    def _(ring: Exchange) -> None:
        model = nn.Sequential(nn.LayerNorm(5), *[nn.ReLU()] * ring.rank)
        state: Any = model.state_dict()
        state._metadata[""][PROVENANCE_KEY] = (ring.rank, 2)
        model.load_state_dict(state, assign=ring.rank == 0)
        assert ring.all_reduce(state, "mean")._metadata[""] == {"version": 1}


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_compiled_and_eager_ranks_exchange_pytrees() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    a, b = torch.tensor(exchange.rank), torch.full((2,), exchange.rank)

    def shift(a: Tensor, b: Tensor) -> list[Tensor]:
        return flatten(exchange.shift(common_trees(a, b)), exchange, "test").tensors

    # Load Dynamo on both ranks now, so that rank 0 doesn't wait for that during an exchange.
    torch.compile(lambda x: x + 1, backend="eager")(a)
    expected = shift(a, b)
    run = torch.compile(shift, fullgraph=True, backend="eager") if exchange.rank else shift
    torch.testing.assert_close(run(a, b), expected)


@pytest.mark.parametrize("kind", [dict, lambda state_dict: state_dict])
def test_no_python_call_per_tensor_in_a_description(kind: Callable[[Any], Any]) -> None:
    exchange = alone()

    def round_trip(tree: object) -> None:
        flat = flatten(tree, exchange, "test")
        check_rows(tree, flat.spec, flat.values, exchange, "test", splits=False)
        message = discovery.encode_tree(tree, flat)
        incoming = discovery.decode_tree(exchange, "test", message, flat.spec)
        unflatten(incoming.spec, flat.tensors)

    models = [nn.Sequential(*[nn.Linear(1, 1) for _ in range(count)]) for count in (2, 20)]
    few, many = (count_calls(round_trip, kind(model.state_dict())) for model in models)
    assert few == many


@pytest.mark.parametrize("key", [b"a", Color.RED, Name(), (1, frozenset())])
def test_a_dict_with_other_keys_is_a_container(key: object) -> None:
    assert flatten([{"a": 1, key: 2}], alone(), "test").values in ([1, 2], [2, 1])


def test_attributes_of_a_live_object_are_checked() -> None:
    """Since Python 3.13, these values are stored in the object rather than in its dict."""

    class Sample:
        def __init__(self) -> None:
            self.mask = torch.ones(1)

    sample = Sample()
    assert len(flatten([vars(sample)], alone(), "test").tensors) == 1


# ---- malformed messages --------------------------------------------------------------------------


def with_header(payload: bytes) -> bytes:
    return struct.pack("<QI", len(payload), zlib.crc32(payload)) + payload


def assert_malformed(message: bytes, reason: str = "") -> None:
    match = f"test: another rank sent a malformed description: .*{reason}"
    with pytest.raises(ExchangeError, match=match):
        discovery.decode_values(alone(), "test", message, count=1)


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (pickle.dumps([OrderedDict()]), "refers to collections.OrderedDict"),
        (pickle.dumps([Path()]), "refers to pathlib"),
        (b"(ibuiltins\nlist\n.", "refers to builtins.list"),
        (b"\x82\x01.", "extension"),
        (b"])R.", "not callable"),
        (b"]K\x01aQ.", "not .*int"),  # A path that's a number.
        (b"]}Na.", "append"),
        (b"h\x05.", "[Mm]emo"),
        (b"\x8e" + struct.pack("<Q", 2**62), ""),  # More bytes than any machine has.
        (b"\x8c\x01\xff.", "utf-8"),
        (b"\x80\x09", "protocol"),
        (b"", "Ran out of input"),
        (pickle.dumps({}), "a value is not"),
        (pickle.dumps([{1}]), "a value is not"),
        (pickle.dumps([1, 2]), "expected 1 values, got 2"),
    ],
)
def test_bad_pickles_are_rejected(payload: bytes, reason: str) -> None:
    assert_malformed(with_header(payload), reason)


def test_damaged_messages_never_reach_the_unpickler() -> None:
    message = discovery.encode_values([[0.5, "a"]])
    assert_malformed(message + b".", "checksum")
    for index, byte in enumerate(message):
        assert_malformed(message[:index], "checksum")
        assert_malformed(message[:index] + bytes([byte ^ 1]) + message[index + 1 :], "checksum")


@pytest.mark.slow
def test_values_at_the_limit() -> None:
    overhead = len(encode_values(["x" * 2**20])) - 2**20
    text = "x" * (MAX_MESSAGE_BYTES - overhead)
    assert on_three_ranks(MOVES["shift"], text) == [text] * 3
